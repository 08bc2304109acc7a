package tasks

import (
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/tables"
)

// A function that kills its process must back off like one that returns an error, or it would kill
// each successor at once. But no log entry records the start of a call, so a successor knows only
// which tasks were due. It follows four rules:
//
//  1. It waits for the rows that the end of its log has written (awaitingRows).
//  2. It starts no call until its backlogs have all tasks that were due (collecting).
//  3. It counts one failed attempt for each task that may have been running (failInterrupted).
//  4. Before it retries such a task, it gives the failed primary time to rejoin (SpareWait).

// A phase is how far a Dispatcher has got since a failover.
type phase uint8

const (
	// In dispatching, calls may start. A primary begins there after a handover.
	dispatching phase = iota
	// A primary can write only once it has executed the end of its log, which may have happened
	// after its last changes were applied. So the first Advance only asks for the changes again.
	awaitingRows
	// In collecting, Advance takes the timers that were due before the failover.
	collecting
)

// MarkFailover records that this primary has replaced one that failed before timeUs. It must
// precede Advance.
func (d *Dispatcher) MarkFailover(timeUs int64) {
	d.phase = awaitingRows
	d.failoverUs = timeUs
}

var errInterrupted = status.Error(codes.Unavailable,
	"understudy: the primary has failed, and may have been running this task")

// failInterrupted ends the phase collecting, once the backlogs have all the timers that were due
// before the failover. It fails those that the former primary may have been calling.
func (d *Dispatcher) failInterrupted() {
	if d.phase != collecting || d.Next() < d.failoverUs {
		return
	}
	d.phase = dispatching

	// The turns of the owners were lost with the former primary. With a limit of 1, for example,
	// its call may have been the first of any owner. So a small limit does not bound the number.
	outcome := &tables.TaskOutcome{Err: errInterrupted}
	for _, t := range d.tasks {
		t.interrupted = map[string]bool{}
		for range max(t.backlog.limit, defaultLimit) {
			if !t.backlog.mayStartAlone() {
				break
			}
			c := t.startCall()
			t.interrupted[c.Key] = true
			d.MarkReturned(c)
			d.FinishCall(c, outcome)
		}
	}
}

const (
	// restartTimeout is how long after a failover the failed replica may take to connect again. It
	// is the longest delay of a first retry, so a replica that never returns adds none.
	restartTimeout = 2 * time.Second
	// rejoinTimeout is how long after a failover it may take to become in-sync.
	rejoinTimeout = 30 * time.Second
)

// SpareWait returns how much longer an interrupted call waits for the failed primary to rejoin, or
// 0 if it may begin. hasSpare says that the group can lose another replica, and isJoining that a
// replica is catching up.
//
// If the task killed this replica too before then, the group would fall below its floor, and refuse
// all calls. That can still happen if a replica needs longer than the timeouts to start.
func SpareWait(sinceFailover time.Duration, hasSpare, isJoining bool) time.Duration {
	if hasSpare {
		return 0
	}

	timeout := restartTimeout
	if isJoining {
		timeout = rejoinTimeout
	}
	return max(timeout-sinceFailover, 0)
}
