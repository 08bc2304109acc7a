package node

import (
	"io"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/wal"
)

// restartLogInterval is how often a replica logs the progress of a restart.
const restartLogInterval = 5 * time.Second

// RestartPhase converts to replica.RestartPhase, which documents the values.
type RestartPhase string

// The phases of a restart.
const (
	RestartReading   RestartPhase = "reading"
	RestartRestoring RestartPhase = "restoring"
	RestartWaiting   RestartPhase = "waiting"
	RestartReplaying RestartPhase = "replaying"
	RestartRefused   RestartPhase = "refused"
)

// RestartStatus has the fields of replica.RestartStatus, which documents them.
type RestartStatus struct {
	Phase                          RestartPhase
	Elapsed                        time.Duration
	CheckpointBytes, RestoredBytes int64
	Entries, Replayed              uint64
}

// restart tracks an incarnation that obtains its state from a journal, from the first read until
// it has executed the log. It is safe for concurrent use.
type restart struct {
	began    time.Duration
	extent   atomic.Pointer[journalExtent] // nil until the journal has been scanned
	restored atomic.Int64                  // the bytes that Restore has read
	loaded   atomic.Bool                   // the state is installed, and the log can be executed
	refused  atomic.Bool                   // this release cannot use the journal
}

// journalExtent describes the contents of a journal.
type journalExtent struct {
	checkpointBytes int64
	after, last     orderstate.OrderNum // the checkpoint's last entry, and the log's
}

// beginRestart starts to report the progress of a restart. It must precede installJournal.
func (in *incarnation) beginRestart() {
	r := &restart{began: in.n.clock()}
	in.restart.Store(r)
	in.spawn(func() { in.logRestart(r) })
}

// abandonRestart ends the reports, because the replica will not use the journal's state.
func (in *incarnation) abandonRestart() { in.restart.Store(nil) }

// refuseRestart reports that the restart has failed, until abandonRestart is called.
func (in *incarnation) refuseRestart() {
	if r := in.restart.Load(); r != nil {
		r.refused.Store(true)
	}
}

// setExtent records the contents of log, which must have a checkpoint.
func (r *restart) setExtent(log *wal.Log) {
	after := orderstate.OrderNum(log.Base.Header.GetExecuted())
	r.extent.Store(&journalExtent{checkpointBytes: log.Base.Size(), after: after, last: log.Last})
}

// Write implements io.Writer. It counts the bytes that Restore reads.
func (r *restart) Write(b []byte) (int, error) {
	r.restored.Add(int64(len(b)))
	return len(b), nil
}

// countRestored returns a reader of state that advances the restart in progress, if there is one.
func (in *incarnation) countRestored(state io.Reader) io.Reader {
	r := in.restart.Load()
	if r == nil {
		return state
	}
	r.restored.Store(0) // an earlier attempt may have failed
	return io.TeeReader(state, r)
}

// restartStatus returns the progress of a restart from the journal, or nil if none is in progress.
// A restart reads the journal, restores its checkpoint, waits for its group, and replays the log.
func (in *incarnation) restartStatus() *RestartStatus {
	r := in.restart.Load()
	if r == nil || in.ctx.Err() != nil {
		return nil
	}

	s := &RestartStatus{Phase: RestartReading, Elapsed: in.n.clock() - r.began, RestoredBytes: r.restored.Load()}
	if r.refused.Load() { // this release cannot use the journal
		s.Phase = RestartRefused
		return s
	}

	// The restart sets extent once it has scanned the journal, and loaded once it has installed the
	// checkpoint. Read them in the opposite order, so that loaded implies an extent.
	loaded := r.loaded.Load()
	e := r.extent.Load()
	if e == nil {
		return s
	}

	// The journal's log has the entries in (e.after, e.last]. executed is below that range before
	// the restore, and may pass its end later.
	executed := in.machine.Executed()
	s.CheckpointBytes = e.checkpointBytes
	s.Entries = uint64(e.last - e.after)
	s.Replayed = uint64(min(max(executed, e.after), e.last) - e.after)

	switch {
	case s.Replayed == 0 && in.machine.InSnapshotOrRestore():
		// Nothing has been replayed, so the service is in Restore and not in Snapshot.
		s.Phase = RestartRestoring
	case !loaded:
		// The journal is still being read.
	case executed >= e.last, in.n.notReadyReason() == "": // a passive backup is ready without a replay
		return nil
	case s.Replayed > 0 || in.machine.HasOpenTurns():
		s.Phase = RestartReplaying
	default:
		// The replay cannot begin before an election or a join.
		s.Phase = RestartWaiting
	}
	return s
}

// logRestart periodically logs the progress of r, a restart from the journal, and clears in.restart
// when that is complete. A quick restart logs nothing. Neither does the wait for other replicas,
// which can take hours and has its own messages.
func (in *incarnation) logRestart(r *restart) {
	logged := false
	next := restartLogInterval
	for in.awaitNextPeriod(member.PollInterval) == nil && in.restart.Load() == r {
		s := in.restartStatus()
		if s == nil {
			// The restart is complete, unless it was interrupted or another one has replaced it.
			if in.ctx.Err() != nil || !in.restart.CompareAndSwap(r, nil) {
				return
			}
			if logged {
				in.log.Info("restarted from journal", "duration", in.n.clock()-r.began)
			}
			return
		}

		isWorking := s.Phase != RestartWaiting && s.Phase != RestartRefused
		if isWorking && s.Elapsed >= next {
			in.log.Info("restarting from journal", "phase", string(s.Phase), "elapsed", s.Elapsed,
				"restored_bytes", s.RestoredBytes, "checkpoint_bytes", s.CheckpointBytes,
				"replayed", s.Replayed, "entries", s.Entries)
			logged = true
			next = s.Elapsed + restartLogInterval
		}
	}
}
