package member

import (
	"log/slog"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// comparison enforces the determinism rule by comparing a backup's output digests with the
// primary's. After a mismatch the backup's state may be wrong, so it must not be elected.
type comparison struct {
	*common
	epoch orderstate.Epoch     // the primary's
	build uint64               // the primary's Config.Build
	since orderstate.OrderNum  // later entries were ordered while this replica was a backup
	with  *executor.Comparison // nil before the first message of an epoch
}

// reset prepares the former primary of epoch e to compare its output with its successor's.
func (c *comparison) reset(e orderstate.Epoch) {
	c.epoch, c.with = e, c.Executor.Digests.Compare(false)
}

// needsHistory reports whether earlier digests are needed to locate a mismatch.
func (c *comparison) needsHistory() bool { return c.with != nil && c.with.Unlocated != nil }

// receive stores the digests sent by the primary of epoch e.
func (c *comparison) receive(e orderstate.Epoch, resp *pb.ReplicateResponse) error {
	if c.with == nil || c.epoch != e {
		c.epoch, c.with = e, c.Executor.Digests.Compare(c.with == nil)
	}
	if w := resp.GetWelcome(); w != nil {
		c.build = w.GetBuild()
	}
	return c.with.Receive(orderstate.OrderNum(resp.GetExecuted()), resp.GetDigests())
}

// receiveDigests compares the digests in a message of the primary.
func (bk *backup) receiveDigests(u *Upstream, resp *pb.ReplicateResponse) error {
	if err := bk.compared.receive(bk.epoch(), resp); err != nil {
		return err
	}
	if !u.serving && len(resp.GetDigests()) > 0 {
		u.serving = true
		if bk.compared.build == bk.m.Build { // the group now runs this release
			bk.m.Quarantine.setRelease(nil)
		}
		bk.m.quarantineChanged()
	}
	bk.compareDigests()
	return nil
}

// compareDigests compares the output of the entries executed so far with the primary's.
func (bk *backup) compareDigests() {
	c := &bk.compared
	if c.with == nil || bk.resync.paused() { // do not compare during a resync, which resets the local digests
		return
	}
	before, wanted := c.with.UpTo(), c.needsHistory()
	d := c.with.FindMismatch()
	if before > 0 { // the first digest is only the baseline
		c.Stats.Compared.Add(uint64(c.with.UpTo() - before))
	}
	if d != nil {
		bk.reportMismatch(d)
	} else if c.needsHistory() && !wanted {
		bk.m.upstream.scheduleAck()
	}
}

// reportUnlocated reports a digest mismatch whose exact entry was still unknown when the primary
// disconnected, unless a method whose mismatches never affected the state may explain it.
func (bk *backup) reportUnlocated() {
	c := &bk.compared
	if c.needsHistory() && (c.with.UpTo() > 0 || c.since == 0) &&
		!(bk.canCompareState() && c.Quarantine.anyHarmless()) {
		d := c.with.Unlocated
		c.with.Unlocated = nil
		bk.reportMismatch(d)
	}
}

// reportMismatch logs a mismatch with the primary and records it in the quarantine.
func (bk *backup) reportMismatch(d *executor.Mismatch) {
	c := &bk.compared
	c.Stats.Mismatches.Add(1)
	c.Stats.FirstMismatch.CompareAndSwap(nil, d)
	another, level := c.build != c.Build, slog.LevelError
	if bk.canCompareState() {
		level = slog.LevelWarn // an error follows if the state differs too
	}
	c.logThrottled(level, "handler output differs from the primary's; check that the handler is deterministic",
		"method", d.Method, "order_num", uint64(d.First), "up_to", uint64(d.Last), "mismatch", d.Detail,
		"different_build", another)
	if another && !d.Significant { // protobuf varies the text of its errors between builds
		return
	}
	if c.Quarantine.Stateless {
		c.logThrottled(slog.LevelError, "service is declared Stateless, but seems to have state", "method", d.Method)
	}
	// Mark the two builds as incompatible only if no earlier mismatch explains this one and the
	// entry is recent. A different build than the primary's may have executed an older entry.
	if another && d.Last > c.since && c.Quarantine.evidence().state == nil {
		c.Quarantine.setRelease(d)
	}
	c.Quarantine.add(d, max(d.Last, c.with.UpTo()), !bk.canCompareState())
	bk.m.quarantineChanged()
}
