package orderstate

import (
	"cmp"
	"fmt"
	"iter"
	"slices"
)

// FencedError reports an operation from an epoch older than the acknowledged one.
type FencedError struct{ Epoch, Acknowledged Epoch }

func (e *FencedError) Error() string {
	return fmt.Sprintf("orderstate: epoch %d is fenced by epoch %d", e.Epoch, e.Acknowledged)
}

// DivergedError reports that the replica's log conflicts with the group's order. The replica may
// have executed the conflicting entry, and must rejoin as a new incarnation.
type DivergedError struct{ OrderNum OrderNum }

func (e *DivergedError) Error() string {
	return fmt.Sprintf("orderstate: log diverged from the group at order number %d", e.OrderNum)
}

// UnstableError reports an epoch that would discard stable entries. Its primary was not in-sync,
// for example because etcd was restored from a backup. The receiver's state is unchanged.
type UnstableError struct {
	Stable OrderNum
	In     Epoch
}

func (e *UnstableError) Error() string {
	return fmt.Sprintf("orderstate: new epoch discards entry %d, which was stable in epoch %d: "+
		"its primary was not in-sync", e.Stable, e.In)
}

func sorted[T cmp.Ordered](seq iter.Seq[T]) []T { return slices.Sorted(seq) }
