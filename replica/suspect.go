package replica

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/trust"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// This file has what this replica believes of the store. What can't be the newest is suspect
// (trust.Store): then nothing is concluded from it, so that the group keeps its roles, its
// state and its log. Its calls wait, since the primary's authority isn't renewed (R10), until the
// store makes sense again.

// firstView reads the store until it is believed.
func (in *incarnation) firstView() (election.State, error) {
	for {
		view, err := in.r.store.Read(in.ctx)
		if !trust.IsSuspect(err) {
			return view, err
		}
		in.m.Viewed(election.State{Suspect: err})
		if err := in.later(0, nil); err != nil {
			return election.State{}, err
		}
	}
}

// startError says that a replica can't be started as it was asked to.
type startError struct{ error }

func (e startError) Unwrap() error { return e.error }

// begins says whether this replica has to make the group: nobody has, or an operator wants it to be
// begun anew.
func (in *incarnation) begins(view election.State) (bool, error) {
	old := in.r.config.replaces
	switch {
	case view.Group.IsZero():
		return true, nil
	case old == 0 || view.Group.HasReplaced(old):
		return false, nil
	case view.Group.ID != old:
		return false, startError{fmt.Errorf(
			"replica: ReplaceGroup names group %x, and the store has group %x, which hasn't replaced it; to "+
				"recover a journal in its place, stop it and pass its ID to ReplaceGroup beside RecoverFrom", old,
			view.Group.ID,
		)}
	case !view.IsDown():
		return false, startError{member.NotDown(old, view.InSync)}
	default:
		return true, nil
	}
}

// hearMarks asks all replicas that are registered how far they have seen the store, and takes their
// word. Whoever lives, and can be reached, has the time to answer over a new connection. It waits
// for those that are in-sync, and says whether all have answered: the silence of one is no
// evidence.
func (in *incarnation) hearMarks() bool {
	view := in.m.View()
	ctx, cancel := context.WithTimeout(in.ctx, member.Silence)
	defer cancel()
	var asked sync.WaitGroup
	var silent atomic.Bool
	for _, r := range view.Replicas {
		switch {
		case r.Member == in.self:
		case view.IsInSync(r.Member):
			asked.Go(func() {
				if !in.hearMark(ctx, r) {
					silent.Store(true)
				}
			})
		default: // it may know more, and isn't waited for
			in.goes(func() {
				ctx, cancel := context.WithTimeout(in.ctx, member.Silence)
				defer cancel()
				in.hearMark(ctx, r)
			})
		}
	}
	asked.Wait()
	return !silent.Load()
}

// hearMark asks one of them, and says whether it was that process which has answered, in this
// group.
func (in *incarnation) hearMark(ctx context.Context, r election.Replica) bool {
	peer, err := in.peers.client(r.PeerAddr)
	if err != nil {
		return false
	}
	resp, err := peer.Hears(ctx, in.m.Asks(0), grpc.WaitForReady(true))
	if err != nil || resp.GetMark() == nil {
		return false
	}
	in.m.Learn(resp.GetMark())
	return resp.GetReplica() == r.Name && resp.GetIncarnation() == r.Incarnation
}
