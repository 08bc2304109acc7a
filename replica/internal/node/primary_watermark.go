package node

import (
	"context"
	"errors"
	"fmt"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/timeouts"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
)

// The only in-sync replica has no peer to compare its journal with after a restart. It therefore
// records the end of its journal in the store, and compares with that watermark instead.

var errBelowWatermark = errors.New("replica: the journal ends below its watermark (its last position recorded in etcd)")

// isOnlyInSync reports whether the in-sync set consists of m.
func isOnlyInSync(view election.State, m election.Member) bool {
	return len(view.InSync) == 1 && view.InSync[0] == m
}

// checkWatermark returns errBelowWatermark if the journal of the only in-sync replica, which ends
// at last, is missing entries that were durable, unless an operator has accepted their loss.
func (in *incarnation) checkWatermark(view election.State, last orderstate.OrderNum) error {
	w := view.Watermark
	if !isOnlyInSync(view, w.Member) || uint64(last) >= w.OrderNum {
		return nil
	}
	if in.plan.AcceptStale {
		in.acceptedStale.Store(true)
		return nil
	}
	return fmt.Errorf("%w: entries %d to %d are missing", errBelowWatermark, last+1, w.OrderNum)
}

// maintainWatermark records the journal's end in the store whenever this replica becomes the only
// in-sync one, and after a takeover or a store repair. Neither failovers nor calls wait for it.
func (in *incarnation) maintainWatermark() {
	type membership struct {
		epoch     uint64
		fence     int64
		isPrimary bool
	}
	var recorded membership
	for in.awaitNextPeriod(member.PollInterval) == nil {
		view := in.m.View()
		current := membership{view.Epoch, view.InSyncRevision, in.m.ServingPrimary() != nil}
		if current != recorded && in.recordWatermark(in.ctx, view) == nil {
			recorded = current
		}
	}
}

// recordFinalWatermark records the journal's end in the store at the end of a graceful stop.
func (in *incarnation) recordFinalWatermark(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, in.m.Timeouts().Step())
	defer cancel()
	if err := in.recordWatermark(ctx, in.m.View()); err != nil {
		in.log.Info("stopping without updating the watermark (the journal position recorded in etcd)", "err", err)
	}
}

// recordWatermark writes the journal's last order number, the watermark, to the store if no other
// replica is in-sync. After a restart, such a replica has no peer to compare its log with. The
// watermark then reveals a journal that was replaced by an older copy.
func (in *incarnation) recordWatermark(ctx context.Context, view election.State) error {
	w := election.Watermark{Member: in.self, OrderNum: uint64(in.m.LastDurable())}
	hasOnlyJournal := in.n.hasJournal() && isOnlyInSync(view, in.self)
	isNew := w.OrderNum != 0 && w != view.Watermark
	if !hasOnlyJournal || !isNew {
		return nil
	}
	if view.StoreError != nil {
		return view.StoreError
	}

	// A watermark above the synced entries would make an intact journal look stale at a restart.
	if j := in.n.config.Journal; j.Durability() == journal.Async {
		// The journal already lists this incarnation, so adding it again only forces a sync.
		if err := journalIO(ctx, func() error { return j.AddIncarnation(in.self.Incarnation) }); err != nil {
			return err
		}
	}

	ctx, cancel := context.WithTimeout(ctx, timeouts.StoreRequest)
	defer cancel()
	return in.n.store.SetWatermark(ctx, w)
}
