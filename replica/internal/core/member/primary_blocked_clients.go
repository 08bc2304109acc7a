package member

import (
	"errors"
	"fmt"
	"maps"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A primary hands over if more clients are blocked than still reach it. It keeps its role in these
// cases, although calls are blocked:
//
//   - A client reaches no replica. No replica can tell it from a client that has stopped.
//   - A minority of the clients cannot reach the primary. One bad client must not move the primary,
//     and backups do not forward its calls.
//   - Less than 30 s have passed since a handover for blocked clients, or less than 2 s since the
//     primary resumed from a long pause; see BetterReached.
//   - For up to 10 s, the primary seems overloaded. Its clients may only be queueing.
//   - The primary's network drops only large packets, and most clients send small ones. Their pings
//     succeed.
//   - Below Stable, the primary has lost so many backups that it cannot serve, but its clients
//     reach it. A takeover could lose writes that it has acknowledged.
//   - Below Stable, the primary has lost etcd and its clients, but no backup. It cannot hand over,
//     and a takeover could lose the writes of a client that still reaches it.

// blockedClients is a primary's state for the clients that cannot reach it; see
// membership.Tracker.BlockedClients.
type blockedClients struct {
	reported    chan struct{} // capacity 1; signalled when a backup reports any
	holdUntil   time.Duration // run time before which they cause no handover
	outnumbered bool          // at the last poll they were more than the clients that reach the primary
	refusal     error         // why they have not caused a handover, or nil
}

var errRecentHandover = errors.New("replica: handover: the previous one, for the same reason, was too recent")

// recordUnreachable records a client's report that the primary with the given incarnation does not
// answer it. 0 is no report.
func (cs *SessionStream) recordUnreachable(primary uint64) {
	if primary != 0 && cs.mayWitness() {
		cs.unreachablePrimary = primary
		cs.m.clients.blocked[cs] = cs.m.Clock()
	}
}

// isBlocked reports whether the client's report about a primary is current. A client with a session
// repeats it. One without a session reports it once, and opens a new stream to withdraw it.
func (cs *SessionStream) isBlocked(primary uint64) bool {
	at, ok := cs.m.clients.blocked[cs]
	if !ok || cs.unreachablePrimary != primary {
		return false
	}
	return !cs.bound || cs.m.Clock()-at <= cs.m.Timeouts().ClientAck()
}

// countBlocked returns the number of this replica's clients that cannot reach a primary.
func (cl *clients) countBlocked(primary uint64) (n int) {
	for cs := range cl.blocked {
		if cs.isBlocked(primary) {
			n++
		} else if cs.bound {
			delete(cl.blocked, cs)
		}
	}
	return n
}

// holdIfHandedOver delays the next handover for blocked clients if they have caused the one that
// began this epoch. Clients that no primary can serve would otherwise keep the role moving.
func (pr *Primary) holdIfHandedOver(e Election) {
	if m := pr.m; e.View.FirstOrderNum != 0 && m.clients.countBlocked(e.Former.Incarnation) > 0 {
		pr.blocked.holdUntil = m.runTime() + m.Timeouts().Session()
	}
}

// ClientsBlocked returns a channel that is signalled while backups report blocked clients.
func (pr *Primary) ClientsBlocked() <-chan struct{} { return pr.blocked.reported }

// A RollCall finds out which clients reach a primary. Its fields are guarded by the member's mu.
type RollCall struct {
	m     *State
	began time.Duration
	// lastSession is the highest number that a session could have then. A session's number is the
	// order number of the entry that has opened it.
	lastSession orderstate.Session

	// asked has the streams that were open then.
	asked map[orderstate.Session]*SessionStream
	// heard has the clients that have sent anything since then. The value is true after a ping.
	heard map[orderstate.Session]bool
}

// StartRollCall asks every client to ping this primary, because an idle one sends nothing that
// shows whether it can. It returns the argument for BetterReached.
func (pr *Primary) StartRollCall() *RollCall {
	m := pr.m
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, cs := range m.clients.bySession {
		if cs.mayWitness() {
			cs.requestPing()
		}
	}
	return &RollCall{
		m: m, began: m.Clock(), lastSession: orderstate.Session(pr.state.Last()),
		asked: maps.Clone(m.clients.bySession), heard: map[orderstate.Session]bool{},
	}
}

func (cs *SessionStream) requestPing() {
	cs.out.enqueue().Probe = &pb.Probe{Primary: cs.m.Self.Name, Incarnation: cs.m.Self.Incarnation}
}

// Poll reports whether the first message or first ping of a session that is older than the roll
// call has arrived since the last poll. The clients that a network lets through all answer within a
// round trip. If more keep arriving, they are queueing for an overloaded primary, and those that
// report it as unreachable may be next.
func (r *RollCall) Poll() (hasProgress bool) {
	m := r.m
	m.mu.Lock()
	defer m.mu.Unlock()

	for session, cs := range m.clients.bySession {
		isActive := max(cs.activeAt, cs.lastFrameAt, cs.pingedAt) >= r.began
		if !isActive || !cs.mayWitness() || cs.isBlocked(m.Self.Incarnation) {
			continue
		}

		// Each client counts at most twice, so that an active minority cannot prolong the roll
		// call.
		hasPinged := cs.pingedAt >= r.began
		hadPinged, wasHeard := r.heard[session]
		if hadPinged || (wasHeard && !hasPinged) {
			continue
		}
		r.heard[session] = hasPinged

		// A new client has not been queueing. A host that keeps starting short jobs would otherwise
		// postpone the handover for all others.
		isNew := session > r.lastSession

		// Nor has a client that has only replaced its stream, because it would have waited for an
		// overloaded primary. If the network drops large packets, all clients keep doing that.
		asked := r.asked[session]
		hasOnlyReconnected := asked != nil && asked != cs && !hasPinged
		if !isNew && !hasOnlyReconnected {
			hasProgress = true
		}

		if !hasPinged { // its stream may have opened after the roll call began
			cs.requestPing()
		}
	}
	return hasProgress
}

// BetterReached decides whether the primary should hand over because clients cannot reach it. It
// returns the backups that report more blocked clients than the primary has clients that reach it,
// best first, or the reason not to hand over. Both are nil if no client is known to be blocked.
//
// rollCall has asked all clients to ping the primary. stock is the number of stock clients that
// have recently called it.
func (pr *Primary) BetterReached(rollCall *RollCall, stock int) (names []string, err error) {
	m := pr.m
	tracker := pr.Backups.tracker
	m.mu.Lock()
	defer m.mu.Unlock()

	// Count the clients that have pinged since then, unless they report that no answers arrive.
	// mayWitness excludes the sessions of entry replicas, which say nothing about the clients'
	// network.
	now := m.runTime()
	reaching := stock
	for _, cs := range m.clients.bySession {
		if cs.mayWitness() && cs.pingedAt >= rollCall.began && !cs.isBlocked(m.Self.Incarnation) {
			reaching++
		}
	}

	names = tracker.BetterReached(reaching, now)
	switch {
	case pr.isOver() || tracker.BlockedClients(now) == 0:
		names = nil
	case m.run.resumed != 0 && now < m.run.resumed+2*m.Timeouts().ClientAck():
		// This process has just resumed from a long pause. The reports may be about that pause
		// rather than the network, so give the clients time to reconnect.
		names = nil
	case len(names) == 0:
		// A minority of clients with a bad network must not move the primary.
		err = fmt.Errorf("replica: handover: at least as many clients reach the primary (%d)", reaching)
	case now < pr.blocked.holdUntil:
		// This primary has itself just received a handover because of blocked clients. Clients that
		// no primary can serve would otherwise cause endless handovers.
		names = nil
		err = errRecentHandover
	}
	pr.blocked.outnumbered = len(names) > 0
	return names, err
}

// RecordRefusal records, for the status, why blocked clients have caused no handover.
func (pr *Primary) RecordRefusal(err error) {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	pr.blocked.refusal = err
}

// shouldYield reports whether the backups should elect another primary if this one lacks the store,
// and therefore neither hands over nor steps down.
func (pr *Primary) shouldYield() bool {
	blocksClients := pr.blocked.outnumbered && pr.Backups.tracker.BlockedClients(pr.m.runTime()) > 0
	return pr.mayYield() && (blocksClients || pr.isStalled)
}

// mayYield reports whether the backups may replace this primary while it serves. Below Stable, that
// could lose the writes that it has acknowledged meanwhile.
func (pr *Primary) mayYield() bool { return pr.m.level() == understudy.Stable }

// describeBlocked returns Status.Unreachable.
func (pr *Primary) describeBlocked() string {
	n := pr.Backups.tracker.BlockedClients(pr.m.runTime())
	if n == 0 {
		return ""
	}
	text := fmt.Sprintf("%d of the clients cannot reach the primary", n)
	if err := pr.blocked.refusal; err != nil {
		text += "; " + err.Error()
	}
	return text
}
