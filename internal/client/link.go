package client

import (
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Unheard is how long a replica may take to acknowledge a frame, or the beginning of a stream;
// then it gets a new connection and a new stream, so that the replica learns that it can't be
// heard (R11). It acknowledges within 250 ms, and a stream at once.
const AckTimeout = time.Second

// enqueued tells the link that a frame was added.
func (l *Link) notifyFrame(urgent bool) {
	if l.up && !l.isPrimary() {
		l.sender.notifyFrame(urgent)
	}
}

// reflect makes the link send the frames that it hasn't sent yet, or all that are retained, then
// all of pendingRemoteOrder, then that the epoch is acknowledged (R12).
func (l *Link) reflect(all bool) {
	l.cursor.rewind(&l.session.frames, all)
	l.sender.ackEpoch = l.session.order.Epoch()
	l.sender.streams = l.session.calls.used // whoever leads has to know which have ended
	l.sender.flush()
}

// Wake has a value when there is something to send: call Take then.
func (l *Link) Wake() <-chan struct{} { return l.sender.wake }

// MayLinger says whether what is to be sent may wait for more.
func (l *Link) MayLinger() bool {
	l.client.mu.Lock()
	defer l.client.mu.Unlock()
	return !l.sender.urgent && l.sender.queued < maxBatch
}

// Take is FIG. 8's second loop for this stream: the messages to send next, none if there is nothing
// to say. Call it until then, and Sent each time when they have gone.
func (l *Link) Take() []*pb.AttachRequest {
	l.client.mu.Lock()
	defer l.client.mu.Unlock()
	s, out := l.session, &l.sender
	if s == nil || !l.up {
		return nil
	}
	var toPrimary *orderstate.Source
	if l.isPrimary() {
		toPrimary = s.order
	}
	msgs, all := l.cursor.take(&s.frames, toPrimary)
	if all {
		out.queued, out.urgent = 0, false
	}
	ackEpoch := orderstate.Epoch(0)
	if l.cursor.isFlushed() {
		ackEpoch, out.ackEpoch = out.ackEpoch, 0
	}
	orderReq, completed, ping, tick, streams := out.orderRequest, out.completed, out.ping, out.tick, out.streams
	cancelled, witness := out.cancelled, out.witness
	out.witness = 0
	out.orderRequest, out.completed, out.ping, out.tick, out.streams, out.cancelled = nil, nil, false, false, false, nil
	if len(msgs) == 0 && ackEpoch == 0 && orderReq == nil && completed == nil && !ping && !tick && !streams &&
		len(cancelled) == 0 && witness == 0 {
		return nil
	}
	if len(msgs) == 0 {
		msgs = append(msgs, new(pb.AttachRequest))
	}
	multiplexed := msgs[0].CallEpoch != 0
	if !multiplexed { // else the primary has made them, and held_up_to says all
		msgs = l.cursor.takeRuns(s.order, msgs)
	}
	last := msgs[len(msgs)-1]
	if ackEpoch != 0 {
		last.KnownEpoch = uint64(s.knownEpoch)
	}
	last.AcknowledgedEpoch, last.OrderRequest, last.Completed, last.Ping = uint64(ackEpoch), orderReq, completed, ping
	last.Cancelled, last.Witness = cancelled, witness
	// whoever leads from now on needs one
	if tick || ackEpoch != 0 || multiplexed && l.client.elapsed()-out.lastTick >= tickInterval {
		out.lastTick = l.client.elapsed()
		last.Tick = l.client.ticks.next(out.lastTick)
	}
	if streams {
		last.OpenStreams = s.openStreams()
	}
	return msgs
}

// Sent says that what was taken has gone. The acknowledgement of its frames is waited for: a
// network that drops what is sent says nothing, and ends nothing.
func (l *Link) MarkSent() {
	l.client.mu.Lock()
	defer l.client.mu.Unlock()
	l.startAckTimer()
}

// Moved says that another part of a large frame has gone, so that the frame, or one before it, may
// take longer to be acknowledged.
func (l *Link) ExtendAckTimeout() {
	l.client.mu.Lock()
	defer l.client.mu.Unlock()
	if l.cursor.awaitingAck {
		l.cursor.ackTimer.Reset(AckTimeout)
	}
}

func (l *Link) startAckTimer() {
	c := &l.cursor
	switch {
	case c.awaitingAck || c.sent <= c.acked || l.restart == nil:
		return
	case c.ackTimer == nil:
		c.ackTimer = time.AfterFunc(AckTimeout, l.handleAckTimeout)
	default:
		c.ackTimer.Reset(AckTimeout)
	}
	c.awaitingAck = true
}

// acknowledged notes that the replica holds the frames up to one.
func (l *Link) handleAck(upTo uint64) {
	if upTo <= l.cursor.acked {
		return
	}
	l.cursor.acked = upTo
	l.cursor.stopAckTimer()
	l.startAckTimer()
}

// Leaves says whether the sender is to end the stream in order.
func (l *Link) IsClosing() bool {
	l.client.mu.Lock()
	defer l.client.mu.Unlock()
	return l.closed != nil
}

// Goodbye tells the primary that the session is over, so that no takeover waits for it: an orderly
// close of the stream, which the primary answers with its own. The channel is closed when it has;
// it is nil if there is nobody to tell, or calls are in flight: that session isn't over, and its
// end is left to the primary's time-out.
func (cl *Client) CloseSession() <-chan struct{} {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	l := cl.primaryLink()
	if l == nil || l.session != cl.session || cl.session.pruneDone() != nil {
		return nil
	}
	l.closed = make(chan struct{})
	l.sender.flush()
	return l.closed
}

// Renew asks for a new connection to the replica: the present one says nothing.
func (l *Link) Reconnect() {
	l.client.mu.Lock()
	defer l.client.mu.Unlock()
	l.reconnectLocked()
}

// unacknowledged also begins the stream anew on the present connection, which may be dead in one
// direction only.
func (l *Link) handleAckTimeout() {
	l.client.mu.Lock()
	defer l.client.mu.Unlock()
	if !l.cursor.awaitingAck { // it came meanwhile
		return
	}
	l.reconnectLocked()
	if l.restart != nil {
		l.restart()
	}
}

func (l *Link) reconnectLocked() {
	l.client.log.Info("nothing is heard on a connection", "replica", l.Name, "addr", l.Addr)
	l.generation++
	l.client.refreshAddresses()
}

// lookAgain lets who drives the links drop replicas that are gone from the list, now that a stream
// has ended, or make a connection anew.
func (cl *Client) refreshAddresses() {
	select {
	case cl.addrsChanged <- struct{}{}:
	default:
	}
}
