package client

import (
	"context"
	"errors"
	"io"
	"math"
	"slices"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A Stream is a streaming call. What its caller sends are messages of the session, its inputs: each
// has its seqNum and its frame, and is sent again until its place is known. What comes are outputs,
// numbered: each is accepted as a reply is (S6). An attempt is one gRPC stream to the primary; when
// it breaks, the next one goes on where it was.
//
// Send, Close and Receive may be called concurrently, each by one goroutine at a time.
type Stream struct {
	client   *Client
	request  Request
	readable chan struct{} // has room for one: Receive may have something
	writable chan struct{} // has room for one: the window may
	drained  chan struct{} // has room for one: the caller has taken something that a read-only call has brought

	// Guarded by the source's lock, and call nil before it has begun:
	call    *call
	first   prepared // its first attempt
	ended   bool     // nothing may be added
	endErr  error    // how it has ended, once that is told; io.EOF: the handler has returned nil
	carrier Carrier
	sending bool        // somebody sends inputs on the carrier, and has the header
	header  wire.Header // of the input that is sent

	sendState
	recvState
}

// sendings are a streaming call's inputs, by their numbers.
type sendState struct {
	inputs   []input // those that the handler isn't known to have received
	lowest   uint64  // the number of the first of them
	ordered  uint64  // the inputs up to here are known to be in the order
	sent     uint64  // the inputs up to here were sent on the present attempt
	received uint64  // the inputs up to here have been received by the handler
	closed   bool    // the caller sends no more
	waiting  int     // of the others, as they count in the window
}

// hearings are its outputs.
type recvState struct {
	accepted   uint64   // the outputs up to here are accepted
	arrived    output   // the one that is being judged
	last       []byte   // of a read-only call that can go on at another primary: the last message; nil: it can't
	resumable  bool     // its handler has said so
	outputs    []output // accepted, and not taken by the caller
	totalBytes int      // bytes of all of them
	taken      uint64   // the caller has taken the outputs up to here
	windowUsed int      // what it has taken since it last said so; of a read-only call, what it hasn't taken
}

// input is one message of the caller's.
type input struct {
	retained *retained // nil: its place is known
	frame    *pb.Frame
	size     int // as it counts in the window; 0: it has no message
}

// output is one message of the handler's.
type output struct {
	part    pb.StreamMessageType
	message []byte
}

// streamingCalls are a session's.
type streamingCalls struct {
	open          map[uint64]*call   // by their openings' seqNums
	reads         map[*call]struct{} // read-only ones, of which only the primary knows
	used          bool               // there were any but those
	ended         int                // which replicas haven't been told
	retainedBytes int                // bytes that they may keep of what those have said
}

// A Carrier is one attempt's gRPC stream to the primary. Send is called by one goroutine at a time;
// the message mustn't be changed, and h is used again. io.EOF says that the stream has ended: how,
// whoever hears it is told.
type Carrier interface {
	Send(h *wire.Header, message []byte) error
}

// ErrEnded is what Send says of a call that has ended; Receive has the reason.
var ErrEnded = errors.New("the streaming call has ended")

// Stream begins a streaming call. Its first message is in r, if the method has one only. Run
// carries it. The errors are those of Call.
func (cl *Client) Stream(ctx context.Context, r *Request) (*Stream, error) {
	st := &Stream{client: cl, request: *r, readable: make(chan struct{}, 1), writable: make(chan struct{}, 1),
		drained: make(chan struct{}, 1), header: wire.Header{StreamFields: new(wire.StreamFields)},
		sendState: sendState{lowest: 1}}
	opening := wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, Number: 1}
	st.request.Message = opening.Wrap(r.Message)
	st.request.stream = st
	if _, err := cl.begin(ctx, &st.request, r.ReadOnly, &st.first); err != nil {
		return nil, err
	}
	return st, nil
}

// begins is called when the call has its session, and its opening a seqNum.
func (st *Stream) bind(c *call) {
	st.call = c
	calls := &c.session.calls
	if c.isReadOnly() {
		calls.reads[c] = struct{}{}
		st.inputs = append(st.inputs, input{frame: &pb.Frame{Message: c.Message}})
		c.session.refreshTick()
		return
	}
	calls.open[c.seqNum], calls.used = c, true
	st.inputs = append(st.inputs, input{retained: c.retained, frame: c.retained.frame})
	c.session.refreshTick()
}

// Run makes attempts until the call has ended, and says how: nil, if the handler has returned nil.
// It is called once, in a goroutine of its own. An attempt that ends that goroutine ends the call.
func (st *Stream) Run(a Attempt) error {
	end := error(errorf(ProtocolViolation, "understudy: an interceptor has exited its goroutine in %s", st.request.Method))
	defer func() {
		st.client.mu.Lock()
		defer st.client.mu.Unlock()
		st.ended, st.endErr = true, end
		notify(st.readable)
		notify(st.writable)
	}()
	v, err := st.call.run(a, &st.first)
	if v == verdictNewSession || v == verdictRetryOrdered {
		err = errorf(Down, "understudy: the session ended before the call began; it wasn't executed")
	}
	if end = err; err == nil {
		end = io.EOF
	}
	return err
}

