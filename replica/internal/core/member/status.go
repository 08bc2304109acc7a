package member

import (
	"context"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// Status is a point-in-time summary of a member.
type Status struct {
	Role       Role
	Level      understudy.Level // the group's
	MinInSync  int              // the group's floor, or 0 if it is not known
	Protocol   uint32           // the active version
	Primary    string           // as this replica knows it
	Epoch      orderstate.Epoch
	InSync     []string // according to the store, excluding Retained
	Retained   []string // at the primary: failed members that stay eligible
	Standing   membership.Standing
	Joined     bool                // has been in-sync during this incarnation
	Ordered    orderstate.OrderNum // the log is complete up to this entry
	Lag        time.Duration       // time between the first unexecuted entry and the last entry
	Stable     orderstate.OrderNum
	StoreError error // non-nil while the store is stale
	Detached   int   // at the primary: number of (session, backup) pairs that are disconnected
	Outbox     executor.OutboxStatus
	Sessions   int // open sessions
	Streams    int // at the primary: RPCs of streaming calls
	Waiting    int // streams that wait for their sessions
	// For a passive backup: the estimated time to replay its log, and the method whose streaming
	// calls block its next checkpoint.
	Behind    time.Duration
	BlockedBy string
	// ColdCheckpoint is the last entry in the checkpoint of a cold backup.
	ColdCheckpoint orderstate.OrderNum

	StoreOutage  string        // why the store cannot be used, or ""
	StoreReadAge time.Duration // since the start of the last successful read

	Transfer    *Transfer             // nil unless the member is a joiner that is connected to the primary
	ThrottledBy string                // at the primary: the replica for which new calls are delayed
	Slow        []membership.Slowness // at the primary
	Unreachable string                // at the primary: see replica.Status
	Risks       []string              // at the primary: see replica.Status
	JoinFailing bool                  // at the primary: the last joiner that failed has not joined since

	QuorumCommit bool                   // the group's setting
	Backups      []membership.BackupLag // at the primary
	AwaitedLogs  []string               // during a takeover: see replica.Status
}

// Transfer is the progress of a joiner. See replica.TransferStatus.
type Transfer struct {
	Phase      TransferPhase
	SpoolBytes int64
	Backlog    uint64
}

// TransferPhase is a step of a state transfer.
type TransferPhase int

// The phases, in order.
const (
	TransferFetching TransferPhase = iota
	TransferRestoring
	TransferReplaying
	TransferAdmitting
)

// transferStatus returns the progress of a joiner, or nil if this replica is not one or has no
// connection to the primary.
func (m *State) transferStatus() *Transfer {
	u := m.upstream
	bk := m.backup()
	if u == nil || !u.connected || m.role.wasInSync() {
		return nil
	}

	// The backlog is the entries between done and the last one that the primary has executed
	// (lag.head). Until the joiner has restored its checkpoint, bk is nil, and the backlog begins
	// with the spool, in which the joiner buffers the primary's messages.
	done := u.spooled.base
	if bk != nil {
		done = m.stateOrderNum(m.standby)
	}
	t := &Transfer{SpoolBytes: u.spooled.unread, Backlog: uint64(max(u.lag.head, done) - done)}

	// If no case applies, the phase is TransferFetching.
	switch {
	case bk == nil && m.isPaused(): // the service's Restore is running
		t.Phase = TransferRestoring
	case bk != nil && bk.catchingUp:
		t.Phase = TransferReplaying
	case bk != nil: // it has caught up, and waits to be added to the in-sync set
		t.Phase = TransferAdmitting
	}
	return t
}

// risks describes the ways in which the group can lose acknowledged writes at any level.
func (pr *Primary) risks() (risks []string) {
	if pr.m.view.Group.Durability == "" {
		risks = append(risks, "the group runs without disks: its state is lost if all in-sync replicas stop")
	}
	if pr.Backups.hasOneCopy() {
		risks = append(risks, "the group runs with one copy: writes are lost with the primary's machine")
	}
	return risks
}

// Status returns the member's current status.
func (m *State) Status() Status {
	m.mu.Lock()
	defer m.mu.Unlock()

	s := Status{
		Role: m.role.public(), Level: m.level(), Protocol: m.protocol(), Primary: m.knownPrimary.Name,
		Epoch: m.role.epoch(), Stable: m.role.stable(), StoreError: m.storeErr, Joined: m.role.wasInSync(),
		Transfer: m.transferStatus(), Outbox: m.Executor.Outbox(), Standing: m.standing(),
		StoreOutage: m.storeOutageReason(), StoreReadAge: m.contact.Age(m.Clock()), MinInSync: m.minInSync,
		QuorumCommit: m.quorumCommit,
	}
	if t := m.takeover(); t != nil {
		s.AwaitedLogs = t.awaitedLogs()
	}

	if h := m.role.history(); h != nil {
		s.Sessions = h.OpenSessions()
		s.Ordered = h.Last()
		if next := m.Executor.Executed() + 1; next < h.Last() {
			s.Lag = time.Duration(h.LastTime()-h.TimeAt(next)) * time.Microsecond
		}
	}

	// A passive backup reports the time that it would need for its replay.
	if b := m.standby; b != nil && m.backup() != nil {
		s.Behind = b.behind
		s.BlockedBy = b.blockedBy
		s.Lag = b.behind // it executes nothing until it takes over
		if m.Standby == Cold {
			s.ColdCheckpoint = b.at
		}
	}

	if pr := m.primary(); pr != nil {
		now := m.runTime()
		s.Unreachable = pr.describeBlocked()
		s.Risks = pr.risks()
		s.JoinFailing = pr.Backups.failedJoiner != ""
		s.Slow = pr.Backups.tracker.Slow(m.Self.Name, m.diskLatency(now), m.floor(), now)
		s.Backups = pr.Backups.tracker.Lags(m.level() == understudy.Stable, m.floor(), now)
		if p := pr.Backups.tracker.ThrottledBy(); p != nil {
			s.ThrottledBy = p.Member.Name
		}
		for _, info := range m.clients.known {
			s.Streams += info.countRPCs()
		}

		// Detached indicates network faults, so it omits the sessions that are detached by design.
		for _, n := range pr.state.History().Sessions() {
			if !m.clients.neverAttaches(n) {
				s.Detached += len(pr.state.DetachedAt(n))
			}
		}
	}

	for _, c := range m.clients.waiters {
		s.Waiting += c.streams
	}

	// The store lists a retained member as in-sync, which would hide its failure from an operator.
	for _, other := range m.view.InSync {
		if p := m.role.peers().Get(other); p != nil && p.IsRetained() {
			s.Retained = append(s.Retained, other.Name)
		} else {
			s.InSync = append(s.InSync, other.Name)
		}
	}
	return s
}

// Context returns a context that ends with the incarnation.
func (m *State) Context() context.Context { return m.ctx }

// AwaitState waits until this replica has a state that clients may attach to. The state of a
// group that is being recovered does not count, nor does that of a joiner with a backlog.
func (m *State) AwaitState(ctx context.Context) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.await(ctx, func() bool {
		bk := m.backup()
		hasBacklog := bk != nil && bk.catchingUp
		return m.role != joining{} && m.role.epoch() != recoveryEpoch && !hasBacklog
	})
}

