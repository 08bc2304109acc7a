package node

import (
	"errors"
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
)

// creationEvent describes the creation of g in place of the group old, which may be 0.
func creationEvent(g election.Group, old uint64) *pb.Event {
	e := &pb.Event{Kind: member.EventCreation}
	if g.Recovered {
		e.Reason = "recovered from saved state"
	} else if old != 0 {
		e.Reason = fmt.Sprintf("replaced group %x and discarded its state", old)
	}
	return e
}

// isHandover reports whether the former primary has named this replica as its successor. Only a
// handover records the epoch's first order number in the store.
func (e electionResult) isHandover() bool { return e.View.FirstOrderNum != 0 }

// event returns the entry for the group's timeline that describes an election: a reattachment, a
// restart, a failover or a handover. e.View is the group's record after the election, and e.Former
// the primary before it. e.reason says why that primary was suspected; see describeLoss.
// succeedsSlowPrimary is set if this replica saw the former primary as slow when that handed over.
func (e electionResult) event(succeedsSlowPrimary bool) *pb.Event {
	// A primary succeeds itself only after understudyctl reattach, to hold back the pending work.
	if e.Former == e.View.Primary {
		return &pb.Event{Kind: member.EventReattach, Reason: "the group's pending work is held back"}
	}
	if !e.isHandover() && e.reason == reasonRestart {
		return &pb.Event{Kind: member.EventRestart, Reason: e.reason}
	}
	if !e.isHandover() {
		return &pb.Event{Kind: member.EventFailover, From: e.Former.Name, Reason: e.reason}
	}

	reason := "the primary stepped down"
	switch {
	case succeedsSlowPrimary:
		reason = "the primary was slow"
	case !e.View.IsInSync(e.Former): // a primary that hands over because it stops also leaves that set
		reason = "the primary was shut down"
	}
	return &pb.Event{Kind: member.EventHandover, From: e.Former.Name, Reason: reason}
}

// minReportedWait is the shortest wait for clients that the history reports. A healthy client
// answers a takeover at about the same time as the peers.
const minReportedWait = 20 * time.Millisecond

// describeSessionWait returns what to append to the reason for a failover whose takeover is t.
func describeSessionWait(t *member.Takeover) string {
	waited := t.SessionWait.Round(time.Millisecond)
	switch {
	case waited < minReportedWait:
		return ""
	case t.SessionsTimedOut == 0:
		return fmt.Sprintf("; the takeover waited %v for a slow client", waited)
	case t.SessionsTimedOut == 1:
		return fmt.Sprintf("; the takeover waited %v for 1 silent client", waited)
	}
	return fmt.Sprintf("; the takeover waited %v for %d silent clients", waited, t.SessionsTimedOut)
}

// reasonRestart is the reason for the election of a replica that has found no primary since it
// loaded its journal.
const reasonRestart = "the group restarted from its journals"

// describeLoss returns the reason for a failover, given the error that ended replication. A replica
// is recovering if it has loaded its journal and has not yet caught up with a primary. It then
// reports a restart, whatever the error is.
func (in *incarnation) describeLoss(cause error) string {
	switch {
	case in.m.IsRecovering():
		return reasonRestart
	case errors.Is(cause, errHeartbeatTimeout):
		return "the primary's heartbeat timed out"
	case errors.Is(cause, errPrimaryStranded):
		return "the primary lost etcd, and a backup or its clients"
	}
	return "the connection to the primary failed"
}
