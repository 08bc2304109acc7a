package node

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// authorityRefresh is how often the authority is renewed.
const authorityRefresh = 250 * time.Millisecond

// maxChecks bounds the reads of the primary that are outstanding: as many as begin within A, after
// which each is given up.
const maxChecks = int(member.Authority / authorityRefresh)

// keepAuthority is R10: this primary may transmit for A after the start of each linearizable read
// that still names it. A read begins every A/4, whether or not those before it were answered: a
// store that takes long for its answers isn't away. After one that failed the next begins sooner.
func (re *reign) keepAuthority() {
	outstanding := make(chan struct{}, maxChecks)
	failed := make(chan struct{}, 1)
	for {
		select {
		case outstanding <- struct{}{}:
		case <-re.l.Reign.Done():
			return
		}
		re.in.goes(func() {
			defer func() { <-outstanding }()
			if !re.check() {
				signal(failed)
			}
		})
		next := time.NewTimer(authorityRefresh)
		select {
		case <-next.C:
		case <-failed:
			next.Reset(authorityRefresh / 10)
			select {
			case <-next.C:
			case <-re.l.Reign.Done():
			}
		case <-re.l.Reign.Done():
		}
		next.Stop()
		if re.l.Reign.Err() != nil {
			return
		}
	}
}

// check reads once who is primary, and says whether it was told. Of several reads under way, the
// authority is of the one that began last, whichever is answered last.
//
// A primary whose authority has lapsed was cut off, or the store was away, or is slow: then it may
// be deposed, and the store be one from before that names it still. So it asks the other replicas
// first what they have seen of the store, and has no authority before each that was in-sync has
// answered, or isn't registered any more: its successor is one of them.
func (re *reign) check() bool {
	start, known := re.in.n.clock(), re.in.n.store.Known()
	ctx, cancel := context.WithTimeout(re.l.Reign, member.Authority)
	defer cancel()
	leader, e, err := re.in.n.store.Primary(ctx)
	if err != nil {
		return false
	}
	re.in.storeReads.record(re.in.n.clock())
	if leader != re.in.self || e != uint64(re.l.Epoch) {
		re.l.Succession.Deposed()
		return true
	}
	if re.l.Extend(start, false) {
		return true
	}
	if !re.in.hearMarks() {
		return false
	}
	if now := re.in.n.store.Known(); now.Epoch != known.Epoch || now.Fence != known.Fence {
		return false // the store is judged anew by what they have seen
	}
	return re.l.Extend(start, true)
}

// underAuthority is for a change of who is in-sync: it ends after A, and as soon as this primary
// has no authority any more. A request that is still under way then, as in a partition, might reach
// a store from before, which names this replica still.
func (re *reign) underAuthority(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithTimeout(ctx, member.Authority)
	go func() {
		for left := re.l.Left(); left > 0; left = re.l.Left() {
			if endsWithin(left, ctx.Done()) {
				return
			}
		}
		cancel()
	}()
	return ctx, cancel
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
