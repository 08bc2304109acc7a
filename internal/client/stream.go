package client

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/storeguard"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// This file has a stream from its beginning to its end, and what a replica says on it. Everything
// is bounded before it is kept.

const (
	maxReplicas = 1 << 10 // in a required set
	maxStarts   = 1 << 10 // epochs in an EpochStart
	maxID       = 256     // bytes of a replica's id
	maxKeys     = 1 << 8  // of metadata
)

// Begin begins a stream, with its first message. restart ends it.
func (l *Link) Begin(restart context.CancelFunc) *pb.Hello {
	cl := l.client
	cl.mu.Lock()
	defer cl.mu.Unlock()
	s := cl.session
	l.session, l.restart = s, restart
	hello := &pb.Hello{Protocol: cl.protocol, Nonce: s.nonce[:], Session: s.number, Group: cl.group.id,
		StoreVersion: cl.group.version, KnownEpoch: uint64(s.knownEpoch), SourceEpoch: cl.callerEpoch}
	l.probe.reported = cl.unreachablePrimary()
	hello.UnreachablePrimary = l.probe.reported
	if old := cl.oneWay.expired; old != nil {
		hello.ExpiredNonce = old.nonce[:]
	}
	return hello
}

// StreamEnd is how a stream has ended. That it ended in order, and that the session is unknown,
// must be the replica's own word: a bare status could come from anything on the way.
type StreamEnd struct {
	Err            error
	Graceful       bool // the replica has ended it, which lives
	Rejected       bool // the replica doesn't let this client in
	SessionUnknown bool // the replica doesn't know the session of the Hello

	UnderReplicated bool // the primary has too few replicas to open a session
}

// End is called when a stream has ended.
func (l *Link) End(e StreamEnd) {
	cl := l.client
	cl.mu.Lock()
	defer cl.mu.Unlock()
	s := l.session
	if l.up {
		if e.Graceful {
			cl.recordGracefulClose(l.peer.member)
		}
		cl.refreshAddresses()
	}
	l.cursor.stopAckTimer()
	if s != nil {
		l.withdrawCalls(s, e.Graceful)
	}
	l.restart, l.session, l.up, l.streamErr, l.rejected = nil, nil, false, e.Err, e.Rejected
	l.probe.stamp, l.sender.witness = 0, 0
	cl.confirmProbes(l)
	if e.UnderReplicated && s != nil {
		close(s.openRejected)
		s.openRejected = make(chan struct{})
	}
	if l.closed != nil {
		close(l.closed)
		l.closed = nil
		l.stop()
	}
	if e.SessionUnknown {
		l.handleUnknownSession(s)
	}
	if cl.checkRejected() != nil {
		cl.broadcast()
	}
	if bad := new(malformedError); errors.As(e.Err, &bad) {
		cl.Counts.Malformed.Add(1)
		cl.log.Error("a stream was cut", "replica", l.Name, "addr", l.Addr, "err", e.Err)
	}
}

// parts notes that a replica has ended its stream in order: what breaks off with it has broken off
// for that reason.
func (cl *Client) recordGracefulClose(m election.Member) {
	const maxEntries = 1 << 10
	if len(cl.closedGracefully) >= maxEntries {
		clear(cl.closedGracefully)
	}
	cl.closedGracefully[m] = true
}

// disowned ends the session when the primary says on its stream that it doesn't know it (R11), or
// when no replica is left that does.
func (l *Link) handleUnknownSession(s *session) {
	if l.client.session != s {
		return
	}
	l.sessionUnknown = true
	known := func(l *Link) bool { return !l.sessionUnknown }
	if l.Name == l.client.primary.Name || !slices.ContainsFunc(l.client.links, known) {
		s.end(errUnknownSession)
	}
}

