package member

import (
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// input returns the facts that the tracker's decisions depend on.
func (b *Backups) input() membership.Input {
	m := b.m
	return membership.Input{
		Now: m.runTime(), Floor: m.floor(), Serving: b.pr.serving, Executed: m.Executor.Executed(),
		Arriving: len(b.pr.arriving), MaxLogBytes: m.Memory.LogLimit(), MaxLogEntries: maxLog,
		RetryBufferBytes: min(m.Memory.RetryBufferLimit(), wire.MaxRetryBuffer),
		EffectWaits:      b.waitingEffects > 0,
		// With tables, only a snapshot that needs a barrier or an abort waits for keys.
		SnapshotNeedsHandlers: !m.Executor.HasTables() || m.blockedSnapshots > 0 || m.abortingSnapshots > 0,
	}
}

// apply carries out the decisions of the membership tracker, which judges the primary's backups and
// joiners but does no I/O. It leaves Admit and Evict, which write to the store, to its caller.
func (b *Backups) apply(r membership.Result) {
	m := b.m
	for _, a := range r.Actions {
		switch p, name := a.Peer, a.Peer.Member.String(); a.Kind {
		case membership.Admit, membership.Evict:
		case membership.Expel:
			// This error makes the peer join again.
			b.closeStream(p, errEvicted)
		case membership.Reset:
			// A retained member must reconnect, or campaign if it cannot.
			b.closeStream(p, a.Cause)
		case membership.Drop:
			b.failedJoiner = p.Member.Name
			m.Log.During(logs.JoinFailing).Warn("disconnected joiner", "joiner", name, "err", a.Cause)
			b.closeStream(p, a.Cause)
		case membership.Stream:
			// A joiner has caught up, and is sent each new entry from now on.
			b.catchUp(b.streamOf(p))
		case membership.PermitPause:
			// The next message tells the backup that it may pause for Snapshot or Restore.
			signal(b.streamOf(p).out.wake)
		case membership.Retain:
			m.Log.During(logs.Outage).Warn(
				"failed member retained; calls stop until it resumes or another replica joins",
				"member", name, "min_in_sync", m.floor().Size(), "err", a.Cause)
		case membership.Resume:
			m.Log.Info("retained member resumed acknowledging entries after its failure", "member", name)
		case membership.Revoke:
			m.Log.During(logs.Outage).Warn("retained member is no longer eligible for election as primary",
				"member", name, "err", membership.ErrBlocksJoiner)
		case membership.Throttle:
			m.logThrottled(slog.LevelInfo, "throttling calls until a joiner has caught up", "joiner", name,
				"backlog", p.Backlog())
		}
	}

	// Most results change nothing, and need not pay for notify.
	ch := changes{Changes: r.Changes, state: r.Peers, acked: r.Progress, compactable: r.Compactable}
	if ch != (changes{}) {
		m.notify(ch)
	}
}

// FailedMember is a member that must be evicted, with the cause.
type FailedMember struct {
	Member election.Member
	Cause  error
}

// CheckMembers returns the members to evict. See membership.Tracker.CheckMembers.
func (b *Backups) CheckMembers() (failed []FailedMember) {
	b.m.mu.Lock()
	defer b.m.mu.Unlock()
	b.appliedFloor = b.m.floor().Size()
	r := b.tracker.CheckMembers(b.input())
	b.apply(r)
	for _, a := range r.Actions {
		if a.Kind == membership.Evict {
			failed = append(failed, FailedMember{a.Peer.Member, a.Cause})
		}
	}
	return failed
}

// UntilNextCheck returns when CheckMembers is due in a group that is not steady: after interval, or
// earlier if a member's heartbeat times out.
func (b *Backups) UntilNextCheck(interval time.Duration) time.Duration {
	b.m.mu.Lock()
	defer b.m.mu.Unlock()
	return min(interval, b.tracker.UntilDeadline(b.m.runTime())+timerSlack)
}

// DropFailedJoiners disconnects unreachable or stalled joiners.
func (b *Backups) DropFailedJoiners() {
	b.m.mu.Lock()
	defer b.m.mu.Unlock()
	b.apply(b.tracker.CheckJoiners(b.input()))
}

// FinishEviction records that a member was removed from the in-sync set, and closes its stream.
func (b *Backups) FinishEviction(failed FailedMember) {
	m := b.m
	m.mu.Lock()
	defer m.mu.Unlock()
	m.recordEviction(failed.Member, failed.Cause)
	r, probation := b.tracker.FinishEviction(failed.Member, failed.Cause, m.runTime())
	b.apply(r)
	if b.tracker.Peers.Get(failed.Member) != nil { // it was only revoked
		return
	}

	// A graceful stop is no failure, so it does not count as an eviction.
	if errors.Is(failed.Cause, membership.ErrLeft) {
		m.Log.Info("removed a member that has stopped gracefully", "member", failed.Member.String())
		b.lastLoss = failed.Member.Name + " has stopped"
		return
	}

	m.Stats.Evictions.Add(1)
	if probation > 0 {
		m.Log.During(logs.Outage).Warn(
			"replica was evicted repeatedly; delaying its readmission", "member", failed.Member.String(),
			"probation", probation)
	}
	m.Log.Info("evicted member", "member", failed.Member.String(), "err", failed.Cause)
	b.lastLoss = fmt.Sprintf("%s was evicted: %v", failed.Member.Name, failed.Cause)
}

// MarkEvictionUnknown records that the store may no longer list a member that is not evicted yet.
func (m *State) MarkEvictionUnknown(other election.Member) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.role.peers().Get(other).SetEvictionUnknown(true)
}