// Carry lets an attempt's stream carry what isn't known to be in the order, and what follows.
func (st *Stream) SetCarrier(c Carrier) {
	st.client.mu.Lock()
	st.carrier, st.sent = c, max(st.ordered, st.lowest-1)
	st.client.mu.Unlock()
	st.flush()
}

// flush sends the inputs that the present attempt hasn't carried, unless somebody does already.
func (st *Stream) flush() {
	st.client.mu.Lock()
	defer st.client.mu.Unlock()
	if st.sending {
		return
	}
	st.sending = true
	defer func() { st.sending = false }()
	for st.carrier != nil && st.sent < st.newest() {
		c, next := st.carrier, max(st.sent+1, st.lowest)
		in := &st.inputs[next-st.lowest]
		st.sent = next
		s := st.call.session
		held := s.order.HeldUpTo()
		st.header = wire.Header{SeqNum: orderstate.SeqNum(in.frame.SeqNum),
			Outstanding: orderstate.SeqNum(in.frame.Outstanding),
			HeldUpTo:    held, DestOrderInfo: s.envelopes(held), StreamFields: st.header.StreamFields,
			Relay: s.frames.isRelayed(in.frame.SeqNum)}
		message, last := in.frame.Message, st.resumeMessage(next)
		st.client.mu.Unlock()
		err := c.Send(&st.header, message)
		if err == nil && last != nil {
			err = c.Send(&wire.Header{StreamFields: new(wire.StreamFields)}, last)
		}
		st.client.mu.Lock()
		switch {
		case err == nil || st.carrier != c:
		case errors.Is(err, io.EOF): // it has ended, and what it has brought says how: the handler may have returned
			st.sent = math.MaxUint64
		default:
			st.carrier = nil
			st.call.cancelAttempt()
		}
	}
}

// lastBehind is what follows the opening of a read-only call that goes on at another primary: the
// last message that has come.
func (st *Stream) resumeMessage(input uint64) []byte {
	if input != 1 || !st.call.isReadOnly() || st.accepted == 0 {
		return nil
	}
	in := wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_LAST, Stream: 1, Number: 2}
	return in.Wrap(st.last)
}

// newest is the number of the last input.
func (st *Stream) newest() uint64 { return st.lowest + uint64(len(st.inputs)) - 1 }

