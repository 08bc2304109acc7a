package member

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
	"github.com/understudy-rpc/understudy/replica/internal/membership"
)

// replayRecord is what a replica needs to verify entries that it executes long after a primary
// accepted them, possibly with different code: entries from a journal, and all entries of a passive
// backup. It describes the primaries' execution, never this replica's replay, so a faulty release
// cannot vouch for itself. The checksums are in Executor.Checksums.
//
// The member's mutex guards all fields except recovered.
type replayRecord struct {
	releases  []*pb.Release    // ascending by first entry; replaced, never modified in place
	epoch     orderstate.Epoch // the newest epoch for which checksums of replaced entries have been dropped
	recovered atomic.Uint64    // the last entry that came from a journal
}

const (
	checksumBatch = 1 << 15 // checksums in one message or journal record
	maxReleases   = 16      // changes of release that a replica remembers
)

// addRelease records the release that accepted the entries from r.First on.
func (p *replayRecord) addRelease(r *pb.Release) {
	all := p.releases
	for len(all) > 0 && all[len(all)-1].GetFirst() >= r.GetFirst() {
		all = all[:len(all)-1]
	}
	if len(all) == 0 || all[len(all)-1].GetBuild() != r.GetBuild() {
		all = append(slices.Clip(all), r)
	}
	p.releases = all[max(0, len(all)-maxReleases):]
}

// otherRelease returns a release other than this replica's that accepted an entry in (after, upTo],
// or nil if none is known.
func (cm *common) otherRelease(after, upTo orderstate.OrderNum) *pb.Release {
	for _, r := range slices.Backward(cm.replay.releases) {
		if first := orderstate.OrderNum(r.GetFirst()); after < upTo && first <= upTo {
			if r.GetBuild() != cm.Build {
				return r
			}
			upTo = max(first, 1) - 1
		}
	}
	return nil
}

// version returns the value of this replica's WithVersion option.
func (cm *common) version() string {
	own, _, _ := strings.Cut(cm.Versions, ",")
	return own
}

// resetChecksums discards all checksums and releases, and continues from the checkpoint of h.
func (cm *common) resetChecksums(h *orderstate.History, epoch orderstate.Epoch) {
	cm.Executor.Checksums.Reset(h.CompactedTo())
	cm.replay.releases, cm.replay.epoch = nil, epoch
}

// dropSuperseded removes the checksums of entries that a new epoch has replaced. A backup can
// receive a checksum and lose the primary before it receives the entry.
func (cm *common) dropSuperseded(h *orderstate.History) {
	known := cm.replay.epoch
	for _, s := range slices.Backward(h.Starts()) {
		if s.Epoch <= known {
			return
		}
		cm.Executor.Checksums.Truncate(s.First - 1)
		cm.replay.epoch = max(cm.replay.epoch, s.Epoch)
	}
}

// compactChecksums drops the checksums and release records that concern only entries up to k.
func (cm *common) compactChecksums(k orderstate.OrderNum) {
	cm.Executor.Checksums.Compact(k)
	for p := &cm.replay; len(p.releases) > 1 && p.releases[1].GetFirst() <= uint64(k); {
		p.releases = p.releases[1:]
	}
}

// storeChecksums stores checksums from the primary or a journal, and ignores those after limit.
func (cm *common) storeChecksums(c *pb.Checksums, limit orderstate.OrderNum) {
	for _, r := range c.GetReleases() {
		cm.replay.addRelease(r)
	}
	if first, values := orderstate.OrderNum(c.GetFirst()), c.GetValues(); first > 0 && first <= limit {
		cm.Executor.Checksums.Put(first, values[:min(uint64(len(values)), uint64(limit-first)+1)]...)
	}
}

// nextChecksums returns the first batch of checksums in (after, upTo].
func (cm *common) nextChecksums(after, upTo orderstate.OrderNum) *pb.Checksums {
	first, values := cm.Executor.Checksums.Range(after, upTo, checksumBatch)
	return &pb.Checksums{First: uint64(first), Values: values, Releases: cm.replay.releases}
}

// checksumsFrom returns the first entry whose checksum this backup requests from its primary. It
// returns 0 for a backup without a journal that executes at once, which never replays later.
func (m *Member) checksumsFrom() uint64 {
	if m.standby == nil && !m.Journal.Enabled() {
		return 0
	}
	if h := m.role.history(); h != nil {
		return uint64(min(m.Executor.Checksums.Last(), h.Last())) + 1
	}
	return 1
}

// sendChecksums adds to resp the checksums that the backup has requested and not yet received.
func (bs *BackupStream) sendChecksums(resp *pb.ReplicateResponse) {
	m := bs.Primary.m
	if resp.GetWelcome() != nil { // every backup may have to forward the releases later
		resp.Checksums = &pb.Checksums{Releases: m.replay.releases}
	}
	if !bs.wantsChecksums || m.Executor.Checksums.Last() <= bs.checksummed {
		return
	}
	resp.Checksums = m.nextChecksums(bs.checksummed, math.MaxUint64)
	bs.checksummed = orderstate.OrderNum(resp.Checksums.First+uint64(len(resp.Checksums.Values))) - 1
	if len(resp.Checksums.Values) == checksumBatch {
		signal(bs.out.wake)
	}
}