// UnresolvedEvictions returns the connected members whose eviction had an unknown outcome. Such an
// eviction may have committed, or may still commit.
func (b *Backups) UnresolvedEvictions() []election.Member {
	b.m.mu.Lock()
	defer b.m.mu.Unlock()
	return b.tracker.Peers.UnresolvedEvictions()
}

// CancelEviction records that a member was added again, so that no earlier eviction can commit.
func (b *Backups) CancelEviction(other election.Member) {
	b.m.mu.Lock()
	defer b.m.mu.Unlock()
	b.tracker.Peers.Get(other).SetEvictionUnknown(false)
}

// InSyncBackups returns the backups that are in-sync or are being added, sorted by name.
func (b *Backups) InSyncBackups() []election.Member {
	b.m.mu.Lock()
	defer b.m.mu.Unlock()
	return b.tracker.Peers.Members()
}

// ListedBackups returns those of InSyncBackups that Status.InSync lists. It omits a backup that has
// failed and is retained, or whose removal the store has already reported.
func (b *Backups) ListedBackups() []election.Member {
	b.m.mu.Lock()
	defer b.m.mu.Unlock()
	return slices.DeleteFunc(b.tracker.Peers.Members(), func(m election.Member) bool {
		return !b.m.view.IsInSync(m) || b.tracker.Peers.Get(m).IsRetained()
	})
}

// WarnIfUnprotected logs a warning when the primary loses the last backup that could take over.
func (b *Backups) WarnIfUnprotected() {
	b.m.mu.Lock()
	defer b.m.mu.Unlock()
	ok, causes := b.tracker.CanFailOver(b.m.runTime())
	if ok {
		b.unprotected = false
		b.lastLoss = ""
	} else if b.lastLoss != "" {
		causes = append(causes, b.lastLoss)
	}
	if b.unprotected || len(causes) == 0 || b.pr.isOver() { // causes is empty if the group never had a backup
		return
	}
	b.unprotected = true
	slices.Sort(causes)
	b.m.Log.During(logs.Outage).Warn("primary has no backup that can take over", "cause", strings.Join(causes, "; "))
}

// WarnIfAlone logs a warning, once per epoch, if the group runs with one copy. Every group starts
// that way, so the other replicas first get as long to join as they would to recover.
func (b *Backups) WarnIfAlone() {
	b.m.mu.Lock()
	defer b.m.mu.Unlock()
	switch now := b.m.runTime(); {
	case !b.hasOneCopy():
		b.aloneSince = 0
	case b.aloneSince == 0:
		b.aloneSince = now
	case !b.warnedAlone && now-b.aloneSince >= b.m.Timeouts().Recovery() && !b.m.view.Group.Development:
		b.warnedAlone = true
		b.m.Log.During(logs.Outage).Warn("group runs with one copy; start more replicas")
	}
}

// isLast reports whether the primary has no connected backup that is certain to be in-sync.
func (b *Backups) isLast() bool {
	return b.m.ctx.Err() == nil && !b.pr.isOver() && !b.tracker.HasBackup(b.m.runTime())
}

// expectsSuccessor reports whether a joiner is connected and the primary can use the store to add
// it. Stopping without a journal discards the state, so the primary then also allows for a short
// outage of the store, and for the return of an evicted backup.
func (b *Backups) expectsSuccessor() bool {
	joins, returns := b.tracker.ExpectsBackup(b.m.runTime())
	if b.m.Journal.Enabled() {
		return joins && b.pr.lease.TrustsStore(b.m.Clock())
	}

	expectsBackup := joins || returns
	return expectsBackup && b.pr.lease.TrustsStore(b.m.Clock()-b.m.Timeouts().Reconcile())
}

// wantsBarrier reports whether streaming calls block a backup's snapshot.
func (b *Backups) wantsBarrier() bool {
	return slices.ContainsFunc(b.streams, func(bs *BackupStream) bool { return bs.peer.Report().NeedsBarrier })
}