// Send sends a message. It waits while the handler hasn't received what was sent, or the session
// has no room. It returns ErrEnded when the call has ended, or ctx's cause.
func (st *Stream) Send(ctx context.Context, message []byte) error {
	var p ticket
	defer func() {
		st.client.mu.Lock()
		defer st.client.mu.Unlock()
		p.release()
	}()
	for {
		ready, err := st.trySend(&p, message)
		if err != nil || ready == nil {
			return err
		}
		select {
		case <-ready:
		case <-st.writable:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// enters adds a message, or says what it waits for besides the window.
func (st *Stream) trySend(p *ticket, message []byte) (until <-chan struct{}, err error) {
	st.client.mu.Lock()
	size := wire.WindowCost(len(message))
	switch {
	case st.ended:
		err = ErrEnded
	case st.waiting > 0 && st.waiting+size > wire.Window && (!st.call.isReadOnly() || st.waiting >= wire.Window/4):
		until = st.writable // a read-only call's handler doesn't tell of less than a quarter of the window
	default:
		kind := kindInput
		if slices.Contains(st.call.session.poison, st.call) {
			kind = kindPoisonInput
		}
		if e := p.acquire(st.call.session, len(message), kind); e.full {
			until = e.ready
			break
		}
		st.addInput(pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, message, size)
		p.release()
		*p = ticket{}
	}
	st.client.mu.Unlock()
	if err == nil && until == nil {
		st.flush()
	}
	return until, err
}

// adds adds an input, which says what the caller has taken.
func (st *Stream) addInput(part pb.StreamMessageType, message []byte, size int) {
	in := wire.Input{Type: part, Stream: orderstate.SeqNum(max(st.call.seqNum, 1)), Number: st.newest() + 1,
		Accepted: st.taken}
	st.windowUsed = 0
	payload := in.Wrap(message)
	st.waiting += size
	if st.call.isReadOnly() {
		st.inputs = append(st.inputs, input{frame: &pb.Frame{Message: payload}, size: size})
		return
	}
	r := st.call.enqueue("", payload)
	st.inputs = append(st.inputs, input{retained: r, frame: r.frame, size: size})
	if st.ordered == in.Number-1 { // it is the only one that is waited for
		st.call.attempt.startCheck = st.client.keepalive.checks
	}
}

// Close says that no message follows. It never waits, and may be called again.
func (st *Stream) Close() {
	st.client.mu.Lock()
	if !st.ended && !st.closed {
		st.closed = true
		st.addInput(pb.StreamMessageType_STREAM_MESSAGE_TYPE_CLOSE, nil, 0)
	}
	st.client.mu.Unlock()
	st.flush()
}

// Hear takes what the present attempt brings, and returns when it is accepted, or never will be:
// then h may be used again, if it says true. It says false when the attempt is of no use any more.
// from is the replica.
func (st *Stream) HandleOutput(h *wire.Header, message []byte, from string) bool {
	v := st.classify(h, message, from)
	if v == verdictWait {
		v = st.call.await()
	}
	if v == verdictAccept {
		st.awaitReader()
		return true
	}
	st.client.mu.Lock()
	defer st.client.mu.Unlock()
	st.carrier = nil
	st.call.cancelAttempt()
	return false
}

// awaitReader waits while the caller hasn't taken what a read-only call has brought: for that there
// are no credits, and gRPC's own flow control stops the handler.
func (st *Stream) awaitReader() {
	for st.isFull() {
		select {
		case <-st.drained:
		case <-st.call.ctx.Done():
			return
		}
	}
}

func (st *Stream) isFull() bool {
	st.client.mu.Lock()
	defer st.client.mu.Unlock()
	return st.call.isReadOnly() && st.windowUsed > wire.Window
}

// reopens says whether a read-only call can go on at another primary: from its beginning, while
// nothing has come, or behind the last message, if its handler has asked for that.
func (st *Stream) canResume() bool {
	return st.lowest == 1 && (st.accepted == 0 || st.last != nil && len(st.inputs) == 1)
}

// judge is the first look at an output: FIG. 9, and whether it may be accepted.
func (st *Stream) classify(h *wire.Header, message []byte, from string) verdict {
	c, cl := st.call, st.client
	cl.mu.Lock()
	defer cl.mu.Unlock()
	if st.carrier == nil {
		return verdictRetry
	}
	c.attempt.startCheck = cl.keepalive.checks
	s := c.session
	var bad error
	for _, run := range h.SourceOrderInfo {
		if bad == nil {
			bad = s.announce(run)
		}
	}
	if h.Number > st.accepted+1 || h.OrderNum == 0 {
		bad = malformed("output %d at %d comes after %d", h.Number, h.OrderNum, st.accepted)
	}
	if bad != nil {
		cl.Counts.Malformed.Add(1)
		cl.log.Error("an output's header is malformed", "method", c.Method, "replica", from, "err", bad)
		return verdictRetry
	}
	s.order.LearnStable(h.SourceEpoch, h.Stable)
	s.advance()
	st.arrived = output{h.Type, message}
	c.reply = reply{header: h, sent: cl.ticks.sentAt(h.Tick), ticked: true, size: len(message)}
	return c.apply(c.decide(cl.elapsed()))
}

// hears takes an output that is accepted. It says false of the end, which is the call's reply.
func (st *Stream) acceptOutput(h *wire.Header) bool {
	if h == nil || h.Type == pb.StreamMessageType_STREAM_MESSAGE_TYPE_END || h.OrderNum == 0 {
		return false
	}
	st.applyProgress(h)
	if st.isNextOutput(h.Number) { // else it came again
		st.accepted = max(st.accepted, h.Number)
		st.outputs = append(st.outputs, st.arrived)
		st.totalBytes += len(st.arrived.message)
		if st.call.isReadOnly() {
			st.windowUsed += wire.WindowCost(len(st.arrived.message))
		}
		if st.resumable = st.resumable || h.Resumable; st.resumable && st.arrived.part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE {
			st.last = st.arrived.message
		}
		notify(st.readable)
	}
	st.arrived = output{}
	return true
}

// isNews says whether the output that is accepted is one for the caller, and the next. A read-only
// call's header has no number.
func (st *Stream) isNextOutput(number uint64) bool {
	return st.arrived.part != pb.StreamMessageType_STREAM_MESSAGE_TYPE_PROGRESS && number == st.accepted+1 ||
		st.arrived.part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_HEADER && number == 0 && st.call.isReadOnly()
}

// progress takes what an accepted output says of the inputs: the place of those that are in the
// order is told as a reply would be (S7), and what the handler has received makes room.
func (st *Stream) applyProgress(h *wire.Header) {
	s := st.call.session
	if upTo := min(h.Accepted, st.newest()); upTo > st.ordered {
		for n := max(st.ordered+1, st.lowest); n <= upTo; n++ {
			if in := &st.inputs[n-st.lowest]; in.retained != nil {
				s.frames.end(in.retained, endAccepted, h.OrderNum, s.order.Stable())
				in.retained = nil
			}
		}
		st.ordered = upTo
		st.call.crashes = nil // that primary has executed them, and lives
		if len(s.poison) > 0 {
			st.call.clearPoison()
			s.client.broadcast() // who may be alone now
		}
		s.wakeNext()
	}
	if upTo := min(h.Received, st.ordered); upTo > st.received {
		st.received = upTo
		for len(st.inputs) > 0 && st.lowest <= upTo {
			st.waiting -= st.inputs[0].size
			st.inputs[0] = input{}
			if len(st.inputs) == 1 && cap(st.inputs) == 1 { // one message at a time has the same room
				st.inputs = st.inputs[:0]
			} else {
				st.inputs = st.inputs[1:]
			}
			st.lowest++
		}
		notify(st.writable)
	}
}

// isQuiet says whether the call has sent nothing whose place isn't known.
func (st *Stream) isIdle() bool { return st.ordered == st.newest() || st.call.isReadOnly() }

// leaves takes the call out of its session's flight. What it has sent beyond the last input that
// was told may be ordered, or not.
func (st *Stream) finish(outcome callOutcome) {
	st.ended = true // what came now nobody would end, and the session's mark would stay there
	c := st.call
	s := c.session
	hasEnded := outcome == endAccepted && c.reply.header.OrderNum > 0 // else its handler may run
	if outcome == endAccepted {
		st.applyProgress(c.reply.header)
		outcome = endAbandoned
	}
	for i := range st.inputs {
		if r := st.inputs[i].retained; r != nil {
			s.endRequest(r, outcome, 0)
			st.inputs[i].retained = nil
		}
	}
	delete(s.calls.open, c.seqNum)
	s.calls.ended++
	s.calls.retainedBytes += st.totalBytes
	if !hasEnded || s.calls.ended >= promptReportStreams || s.calls.retainedBytes >= promptReportBytes {
		s.reportStreams()
	}
}

// promptStreams is how many streaming calls may end before the replicas are told at once.
const promptReportStreams = 100

// tellStreams tells every replica which streaming calls there are: the primary ends the others, and
// all forget what those have said.
func (s *session) reportStreams() {
	s.calls.ended, s.calls.retainedBytes = 0, 0
	for _, l := range s.client.links {
		if l.session == s && l.up {
			l.sender.streams = true
			l.sender.flush() // the next calls may need the quota that this frees
		}
	}
}

// streams is what tellStreams tells.
func (s *session) openStreams() *pb.OpenStreams {
	t := &pb.OpenStreams{UpTo: s.frames.next() - 1}
	for seqNum := range s.calls.open {
		t.Open = append(t.Open, seqNum)
	}
	return t
}

// Receive returns the next message of the handler's, or its header metadata. It returns how the
// call has ended when all was received: io.EOF, if the handler has returned nil.
func (st *Stream) Receive() (part pb.StreamMessageType, message []byte, err error) {
	for {
		o, ok, err := st.take()
		if ok || err != nil {
			return o.part, o.message, err
		}
		<-st.readable // Run returns when the call's context ends, and says so
	}
}

// take takes an output, and lets the handler go on when half of the window is free that it hasn't
// been told of (S8).
func (st *Stream) take() (o output, ok bool, err error) {
	st.client.mu.Lock()
	if len(st.outputs) == 0 {
		defer st.client.mu.Unlock()
		return o, false, st.endErr
	}
	o = st.outputs[0]
	st.outputs[0] = output{}
	if len(st.outputs) == 1 && cap(st.outputs) == 1 { // one message at a time has the same room
		st.outputs = st.outputs[:0]
	} else {
		st.outputs = st.outputs[1:]
	}
	st.taken++
	if st.call.isReadOnly() {
		st.windowUsed -= wire.WindowCost(len(o.message))
		notify(st.drained)
		st.client.mu.Unlock()
		return o, true, nil
	}
	st.windowUsed += wire.WindowCost(len(o.message))
	credits := st.windowUsed >= wire.Window/2 && !st.ended
	if credits {
		st.addInput(pb.StreamMessageType_STREAM_MESSAGE_TYPE_CREDIT, nil, 0)
	}
	st.client.mu.Unlock()
	if credits {
		st.flush()
	}
	return o, true, nil
}

func notify(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// ticks lets the primary have a tick, if its last one is old.
func (s *session) refreshTick() {
	l := s.client.primaryLink()
	if l == nil || l.session != s || len(s.calls.open)+len(s.calls.reads) == 0 {
		return
	}
	if s.client.elapsed()-l.sender.lastTick >= tickInterval {
		l.sender.tick = true
		l.sender.flush()
	}
}
