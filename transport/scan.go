package transport

import (
	"cmp"
	"context"
	"iter"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Scan lists the items of a whole service in order, by merging pages from all of its groups. It
// works the same whether or not the service is sharded.
//
// page must call a read-only method without keys, and pass it the option group. It returns the next
// items of that group that sort after the given one, in the order of compare, or none at the end.
// The method typically scans an index of depth 0. The first page of each group follows after, for
// which the zero value can stand for the start. Scan may call page concurrently, and holds one page
// per group. No two items may be equal, so compare must include the row's key.
//
// If slots move, Scan waits for them and continues after its last item. It therefore yields an
// unchanged item exactly once. It is not a snapshot: an item that is added, deleted or reordered
// meanwhile may be missing, and a reordered one may be repeated.
//
// An error is the last element. It comes from page or [Groups], or has the code Internal if a page
// is out of order. To resume, pass the last item as after. Like Groups, Scan must not be used in a
// replicated handler.
func Scan[T any](ctx context.Context, conn *grpc.ClientConn, after T, compare func(a, b T) int,
	page func(ctx context.Context, after T, group grpc.CallOption) ([]T, error),
) iter.Seq2[T, error] {
	return func(yield func(T, error) bool) {
		m := merge[T]{compare: compare, page: page, last: after}
		groups, err := Groups(ctx, conn)
		for err == nil {
			if err = m.run(ctx, groups, yield); err == nil {
				return
			}

			// These codes may mean that slots have moved. Continue only if Groups confirms that.
			if code := status.Code(err); code != codes.FailedPrecondition && code != codes.Unavailable {
				break
			}
			if current, groupsErr := Groups(ctx, conn); groupsErr == nil && !slices.Equal(current, groups) {
				groups = current
				err = nil
			}
		}
		var zero T
		yield(zero, err)
	}
}

// merge is the state of a Scan that outlasts a list of groups.
type merge[T any] struct {
	compare func(a, b T) int
	page    func(context.Context, T, grpc.CallOption) ([]T, error)
	last    T
	yielded bool // last is an item, so compare can take it
}

var errPageOrder = status.Error(codes.Internal,
	"understudy: Scan: a page is not in the order of the comparison function, or repeats an item; "+
		"scan an index of depth 0, and compare its fields and then the row key")

// run merges the sorted pages of all groups, and yields the items that follow m.last in order. It
// returns nil at their end, and if yield returns false.
func (m *merge[T]) run(ctx context.Context, groups []string, yield func(T, error) bool) error {
	pages := make([][]T, len(groups))
	errs := make([]error, len(groups))
	var wg sync.WaitGroup
	for i, group := range groups {
		wg.Go(func() { pages[i], errs[i] = m.page(ctx, m.last, CallGroup(group)) })
	}
	wg.Wait()

	for err := cmp.Or(errs...); ; {
		// Find the page with the smallest first item. An empty page means that its group has no
		// more.
		next := -1
		for i, page := range pages {
			if len(page) > 0 && (next < 0 || m.compare(page[0], pages[next][0]) < 0) {
				next = i
			}
		}
		if err != nil || next < 0 {
			return err
		}

		// Each page starts after the last item, so a wrong order would skip or repeat items
		// silently.
		item := pages[next][0]
		if m.yielded && m.compare(m.last, item) >= 0 {
			return errPageOrder
		}
		m.last = item
		m.yielded = true
		if !yield(item, nil) {
			return nil
		}

		// Refill an empty page at once, because its group may have the next item too.
		pages[next] = pages[next][1:]
		if len(pages[next]) == 0 {
			pages[next], err = m.page(ctx, item, CallGroup(groups[next]))
		}
	}
}
