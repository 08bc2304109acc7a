package member

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc/codes"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// errJournalFailed refuses a write or a new session at a primary that can store neither.
var errJournalFailed = &RejectedError{pb.RejectReason_REJECT_REASON_UNDER_REPLICATED, codes.Unavailable,
	"understudy: the primary's journal has failed, and no other replica can serve"}

// SetJournalFailed records that the journal has failed. The replica keeps its state, but orders no
// more requests and does not campaign. Clients retry their writes, because they expect a failover,
// unless refuse is set.
func (m *State) SetJournalFailed(refuse bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.diskHangs = false
	m.setJournalFailed(true, refuse)
}

// SetDiskHung is like SetJournalFailed with refuse set, but only until the stalled write completes.
// It reports whether the write is still stalled, and does nothing otherwise.
func (m *State) SetDiskHung() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if !m.isDiskStalled() {
		return false
	}
	if !m.diskHangs {
		m.diskHangs = true
		m.setJournalFailed(true, true)
	}
	return true
}

func (m *State) setJournalFailed(failed, refuse bool) {
	m.journalFailed = failed
	m.refusesWrites = refuse
	m.upstream.scheduleAck()
	m.notify(changes{state: true})
}

// HasJournalFailed reports whether the journal has failed, or its disk hangs.
func (m *State) HasJournalFailed() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.journalFailed
}

// LeavePrimary closes the replication stream, if there is one.
func (m *State) LeavePrimary(cause error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.upstream != nil {
		m.upstream.cancel(cause)
	}
}

var errNotLastCopy = errors.New("this replica is not a serving primary")

// ExecuteLastCopy executes the whole log of a replica that refuses writes because of its journal,
// even if it is passive. It fails for any other replica, and if the state is quarantined.
//
// Such a replica may have the group's only copy of the state, and only in memory. Executing the log
// lets an operator save all of it in a snapshot.
func (m *State) ExecuteLastCopy(ctx context.Context) error {
	m.mu.Lock()
	defer m.mu.Unlock()

	// A replica without a log (h is nil) has nothing to save. During a takeover, the end of the log
	// is not determined yet.
	h := m.role.history()
	if !m.refusesWrites || h == nil || m.takeover() != nil {
		return errNotLastCopy
	}

	// Make a backup execute now. It normally waits until a primary has announced where the epoch
	// starts, but there may never be another primary.
	if bk := m.backup(); bk != nil && !m.Quarantined() {
		bk.replayEarly()
	}

	// The replay itself can find a mismatch, and the state must then not be saved as correct.
	err := m.awaitProgress(ctx, func() bool {
		if m.Quarantined() {
			return true
		}
		return !m.standby.needsRestore() && m.Executor.Executed() >= h.Last()
	})
	if m.Quarantined() {
		return fmt.Errorf("%w: %s", ErrQuarantined, m.Quarantine.Reason())
	}
	return err
}

var errAbortedStreams = errors.New("replica: the disk responds again, but a snapshot has aborted streams")

// AbortStreamsOfLastCopy aborts the streams of a replica that refuses writes because of its
// journal, and fails for any other. No primary orders these aborts, so the state no longer matches
// the log, and the incarnation ends if its disk responds again.
func (m *State) AbortStreamsOfLastCopy() error {
	m.mu.Lock()
	if !m.refusesWrites {
		m.mu.Unlock()
		return errNotLastCopy
	}
	m.abortedStreams = true
	m.mu.Unlock()
	m.Executor.DrainStreams()
	return nil
}

// checkJournal returns the error for a new request if the journal has failed.
func (r *Request) checkJournal(pr *Primary) error {
	switch {
	case !pr.m.journalFailed:
		return nil
	case pr.hasEnded():
		return ErrNotPrimary
	case !pr.m.refusesWrites || r.MidStream || pr.Backups.tracker.HasUnknownLog(): // as in floorError
		return ErrNotPrimary
	}
	return errJournalFailed.GRPCStatus().Err()
}