// shouldVerify reports whether entry k must be verified by its checksum. A backup that executes an
// entry as soon as it arrives compares digests with its primary instead.
func (cm *common) shouldVerify(k orderstate.OrderNum) bool {
	return cm.Standby != SemiActive || uint64(k) <= cm.replay.recovered.Load()
}

// Verify compares a replayed entry with the primary's execution, and quarantines the state if they
// differ. The executor calls it at the end of the entry's step, without the mutex.
func (m *Member) Verify(r executor.Result) {
	if !m.shouldVerify(r.OrderNum) && r.Defect == "" {
		return
	}
	want := m.Executor.Checksums.Get(r.OrderNum)
	if want == r.Checksum && r.Defect == "" {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	other := m.otherRelease(r.OrderNum-1, r.OrderNum)
	what := "messages or status code"
	switch {
	case m.ctx.Err() != nil:
		return
	case r.Defect != "":
		what = r.Defect
	case want == executor.NoChecksum:
		// The primary failed before sending the checksum, but may have acknowledged the call.
		// Report a mismatch only if the call fails here and another release originally ran it.
		// Reporting every such entry would turn most crashes during an upgrade into an outage.
		if other == nil || !r.Failed || m.primaryWillCompare(r.OrderNum) {
			return
		}
		what = "this release rejects a request that may have succeeded"
	case other == nil && executor.Reordered(want, r.Checksum):
		m.logThrottled(slog.LevelWarn,
			"replayed reply has the same content in a different order; sort it in the handler",
			"method", r.Method, "order_num", uint64(r.OrderNum))
		return
	}
	if other != nil {
		what += fmt.Sprintf(" (accepted by version %q, build %x)", other.GetVersion(), other.GetBuild())
	}
	d := &executor.Mismatch{
		First: r.OrderNum, Last: r.OrderNum, Method: r.Method, Detail: what, Significant: true, Replayed: true,
	}
	if m.Quarantine.evidence().state == nil { // later mismatches may only be consequences
		m.Stats.Mismatches.Add(1)
		m.Stats.FirstMismatch.CompareAndSwap(nil, d)
		m.Log.Error("replay does not match the original execution; quarantining this replica",
			"order_num", uint64(d.First), "method", d.Method, "mismatch", what)
		// Mark the releases as incompatible only if the request was accepted while this replica was
		// running. One read from the journal may be of a kind that clients no longer send.
		proven := want != executor.NoChecksum || r.Defect != ""
		if other != nil && proven && uint64(r.OrderNum) > m.replay.recovered.Load() {
			m.Quarantine.setRelease(d)
		}
	}
	m.Quarantine.add(d, m.Executor.Executed(), true)
	m.quarantineChanged()
}

// AwaitQuarantine waits until the replica is quarantined.
func (m *Member) AwaitQuarantine(ctx context.Context) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.await(ctx, m.Quarantined)
}

// primaryWillCompare reports whether this backup follows the primary that accepted entry k, and so
// will receive the entry's digest.
func (m *Member) primaryWillCompare(k orderstate.OrderNum) bool {
	bk := m.backup()
	return bk != nil && !bk.replaysEarly && bk.start != nil && uint64(k) >= bk.start.GetFirstOrderNum()
}

// ReplayBeforeCampaign starts to replay the entries that another release accepted, and reports
// whether that is still in progress. An election removes other replicas from the in-sync set, and
// those may run the only code that can replay the log.
func (m *Member) ReplayBeforeCampaign() (pending bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	bk := m.backup()
	at := m.stateOrderNum(m.standby)
	if bk == nil || !m.shouldVerify(at+1) || m.otherRelease(at, bk.state.Last()) == nil {
		return false
	}
	bk.replaysEarly = true
	if m.standby != nil {
		m.standby.awake = true
	}
	m.notify(changes{runnable: true})
	return true
}

// awaitSuccessorReplay lets a passive successor replay its log before this primary stops. After a
// mismatch the successor can then still fetch the primary's state. It leaves half of the time until
// ctx's deadline for the handover.
func (m *Member) awaitSuccessorReplay(ctx context.Context) {
	m.mu.Lock()
	pr, passive := m.servingPrimary(), false
	if pr != nil {
		p, _ := pr.Backups.successor("")
		passive = p != nil && p.Standing().Has(membership.Passive)
	}
	m.mu.Unlock()
	if !passive || ctx.Err() != nil {
		return
	}
	pr.Handover.MarkStopping() // it must not evict its last backup while it waits
	timeout := m.Timeouts().Transfer()
	if deadline, ok := ctx.Deadline(); ok {
		timeout = time.Until(deadline) / 2
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	_, _ = pr.Handover.AwaitSuccessor(ctx, "") // a successor verifies the rest when it takes over
}