// Receive takes one message. An error ends the stream.
func (l *Link) Receive(msg *pb.AttachResponse) error {
	if w := msg.Welcome; w != nil && !wire.Supports(l.client.protocol, w.Protocol) { // the rest may mean something else
		return errProtocol(l.client.protocol, w.Protocol)
	}
	n, err := parseEpochUpdate(msg.NewEpoch, msg.EpochStart, msg.RequiredSet)
	if err != nil {
		return err
	}
	runs, err := wire.RunsFromProto(msg.SourceOrderInfo)
	if err != nil {
		return malformed("%w", err)
	}
	l.client.mu.Lock()
	defer l.client.mu.Unlock()
	s := l.session
	if s.endErr != nil {
		return errWrongSession
	}
	l.pingedAt = 0
	l.received++
	switch {
	case msg.Welcome != nil && l.up:
		return malformed("a second Welcome")
	case msg.Welcome == nil && !l.up:
		return malformed("a message before the Welcome")
	case msg.Welcome != nil:
		if err := l.handleWelcome(s, msg.Welcome); err != nil {
			return err
		}
	}
	if err := s.applyUpdate(n); err != nil {
		return err
	}
	s.client.group.observeVersion(msg.StoreVersion)
	if msg.Probe != nil {
		l.startProbe(msg.Probe)
	}
	if msg.LeaseExpired {
		l.client.confirmProbes(l)
	}
	if n.start != nil && s.number == 0 {
		return errEpochStarted
	}
	for _, run := range runs {
		if err := s.announce(run); err != nil {
			return err
		}
	}
	if msg.StableEpoch != 0 {
		s.order.LearnStable(orderstate.Epoch(msg.StableEpoch), orderstate.OrderNum(msg.Stable))
	}
	if a := msg.Acknowledgement; a != nil {
		s.order.Acknowledge(l.peer.id, orderstate.Epoch(a.Epoch), orderstate.OrderNum(a.OrderNum))
	}
	if msg.FramesUpTo >= s.frames.next() {
		return malformed("seqNum %d is acknowledged, which was never sent", msg.FramesUpTo)
	}
	l.handleAck(msg.FramesUpTo)
	l.supportsMux = l.supportsMux || msg.SupportsMultiplexing
	s.advance()
	l.handleReplies(s, msg.Replies)
	return nil
}

// welcome takes the first message of a stream. What it says of the group's primary comes before
// this source sends anything on the stream.
func (l *Link) handleWelcome(s *session, w *pb.Welcome) error {
	cl := l.client
	member := election.Member{Name: w.Replica, Incarnation: w.Incarnation}
	n, err := parseEpochUpdate(w.Primary, w.EpochStart, w.RequiredSet)
	switch group := cl.group.id; {
	case err != nil:
		return err
	case w.Session == 0 || w.Token == 0 || w.Group == 0 || member.Validate() != nil || w.Level < 0 ||
		w.Level > pb.Level_LEVEL_STABLE || len(w.Metadata) > maxKeys:
		return malformed("a Welcome by %v to session %d of group %d at level %d", member, w.Session, w.Group, w.Level)
	case w.Group != group || w.Replica != l.Name:
		return fmt.Errorf("transport: %s's address %s is answered by %s of group %x; the store has %s of group "+
			"%x there (do several replicas advertise one address?)", l.Name, l.Addr, w.Replica, w.Group, l.Name, group)
	case s.number != 0 && w.Session != s.number:
		return errWrongSession
	}
	cl.level, cl.keys = max(cl.level, w.Level), w.Metadata // a backup may not know yet that it was raised
	l.peer = peer{member, orderstate.Replica(member.String()), w.MaxRequest, w.MaxWaiting,
		w.SupportsRelay}
	l.number = w.Session
	if s.number != 0 && s.token == 0 { // the session continues at a recovered group
		s.token = w.Token
	}
	if n.epoch == s.order.Epoch() && n.primary != member && n.primary != cl.primary {
		n.epoch = 0 // a backup's word of who leads, which it may be about to learn anew
	}
	if err := s.applyUpdate(n); err != nil {
		return err
	}
	// R11: the session is open when the primary of the acknowledged epoch says so, once its gate is
	// open.
	if e := s.order.Epoch(); s.number == 0 && n.primary == member && n.epoch == e && n.start != nil &&
		orderstate.Epoch(n.start.Epoch) == e {
		s.adopt(w.Session, w.Token)
		// The opening is stable, and so is the expiry before it: the record is final.
		if old := cl.oneWay.expired; old != nil && old.number == w.GetExpired().GetSession() {
			old.outcome = w.Expired
		}
		cl.oneWay.expired = nil
	}
	l.up, l.streamErr, l.rejected, l.sessionUnknown, l.supportsMux = true, nil, false, false, false
	l.cursor.acked, l.cursor.sent = 0, 0
	out := &l.sender
	out.orderRequest, out.queued, out.ping, out.completed = nil, 0, false, s.report.last
	l.reflect(true)
	s.updateBufferLimit()
	cl.broadcast()
	return nil
}

