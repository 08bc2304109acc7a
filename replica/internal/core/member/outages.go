package member

import (
	"time"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/timers"
)

// The primary samples its ability to write, from which package timers derives the outages and steps
// that extend TTLs and lease timers. Heartbeats carry the result to the backups. The log could not
// tell a successor when its outage began, because an idle group has no entries.

// inheritOutages prepares a new primary to continue the samples of its predecessor.
func (pr *Primary) inheritOutages() {
	if pr.state.History().LastTime() == 0 { // a new group has had no outage
		return
	}
	pr.m.outages.StartEpoch()

	// If the time went back to that of the last entry, the next primary whose clock is ahead would
	// repeat its step. Frequent elections could then extend a lease forever.
	pr.steady.Next(pr.m.outages.SampleTime())
}

// sampleOutages takes a sample, and returns the group's time in microseconds.
func (pr *Primary) sampleOutages() (nowUs int64) {
	// Until the first entry, joiners can outvote this replica's clock, and pr.now would fix it.
	if pr.isOver() || !pr.served || pr.state.History().LastTime() == 0 {
		return pr.m.readTime().UnixMicro()
	}
	nowUs = pr.now()
	pr.sampleOutagesAt(nowUs)
	return nowUs
}

// sampleOutagesAt takes a sample. nowUs must be the latest result of pr.now.
func (pr *Primary) sampleOutagesAt(nowUs int64) {
	m := pr.m
	now := m.Clock()
	echoes := pr.peers().Echoes()
	m.outages.Observe(&timers.Sample{
		At:    now,
		NowUs: nowUs,
		// A primary that can still write a whole lease after a member's last echo does not need it.
		ContactAt: max(echoes.Oldest(now), now-m.Timeouts().Lease()),
		Writable:  pr.isWritable(),
		Paused:    pr.Handover.paused || m.isPaused(),
		Last:      uint64(pr.state.Last()),
		Committed: uint64(pr.Backups.tracker.Quorum()),
		Blocked:   m.Executor.App().BlockedSlots(),
	}, m.Timeouts().Failure())
}

// sentOutages describes the last OutageReport of a replication stream.
type sentOutages struct {
	nextAt  time.Duration // when another is due even if the history is the same
	history *pb.OutageHistory
}

// sendOutages adds a report to resp if one is due. It must follow sendStamp and sendTime.
func (bs *BackupStream) sendOutages(resp *pb.ReplicateResponse) {
	m := bs.Primary.m
	hasChanged := m.outages.History() != bs.outages.history
	isDue := hasChanged || bs.stamp >= bs.outages.nextAt
	if !isDue || resp.GetTime() == 0 { // a report would reveal a time that sendTime withholds
		return
	}

	resp.Outages = m.outages.Report(bs.stamp)
	if resp.Outages == nil {
		return
	}
	if !hasChanged {
		resp.Outages.History = nil
	}
	bs.outages = sentOutages{nextAt: bs.stamp + m.period()/2, history: m.outages.History()}
}

// receiveOutages is the backup's side of sendOutages. It acquires mu.
func (u *Upstream) receiveOutages(resp *pb.ReplicateResponse) {
	if resp.GetOutages() == nil {
		return
	}
	m := u.m
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.primary() != nil || u.ctx.Err() != nil { // the message is from an earlier primary
		return
	}

	// A delay of the message would shorten the next outage, and look like a step. The stamps show
	// how long after the previous report it was sent; an eighth covers the clocks' drift.
	sentAt := m.Clock()
	stamp := time.Duration(resp.GetStamp())
	if u.reportStamp != 0 {
		interval := stamp - u.reportStamp
		sentAt = min(sentAt, u.reportSentAt+interval+interval/8)
	}
	u.reportStamp = stamp
	u.reportSentAt = sentAt

	m.outages.Follow(resp.GetOutages(), sentAt)
}

// mergeOutages adopts a peer's report during a takeover, if it is newer than what this replica has.
// The length of the outage then does not depend on which replica wins the election.
func (m *State) mergeOutages(report *pb.OutageReport) {
	if report.GetSampleUs() > m.outages.SampleTime() {
		m.outages.Follow(report, m.Clock())
	}
}