// NotReadyReason returns why this replica can neither serve nor take over, or "" if this replica
// is ready. joins reports that it has no state, or is restarting without having been in-sync.
func (m *State) NotReadyReason() (waitsFor string, joins bool) {
	m.mu.Lock()
	defer m.mu.Unlock()

	// Faults of any role come first, because the reasons further below may be only their symptoms.
	// m.ctx ends with the incarnation. Stale data in the store (storeErr) is no reason by itself,
	// because the backups' heartbeats can keep renewing the primary lease.
	switch {
	case m.diskHangs && m.ctx.Err() == nil:
		return "its journal has failed: the disk hangs; it keeps its state in memory until the disk responds " +
			"or another replica can serve", false
	case m.journalFailed && m.ctx.Err() == nil:
		return "its journal has failed; it keeps its state in memory until another replica can serve", false
	case m.storeErr != nil && !m.isServing():
		return m.storeErr.Error(), false
	case m.ctx.Err() != nil:
		return "it is rejoining the group or stopping", !m.role.wasInSync()
	}

	// An operator may be promoting this quarantined replica to primary. Report what that waits for,
	// rather than the quarantine.
	if err := m.promotionDelay(); err != nil {
		return err.Error(), false
	}
	if reason := m.Quarantine.Reason(); reason != "" {
		return "it is quarantined: " + reason, !m.role.wasInSync()
	}

	// Another replica's journal proves that this log lacks acknowledged writes, and no in-sync peer
	// can supply them.
	if p := m.unobtainableProof(); !p.IsZero() {
		return "it is " + describeProof(p) + "; " + ProofRemedy, false
	}

	switch role := m.role.(type) {
	case stopped:
		return "it is rejoining the group or stopping", !role.wasInSync()
	case joining:
		return "it is waiting for a primary and a state transfer", true
	case *backup:
		// A backup is ready only if it could take over promptly. A rolling restart relies on that
		// when it stops the next replica.
		switch {
		case role.epoch() == recoveryEpoch:
			return "it is replaying a snapshot or an old journal", false
		case !role.inSync:
			return "it is catching up and is not in-sync yet", false
		case !m.upstream.isConnected() && role.isBehind(): // it has left the takeover to a peer with a longer log
			return role.staleness.Behind.describeWait(), false
		case !m.upstream.isConnected():
			return "it is not connected to the primary", false
		case m.standby == nil && uint64(m.Executor.Executed()) < m.recovered.Load():
			// A passive backup (standby) is exempt, because it executes its log only at a takeover.
			return "it is replaying its journal", false
		case m.Executor.StreamsMayDiffer():
			return "a stream could not resume, so it is waiting for the primary's checkpoint", false
		case m.upstream.isLagging() && m.isPaused():
			return "a slow Snapshot or Restore would delay a takeover", false
		case m.upstream.isLagging():
			return "its backlog of unexecuted entries would delay a takeover", false
		}
	case *Takeover:
		return role.describeWait(), false
	case *Primary:
		switch {
		case !role.serving:
			return "it is the primary but is not serving", false
		case role.lease.Expiry() <= m.Clock():
			return "its primary lease has expired; check the connections to etcd and the backups", false
		}
	}
	return "", false
}