// retains finds out how many bytes the session may retain: no more than any of its replicas takes.
func (s *session) updateBufferLimit() {
	s.frames.maxBytes = maxRetained
	for _, l := range s.client.links {
		if l.up && l.session == s && l.peer.maxWaiting > 0 {
			s.frames.maxBytes = int(max(minRetained, min(l.peer.maxWaiting, uint64(s.frames.maxBytes))))
		}
	}
}

// adopt takes the session's number and token. A stream that was welcomed to another one, whose
// opening was lost, begins anew.
func (s *session) adopt(number, token uint64) {
	cl := s.client
	s.number, s.token, cl.group.hadSession = number, token, true
	s.frames.rate.reset(cl.elapsed())
	close(s.begun)
	for _, l := range cl.links {
		if l.up && l.session == s && l.number != number {
			l.restart()
		}
	}
	cl.log.Info("a session is open", "session", number, "group", fmt.Sprintf("%x", cl.group.id))
}

// news is what a Welcome, or any later message, says of the group's primary.
type epochUpdate struct {
	epoch    orderstate.Epoch // another one; 0: no
	primary  election.Member  // of that epoch
	fence    int64            // as the primary has read it since its election
	start    *pb.EpochStart
	earlier  []orderstate.Start
	set      *pb.RequiredSet
	required []orderstate.Replica
}

func parseEpochUpdate(newEpoch *pb.NewEpoch, start *pb.EpochStart, set *pb.RequiredSet) (n epochUpdate, err error) {
	if newEpoch != nil {
		n.epoch, n.fence = orderstate.Epoch(newEpoch.Epoch), newEpoch.InSyncRevision
		n.primary = election.Member{Name: newEpoch.Primary, Incarnation: newEpoch.Incarnation}
		if n.epoch == 0 || n.primary.Validate() != nil {
			return n, malformed("epoch %d of %q", n.epoch, newEpoch.Primary)
		}
	}
	if n.start = start; start != nil {
		if len(start.Earlier) > maxStarts || start.Epoch == 0 || start.FirstOrderNum == 0 {
			return n, malformed("epoch %d starts at %d, after %d others", start.Epoch, start.FirstOrderNum,
				len(start.Earlier))
		}
		n.earlier = wire.StartsFromProto(start.Earlier)
	}
	if n.set = set; set != nil {
		if len(set.Replicas) > maxReplicas {
			return n, malformed("a required set of %d", len(set.Replicas))
		}
		for _, r := range set.Replicas {
			if r == "" || len(r) > maxID {
				return n, malformed("a replica's id has %d bytes", len(r))
			}
			n.required = append(n.required, orderstate.Replica(r))
		}
	}
	return n, nil
}

// take learns the news, in the order in which they hold.
func (s *session) applyUpdate(n epochUpdate) error {
	cl := s.client
	if n.epoch != 0 {
		mark := storeguard.Version{Group: cl.group.id, Epoch: uint64(n.epoch), InSyncRevision: n.fence}
		if err := cl.group.guard.CheckElection(mark); err != nil {
			return err
		}
		if n.epoch == s.order.Epoch() && !cl.primary.IsZero() && n.primary != cl.primary {
			return fmt.Errorf(
				"transport: epoch %d is %v's, and %v has it, too: the store was restored from before, and has "+
					"elected again", n.epoch, cl.primary, n.primary,
			)
		}
		s.newEpoch(n.epoch, n.primary)
	}
	if n.start != nil {
		if err := s.start(n.start, n.earlier); err != nil {
			return err
		}
	}
	if n.set != nil {
		s.order.Require(orderstate.Epoch(n.set.Epoch), n.set.Number, n.required)
	}
	return nil
}
