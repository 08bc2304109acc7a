package member

import (
	"context"
	"log/slog"
	"math"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
)

// checksumBatch limits the checksums in one message or journal record.
const checksumBatch = 1 << 15

// version returns the value of this replica's WithVersion option.
func (cm *common) version() string {
	own, _, _ := strings.Cut(cm.Versions, ",")
	return own
}

// resetChecksums discards all checksums and releases, and continues from the checkpoint of h.
func (cm *common) resetChecksums(h *orderstate.History, epoch orderstate.Epoch) {
	cm.Executor.Checksums.Use(func(l *verify.ChecksumLog) { l.Reset(h.CompactedTo()) })
	cm.replay.Reset(epoch)
}

// dropSuperseded removes the checksums of entries that a new epoch has replaced.
func (cm *common) dropSuperseded(h *orderstate.History) {
	cm.Executor.Checksums.Use(func(l *verify.ChecksumLog) { cm.replay.Supersede(h.Starts(), l) })
}

// compactChecksums drops the checksums and releases that concern only entries up to k.
func (cm *common) compactChecksums(k orderstate.OrderNum) {
	cm.Executor.Checksums.Use(func(l *verify.ChecksumLog) { cm.replay.Compact(k, l) })
}

// storeChecksums stores checksums from the primary or a journal, and ignores those after limit. It
// also records which release of the service accepted which entries.
func (cm *common) storeChecksums(c *pb.Checksums, limit orderstate.OrderNum) {
	for _, r := range c.GetReleases() {
		cm.replay.AddRelease(verify.Release{First: orderstate.OrderNum(r.GetFirst()), Build: r.GetBuild(),
			Version: r.GetVersion(), Library: r.GetLibrary()})
	}
	if first, values := orderstate.OrderNum(c.GetFirst()), c.GetValues(); first > 0 && first <= limit {
		values = values[:min(uint64(len(values)), uint64(limit-first)+1)]
		cm.Executor.Checksums.Use(func(l *verify.ChecksumLog) { l.Put(first, values...) })
	}
}

// nextChecksums returns the first batch of checksums in (after, upTo].
func (cm *common) nextChecksums(after, upTo orderstate.OrderNum) *pb.Checksums {
	c := &pb.Checksums{Releases: cm.releases()}
	cm.Executor.Checksums.Use(func(l *verify.ChecksumLog) {
		first, values := l.Range(after, upTo, checksumBatch)
		c.First = uint64(first)
		c.Values = values
	})
	return c
}

// releases returns the wire form of the known releases.
func (cm *common) releases() (all []*pb.Release) {
	for _, r := range cm.replay.Releases() {
		all = append(all, &pb.Release{First: uint64(r.First), Build: r.Build, Version: r.Version, Library: r.Library})
	}
	return all
}

// checksumsFrom returns the first entry whose checksum this backup requests from its primary. It
// returns 0 for a backup without a journal that executes at once, which never replays later.
func (m *State) checksumsFrom() uint64 {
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
		resp.Checksums = &pb.Checksums{Releases: m.releases()}
	}
	if !bs.wantsChecksums || m.Executor.Checksums.Last() <= bs.checksummed {
		return
	}
	resp.Checksums = m.nextChecksums(bs.checksummed, math.MaxUint64)
	bs.checksummed = orderstate.OrderNum(resp.Checksums.First+uint64(len(resp.Checksums.Values))) - 1

	// More checksums may follow a full batch.
	if len(resp.Checksums.Values) == checksumBatch {
		signal(bs.out.wake)
	}
}

// shouldVerify reports whether entry k must be verified by its checksum. A backup that executes an
// entry as soon as it arrives compares digests with its primary instead.
func (cm *common) shouldVerify(k orderstate.OrderNum) bool {
	return cm.Standby != SemiActive || uint64(k) <= cm.recovered.Load()
}

