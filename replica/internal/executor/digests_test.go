package executor

import (
	"context"
	"fmt"
	"slices"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// digest is a machine's sum up to its newest turn.
func digest(m *Machine) uint64 {
	_, sums := m.Digests.Newest(false, nil)
	return sums[0]
}

// replays executes entries, as a backup does.
func replays(t *testing.T, m *Machine, turns ...Entry) {
	t.Helper()
	for turns = slices.Clone(turns); len(turns) > 0; {
		m.Replay(t.Context(), &turns, func([]Entry) {})
	}
}

// A reply with a map, and an error with one in its details, are the same bytes on every replica,
// whatever the order in which a map's entries come.
func TestWhatIsSaidHasTheSameBytes(t *testing.T) {
	t.Parallel()
	many := map[string]any{}
	for i := range 20 {
		many[fmt.Sprint("key", i)] = i
	}
	j := &journal{how: func(ctx context.Context, line string) (any, error) {
		fields, err := structpb.NewStruct(many)
		if err != nil {
			return nil, err
		}
		if line == "reply" {
			return fields, grpc.SetTrailer(ctx, metadata.Pairs("a", "1", "b", "2", "c", "3"))
		}
		st, err := status.New(codes.NotFound, "no such line").WithDetails(fields)
		if err != nil {
			return nil, err
		}
		return nil, st.Err()
	}}
	var first *Machine
	for range 10 {
		m := begins(j)
		replays(t, m, request(t, 1, "reply"), request(t, 2, "error"))
		if first == nil {
			first = m
		}
		if digest(m) != digest(first) || !slices.Equal(said(m, 1).Payload, said(first, 1).Payload) ||
			!proto.Equal(said(m, 2).st, said(first, 2).st) {
			t.Fatalf("%x, %x", digest(m), digest(first))
		}
	}
	if status.Code(said(first, 2).Err()) != codes.NotFound {
		t.Errorf("%v", said(first, 2).Err())
	}
}

// differing returns two replicas that execute n turns, of which the second one says something else
// in some.
func differing(t *testing.T, n int, when func(turn int) bool) (here, there *Machine) {
	t.Helper()
	machines := [2]*Machine{}
	for i := range machines {
		turn := 0
		m := begins(&journal{how: func(context.Context, string) (any, error) {
			if turn++; i == 1 && when(turn) {
				return nil, status.Error(codes.NotFound, "here only")
			}
			return nil, nil
		}})
		var turns []Entry
		for k := range n {
			turns = append(turns, request(t, k+1, ""))
		}
		replays(t, m, turns...)
		machines[i] = m
	}
	return machines[0], machines[1]
}

// compares tells a replica all that another one tells, and is asked, and returns what that finds.
func compares(t *testing.T, c *Comparison, there *Machine) *Difference {
	t.Helper()
	for range 2 {
		if err := c.Hears(there.Digests.Newest(c.Unlocated != nil, nil)); err != nil {
			t.Fatal(err)
		}
		if d := c.Finds(); d != nil {
			return d
		}
	}
	return nil
}

// A turn that says something else is found by its place and method, and once.
func TestTurnThatDiffersIsFound(t *testing.T) {
	t.Parallel()
	for _, n := range []int{20, 5000} {
		here, there := differing(t, n, func(turn int) bool { return turn == n-10 })
		c := here.Digests.Compare(false)
		d := compares(t, c, there)
		if want := orderstate.OrderNum(n - 10 + 1); d == nil || d.First != want || d.Last != want ||
			d.Method != method || d.What != "status or metadata" {
			t.Errorf("of %d turns: %+v", n, d)
		}
		if d := compares(t, c, there); d != nil || c.Unlocated != nil {
			t.Errorf("again: %+v", d)
		}
	}
	here, there := differing(t, 20, func(int) bool { return false })
	if d := compares(t, here.Digests.Compare(false), there); d != nil {
		t.Errorf("without a difference: %+v", d)
	}
}

// What streaming calls say has the same digest at who executes one message after the other, at who
// executes many together, and at who has joined between.
func TestDigestsOfStreamsAreTheSameEverywhere(t *testing.T) {
	t.Parallel()
	s := talks(t, true, counts)
	a, b := s.opens(1, ""), s.opens(2, "")
	s.says(a, "one")
	joiner, err := s.joins(counts)
	if err != nil {
		t.Fatal(err)
	}
	joined := len(s.ordered)
	s.says(b, "two")
	s.says(a, "three")
	s.ends(b, orderstate.Break)
	s.gives(a, pb.Part_PART_CLOSE, "")
	for name, tt := range map[string]struct {
		m       *Machine
		ordered []Entry
	}{
		"a backup": {talks(t, true, counts).Machine, s.ordered},
		"a joiner": {joiner.Machine, s.ordered[joined:]},
	} {
		replays(t, tt.m, tt.ordered...)
		if digest(tt.m) != digest(s.Machine) || digest(tt.m) == 0 {
			t.Errorf("%s has %x, the primary %x", name, digest(tt.m), digest(s.Machine))
		}
		if d := compares(t, tt.m.Digests.Compare(false), s.Machine); d != nil {
			t.Errorf("%s: %+v", name, d)
		}
	}
}

// What can't be told is an error; what is ahead waits until its turns are over here.
func TestComparisonTakesWhatCanBe(t *testing.T) {
	t.Parallel()
	here, there := differing(t, 3, func(turn int) bool { return turn == 2 })
	c := here.Digests.Compare(false)
	for _, tt := range []struct {
		last orderstate.OrderNum
		sums int
	}{{0, 2}, {3, 5}, {1 << 60, MaxDigests + 1}} {
		if err := c.Hears(tt.last, make([]uint64, tt.sums)); err == nil {
			t.Errorf("%d sums up to %d are taken", tt.sums, tt.last)
		}
	}
	replays(t, there, request(t, 4, ""), request(t, 5, ""))
	c.Unlocated = new(Difference)
	if d := compares(t, c, there); d != nil {
		t.Errorf("before it was executed: %+v", d)
	}
	if err := c.Hears(1<<60, []uint64{1}); err != nil { // doesn't replace what waits
		t.Error(err)
	}
	replays(t, here, request(t, 4, ""), request(t, 5, ""))
	if d := c.Finds(); d == nil || d.First != 3 {
		t.Errorf("%+v", d)
	}
}

// A difference that has left the window is named by what is left: the turns among which it is.
func TestOldDifferenceIsNarrowedDown(t *testing.T) {
	t.Parallel()
	here, there := differing(t, 2*MaxDigests, func(turn int) bool { return turn == 100 })
	c := here.Digests.Compare(false)
	c.upTo = 50
	if d := compares(t, c, there); d == nil || d.First != 51 || d.Last <= 100 || d.Last > MaxDigests+2 ||
		d.Method != "" {
		t.Errorf("%+v", d)
	}
	if d := compares(t, here.Digests.Compare(false), there); d != nil {
		t.Errorf("to who has compared nothing, it is of before: %+v", d)
	}
	if d := compares(t, here.Digests.Compare(true), there); d == nil || d.First != 1 {
		t.Errorf("to who has joined it is of the snapshot: %+v", d)
	}
}

// A difference in an error's text must not hide a later one in a status code.
func TestComparisonPrefersSignificantMismatch(t *testing.T) {
	t.Parallel()
	failWith := func(text string, second codes.Code) *Machine {
		m := begins(&journal{how: func(_ context.Context, line string) (any, error) {
			return nil, status.Error(map[string]codes.Code{"first": codes.NotFound, "second": second}[line], text)
		}})
		replays(t, m, request(t, 1, "first"), request(t, 2, "second"))
		return m
	}
	here := failWith("a", codes.Aborted)
	if d := compares(t, here.Digests.Compare(false), failWith("b", codes.Aborted)); d == nil || d.Significant {
		t.Errorf("texts differ: got %#v", d)
	}
	d := compares(t, here.Digests.Compare(false), failWith("b", codes.Internal))
	if d == nil || !d.Significant || d.First != 3 {
		t.Errorf("texts and a code differ: got %#v", d)
	}
}
