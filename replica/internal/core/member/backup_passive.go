package member

import (
	"context"
	"errors"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Staged is a checkpoint that has not been restored yet. The member holds it for a passive backup,
// and returns it from BeginRestore or closes it.
type Staged interface{ Close() error }

// standby is the state of a passive backup (FIG. 2), which keeps a checkpoint and the subsequent
// log instead of executing. A nil *standby represents a semi-active backup. It is guarded by mu.
type standby struct {
	*common

	at          orderstate.OrderNum // last entry in the checkpoint
	state       Staged              // nil once the service has restored it
	restoring   bool                // a restore is in progress
	since       time.Duration       // when the checkpoint was adopted
	awake       bool                // executes entries because it is about to become primary
	executing   bool                // a running handler may need later entries, so no checkpoint is adopted
	behind      time.Duration       // the primary's execution time since the checkpoint
	before      time.Duration       // the part of behind that the next checkpoint covers
	blockedBy   string              // method whose streaming calls delay the next checkpoint
	restoreTime time.Duration       // duration of the restore during a takeover
	obsolete    bool                // the checkpoint replaces a state that may have blocked handlers

	superseded Staged        // an older checkpoint that Restore may still be reading
	refreshing bool          // a warm backup is fetching a checkpoint with permission to pause
	restoredAt time.Duration // when the latest restore ended
}

// reset sets the initial checkpoint. state is nil if the service has already restored it.
func (s *standby) reset(at orderstate.OrderNum, state Staged) {
	if s != nil {
		*s = standby{common: s.common, at: at, state: state, since: s.Clock()}
	}
}

// update records the primary's cumulative execution time and whether this backup is its chosen
// successor. It reports whether the latter has changed.
func (s *standby) update(u *Upstream, resp *pb.ReplicateResponse) (changed bool) {
	// s is nil on a semi-active backup, which has no log to replay later.
	if s == nil || resp.TurnTimeUs == nil {
		return false
	}
	all := time.Duration(resp.GetTurnTimeUs()) * time.Microsecond

	// The primary's execution time since its last report estimates the additional time for a
	// replay. A stream's first report only sets the baseline.
	if u.turnTime > 0 && all > u.turnTime {
		s.behind += all - u.turnTime
	}
	changed = s.awake != resp.GetIsSuccessor()
	u.turnTime = all
	s.awake = resp.GetIsSuccessor()
	return changed
}

// isIdle reports whether the backup is passive and not preparing to become primary.
func (s *standby) isIdle() bool { return s != nil && !s.awake }

// holdsPause reports whether a warm backup still needs its permission to pause.
func (s *standby) holdsPause() bool { return s != nil && s.refreshing }

func (s *standby) needsRestore() bool { return s != nil && s.state != nil }

// takeObsolete reports, once, that an unrestored checkpoint has replaced the service's state.
func (s *standby) takeObsolete() (obsolete bool) {
	if s.needsRestore() {
		obsolete = s.obsolete
		s.obsolete = false
	}
	return obsolete
}

// stateOrderNum returns the last entry that this replica has executed or has in a checkpoint.
func (cm *common) stateOrderNum(s *standby) orderstate.OrderNum {
	if s == nil {
		return cm.Executor.Executed()
	}
	return max(s.at, cm.Executor.Executed())
}

// backlog returns the number of entries that a takeover would have to execute.
func (s *standby) backlog(b *orderstate.Backup) orderstate.OrderNum {
	return b.Last() - s.stateOrderNum(s)
}

// isUrgent reports whether the log has reached half of its limit.
func (s *standby) isUrgent(b *orderstate.Backup) bool {
	return s.backlog(b) >= maxLog/2 || b.History().Logged() >= budget.LogLong.Of(s.Memory.LogLimit())
}

// isDue reports whether the backup needs a newer checkpoint (the passive refresh rule).
func (s *standby) isDue(b *orderstate.Backup) bool {
	return s.backlog(b) >= checkpointTurns || s.behind >= checkpointReplay || s.Clock()-s.since >= checkpointInterval ||
		b.History().Logged() >= min(checkpointBytes, budget.LogGrowing.Of(s.Memory.LogLimit()))
}

// RefreshDue is polled by a passive backup, which does not execute its log and so can shorten it
// only by a refresh: fetching a newer checkpoint. It reports whether to do so now, and returns the
// donor and the request.
//
// cooledDown means that the delay after the previous transfer is over. The replica named avoid is
// the donor of last resort.
func (m *State) RefreshDue(
	cooledDown bool, avoid string,
) (donor election.Replica, req *pb.FetchCheckpointRequest, due bool) {
	s := m.standby
	m.mu.Lock()
	defer m.mu.Unlock()

	bk := m.backup()

	// The primary lets one backup at a time pause for Restore, and s.refreshing holds that
	// permission. Give it up once the last checkpoint has been restored.
	s.refreshing = s.refreshing && s.needsRestore()

	// Only a backup that knows where its epoch starts can tell whether a checkpoint matches its
	// log. The log must also reach the checkpoint, which that of a joiner may not.
	if bk == nil || !bk.state.Started() || bk.catchingUp {
		return donor, nil, false
	}

	// Without unexecuted entries a checkpoint gains nothing. It must not replace the entries while
	// this backup executes them, to prepare for a handover (awake) or to finish a turn.
	needsLog := s.awake || s.executing
	if s.backlog(bk.state) == 0 || needsLog {
		return donor, nil, false
	}

	// A refresh is urgent once the log is half full, because the primary evicts a backup whose log
	// is full. It then waits for neither the delay nor a permission, and makes the donor abort the
	// streams that block its checkpoint.
	urgent := s.isUrgent(bk.state)
	isRoutine := !urgent && cooledDown && s.isDue(bk.state) && m.beginRoutineRefresh()
	if !urgent && !isRoutine {
		return donor, nil, false
	}

	donor, due = m.refreshDonor(avoid)
	s.before = s.behind // the estimated replay time that the new checkpoint will save
	return donor, &pb.FetchCheckpointRequest{
		Group: m.group, Replica: m.Self.Name, Incarnation: m.Self.Incarnation, Epoch: uint64(bk.state.Epoch()),
		ExecutedAtLeast: uint64(m.stateOrderNum(s)) + 1, WaitForStreams: !urgent,
	}, due
}

// beginRoutineRefresh reports whether this passive backup may now fetch a newer checkpoint that it
// does not need urgently. A warm backup passes each checkpoint to the service's Restore, during
// which it cannot take over. A cold backup only stores it.
func (m *State) beginRoutineRefresh() bool {
	s := m.standby
	took := m.Executor.RestoreTime()
	willRestore := s.needsRestore() && m.Standby == Warm

	switch {
	case s.restoring || willRestore:
		// The previous checkpoint has yet to be restored.
		return false
	case m.Standby == Cold || took <= m.Timeouts().Failure():
		// No Restore follows, or it is too short to delay a takeover.
		return true
	}

	// Restore is slow. Wait as long as the last one took, so that this backup can take over at
	// least half of the time. Also ask the primary, which lets only one backup pause at a time.
	// s.refreshing keeps that permission until the restore has ended.
	s.refreshing = m.Clock()-s.restoredAt >= took && m.requestPause()
	return s.refreshing
}

// refreshDonor chooses the in-sync replica from which to fetch a checkpoint. A passive backup
// cannot be one, because it has no current state.
func (m *State) refreshDonor(avoid string) (donor election.Replica, ok bool) {
	best := 0
	for _, other := range m.view.InSync {
		r, hasAddress := m.view.Locate(other)
		isPassiveBackup := r.Passive && other != m.knownPrimary
		if !hasAddress || other == m.Self || isPassiveBackup {
			continue
		}

		// The replica named avoid ranks last. Among the others a backup is better than the primary,
		// where a snapshot blocks calls.
		rank := 1
		if r.Name != avoid {
			rank += 2
		}
		if other != m.knownPrimary {
			rank++
		}
		if rank > best {
			donor = r
			best = rank
		}
	}
	return donor, best > 0
}

// ReportRefreshBlocked records the method whose open streams keep a peer from sending this passive
// backup a checkpoint. It fails once the log is half full; the caller's retry aborts the streams.
func (m *State) ReportRefreshBlocked(req *pb.FetchCheckpointRequest, method string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.standby.blockedBy = method
	if bk := m.backup(); req.GetWaitForStreams() && bk != nil && m.standby.isUrgent(bk.state) {
		return errRefreshUrgent
	}
	return nil
}

// AdoptCheckpoint is called when a passive backup has fetched the checkpoint state, which ends at
// entry at and was captured in epoch in. It replaces the backup's previous checkpoint and its log
// up to that entry. It takes ownership of state only on success.
func (m *State) AdoptCheckpoint(ctx context.Context, state Staged, at orderstate.OrderNum, in orderstate.Epoch) error {
	s := m.standby
	m.mu.Lock()
	defer m.mu.Unlock()

	// Wait until entry at is stable, or the role or the epoch changes. A new primary can drop
	// unstable entries, and this backup could not remove their effects from a checkpoint.
	err := m.awaitProgress(ctx, func() bool {
		bk := m.backup()
		if bk == nil || bk.state.Epoch() > in {
			return true
		}
		return bk.state.Epoch() == in && bk.state.Stable() >= at
	})
	if err != nil {
		return err
	}

	// During the transfer this replica may have been elected, or begun to execute entries that the
	// checkpoint would remove from the log. A new epoch may also have superseded its last entries.
	if bk := m.backup(); bk == nil || s.executing || !bk.state.AdoptCheckpoint(at, in) {
		return errOutdated
	}

	// Free the previous checkpoint, s.state. If Restore is reading it, keep it in s.superseded for
	// EndRestore to free. If s.superseded is already set, Restore is reading that older one.
	if s.restoring && s.superseded == nil {
		s.superseded = s.state
	} else if s.state != nil {
		_ = s.state.Close()
	}

	// s.state is nil if the service has restored the previous checkpoint. That state is now
	// obsolete, so Replay must end the handlers that are still blocked in it.
	s.obsolete = s.obsolete || s.state == nil

	s.at = at
	s.state = state
	s.since = m.Clock()
	s.blockedBy = ""
	s.behind -= s.before // the estimated replay time, less the part that the checkpoint covers
	m.dropPrefix()
	m.notify(changes{runnable: true})
	return nil
}

// BeginRestore returns the checkpoint that a passive backup should now restore into the service, or
// nil, and the group's secret. A warm backup restores each checkpoint that it fetches, and a cold
// one only when it needs the state. Only the goroutine that calls Replay may call it.
func (m *State) BeginRestore() (state Staged, secret []byte) {
	m.mu.Lock()
	defer m.mu.Unlock()

	// Entries that Replay has already taken belong to the current state, and must run on it first.
	s := m.standby
	hasInterruptedBatch := len(m.taken) > 0
	if !s.needsRestore() || hasInterruptedBatch {
		return nil, nil
	}

	// The state is needed if the replica was chosen for a handover (awake), has been elected (bk is
	// nil), or is repairing a mismatch (resync). s.restoring is still set if the last Restore
	// failed, and even a cold backup then retries.
	bk := m.backup()
	needsState := s.awake || bk == nil || bk.resync.paused()
	if m.Standby == Cold && !s.restoring && !needsState {
		return nil, nil
	}

	s.closeSuperseded() // an older checkpoint that a failed Restore was reading
	s.restoring = true
	return s.state, m.secret
}

// EndRestore records that the service has restored the checkpoint.
func (m *State) EndRestore(took time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()

	// If a newer checkpoint was adopted during Restore, s.state is that one, and is still needed.
	s := m.standby
	if s.superseded == nil {
		_ = s.state.Close()
		s.state = nil
	}
	s.closeSuperseded()
	s.restoring = false
	s.restoredAt = m.Clock()

	// An elected replica has kept calls waiting for this time; see CatchUp.
	if m.backup() == nil {
		s.restoreTime += took
	}
	m.notify(changes{state: true, runnable: true})
}

func (s *standby) closeSuperseded() {
	if s.superseded != nil {
		_ = s.superseded.Close()
		s.superseded = nil
	}
}

// HasLastCopy reports whether no other replica is known to have the state.
func (m *State) HasLastCopy() bool {
	m.mu.Lock()
	defer m.mu.Unlock()

	// A backup knows of another copy only while it is connected to the primary.
	if m.backup() != nil {
		return !m.upstream.isConnected()
	}
	return !m.role.peers().HasMembers()
}

// CloseCheckpoint frees an unrestored checkpoint, which must have no remaining readers.
func (m *State) CloseCheckpoint() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if s := m.standby; s.needsRestore() {
		_ = s.state.Close()
		s.closeSuperseded()
	}
}

var (
	errRefreshUrgent = errors.New("replica: the log of a passive backup reached half of its limit")
	errOutdated      = errors.New("replica: checkpoint is outdated: another primary was elected, or this backup " +
		"has started executing")
)