// Verify compares the checksum of a replayed entry's output with the one that the primary recorded,
// and quarantines this replica if they differ. That detects, for example, a new release that
// computes other results from an old journal. The executor calls it, without mu, after it has
// executed the entry.
func (m *State) Verify(r verify.Result) {
	// The entry records that an operator has made a quarantined replica the primary. The log does
	// not lead to that replica's state, so this one is quarantined until it has fetched the state.
	if r.IsPromotion {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.requirePromotedState(r.OrderNum)
		return
	}

	if r.IsSkipped { // an operator has skipped the entry's handler
		m.acceptSkip(r.OrderNum)
	}

	// Return without locking in the two common cases: this backup executes entries as they arrive
	// and compares digests instead (shouldVerify is false), or the checksums match.
	//
	// Neither suffices if the executor already knows why the replay is wrong (r.Defect), or if a
	// replica has failed to resume a stream (StreamsMayDiffer), after which no digests are
	// compared.
	isRoutine := r.Defect == "" && !m.Executor.StreamsMayDiffer()
	if isRoutine && !m.shouldVerify(r.OrderNum) {
		return
	}
	want := m.Executor.Checksums.Get(r.OrderNum)
	if isRoutine && want == r.Checksum {
		return
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	if m.ctx.Err() != nil { // the replica is stopping or restarting, which may have interrupted the handler
		return
	}

	// No checksum was recorded, and no primary will send a digest. Nothing can show whether this
	// entry has diverged, so an operator's promotion of this replica must assume that it has.
	if want == verify.NoChecksum && !m.followsServingPrimary() {
		m.Quarantine.Use(func(q *verify.Quarantine) { q.AddUnverified(r.OrderNum) })
	}

	// The entry may have revealed a stream that could not be resumed. Wake the goroutine that then
	// fetches the primary's state (a resync).
	if m.needsResync() {
		m.notify(changes{state: true})
	}

	// r.Unresumed names a stream that this replica or the primary restored from a checkpoint
	// without its handler. That handler may have run on only one of them, so their states may
	// differ.
	if r.Unresumed != "" && m.Quarantine.Evidence().IsStateless() { // there are no writes to lose
		return
	}

	// Judge tolerates some differences, such as the same bytes in another order. v.Mismatch is then
	// nil. HasTables tells it that the checksums cover the writes too, and LiveFollows that a
	// digest will decide about an entry without a checksum. m.recovered is the last entry that came
	// from a journal.
	v, reordered := m.replay.Judge(verify.Replayed{Result: r, Want: want, Executed: m.Executor.Executed(),
		HasTables:   m.Executor.HasTables(),
		FromJournal: uint64(r.OrderNum) <= m.recovered.Load(), LiveFollows: m.primaryWillCompare(r.OrderNum)})
	if reordered {
		m.logThrottled(slog.LevelWarn,
			"replayed reply has the same content in a different order; sort it in the handler",
			"method", r.Method, "order_num", uint64(r.OrderNum))
	}
	if v.Mismatch == nil {
		return
	}

	// Log only the first mismatch, because the later ones may merely follow from it.
	first := false
	m.Quarantine.Use(func(q *verify.Quarantine) { first = q.Add(v) })
	if first && r.Unresumed != "" {
		m.Log.Error("an unresumed stream may have changed the state; quarantining this replica",
			"order_num", uint64(r.OrderNum), "stream", r.Unresumed)
	} else if first {
		m.Stats.countMismatch(v.Mismatch)
		m.Log.Error("replay does not match the original execution; quarantining this replica",
			"order_num", uint64(r.OrderNum), "method", r.Method, "mismatch", v.Mismatch.Detail)
	}
	m.quarantineChanged() // tells the journal, the primary and the waiters
}

// acceptSkip is called after an operator has skipped a crashing handler in entry k. That handler
// may once have completed and started tasks, unless the entry's checksum shows how it ended. If no
// serving primary can verify this replica either, acceptSkip records the doubt, so that the next
// primary holds back the work that may have run. It acquires mu.
func (m *State) acceptSkip(k orderstate.OrderNum) {
	// The handler's end is unknown if no checksum was recorded, or if the checksum covers only a
	// step after which the handler was waiting (parked), as for a side effect.
	want := m.Executor.Checksums.Get(k)
	mayHaveCompleted := want == verify.NoChecksum || verify.IsParked(want)

	m.mu.Lock()
	defer m.mu.Unlock()
	if mayHaveCompleted && !m.followsServingPrimary() {
		m.Quarantine.Use((*verify.Quarantine).AcceptSkip)
	}
}

// AwaitQuarantine waits until the replica is quarantined.
func (m *State) AwaitQuarantine(ctx context.Context) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.await(ctx, m.Quarantined)
}

// primaryWillCompare reports whether this backup follows the primary that accepted entry k, and so
// will receive the entry's digest.
func (m *State) primaryWillCompare(k orderstate.OrderNum) bool {
	bk := m.backup()
	return bk != nil && !bk.replaysEarly && bk.start != nil && uint64(k) >= bk.start.GetFirstOrderNum()
}

// ReplayBeforeCampaign starts to replay the entries that another release accepted, and reports
// whether that is still in progress. An election removes other replicas from the in-sync set, and
// those may run the only code that can replay the log.
func (m *State) ReplayBeforeCampaign() (pending bool) {
	m.mu.Lock()
	defer m.mu.Unlock()

	// A backup that executes entries as they arrive has nothing to verify, and one that awaits an
	// operator's consent must not replay yet.
	bk := m.backup()
	at := m.stateOrderNum(m.standby)
	if bk == nil || !m.shouldVerify(at+1) || m.Quarantine.Evidence().AwaitsConsent {
		return false
	}
	if _, ok := m.replay.OtherRelease(at, bk.state.Last()); !ok {
		return false
	}

	bk.replayEarly()
	return true
}

// replayEarly makes a backup without a primary execute its log, even if it is passive.
func (bk *backup) replayEarly() {
	bk.replaysEarly = true
	if s := bk.m.standby; s != nil {
		s.awake = true
	}
	bk.m.notify(changes{runnable: true})
}

// awaitSuccessorReplay lets a passive successor replay its log before this primary stops. After a
// mismatch the successor can then still fetch the primary's state. It leaves half of the time until
// ctx's deadline for the handover.
func (m *State) awaitSuccessorReplay(ctx context.Context) {
	m.mu.Lock()
	pr := m.servingPrimary()
	passive := false
	if pr != nil {
		p, _ := pr.Backups.successor(m.lastResort(nil))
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
	_, _ = pr.Handover.AwaitSuccessor(ctx, "", nil) // a successor verifies the rest when it takes over
}
