package node

import (
	"time"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
)

// raiseDurability runs for the whole incarnation, and raises the durability in the group's record
// once all replicas have a stronger one, for example after a rolling change from disk.Async to
// disk.Sync. A recovery then trusts the journals to have every acknowledged write. Only the serving
// primary knows whether they do, so only it makes the change.
func (in *incarnation) raiseDurability() {
	for in.awaitNextPeriod(time.Second) == nil {
		view := in.m.View()
		primary := in.m.ServingPrimary()
		d := view.CommonDurability()
		if d == view.Group.Durability {
			continue
		}

		// A view of another epoch may list other members than those that this primary waits for.
		isServing := primary != nil && view.Epoch == uint64(primary.Epoch)
		if !isServing {
			continue
		}

		// A failed journal, or that of a retained member, may lack acknowledged writes.
		if in.hasJournalFailed() || len(in.m.Status().Retained) > 0 {
			continue
		}

		if in.n.store.Configure(primary.Ctx, view, record.Durability(d)) == nil {
			in.log.Info("raised the group's durability", "durability", d)
		}
	}
}

// clearFloorLowered lets a group with a lowered floor recover from a single journal again, once
// that is safe. The write fails if the floor has changed since the view was read. FloorLowered
// records that a journal may still lack writes that were acknowledged under the higher floor,
// without waiting for the slowest disk.
func (in *incarnation) clearFloorLowered() {
	for in.awaitNextPeriod(member.PollInterval) == nil {
		view := in.m.View()
		if !view.Group.FloorLowered {
			continue
		}
		if p := in.m.ServingPrimary(); p != nil && view.Epoch == uint64(p.Epoch) && p.Backups.HasCompleteJournals() {
			_ = in.n.store.Configure(p.Ctx, view, record.JournalsComplete{}) // retried in the next period
		}
	}
}
