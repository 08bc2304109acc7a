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
	src     *Source
	request Request
	news    chan struct{} // has room for one: Receive may have something
	room    chan struct{} // has room for one: the window may
	drained chan struct{} // has room for one: the caller has taken something that a read-only call has brought

	// Guarded by the source's lock, and call nil before it has begun:
	call    *call
	first   prepared // its first attempt
	over    bool     // nothing may be added
	end     error    // how it has ended, once that is told; io.EOF: the handler has returned nil
	carrier Carrier
	sending bool        // somebody sends inputs on the carrier, and has the header
	header  wire.Header // of the input that is sent

	sendings
	hearings
}

// sendings are a streaming call's inputs, by their numbers.
type sendings struct {
	inputs   []input // those that the handler isn't known to have received
	lowest   uint64  // the number of the first of them
	ordered  uint64  // the inputs up to here are known to be in the order
	sent     uint64  // the inputs up to here were sent on the present attempt
	received uint64  // the inputs up to here have been received by the handler
	closed   bool    // the caller sends no more
	waiting  int     // of the others, as they count in the window
}

// hearings are its outputs.
type hearings struct {
	heard   uint64   // the outputs up to here are accepted
	arrived output   // the one that is being judged
	last    []byte   // of a read-only call that can go on at another primary: the last message; nil: it can't
	resumes bool     // its handler has said so
	outputs []output // accepted, and not taken by the caller
	said    int      // bytes of all of them
	taken   uint64   // the caller has taken the outputs up to here
	owed    int      // what it has taken since it last said so; of a read-only call, what it hasn't taken
}

// input is one message of the caller's.
type input struct {
	retained *retained // nil: its place is known
	frame    *pb.Frame
	size     int // as it counts in the window; 0: it has no message
}

// output is one message of the handler's.
type output struct {
	part    pb.Part
	message []byte
}

// streamingCalls are a session's.
type streamingCalls struct {
	open  map[uint64]*call   // by their openings' seqNums
	reads map[*call]struct{} // read-only ones, of which only the primary knows
	some  bool               // there were any but those
	ended int                // which replicas haven't been told
	kept  int                // bytes that they may keep of what those have said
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
func (src *Source) Stream(ctx context.Context, r *Request) (*Stream, error) {
	st := &Stream{src: src, request: *r, news: make(chan struct{}, 1), room: make(chan struct{}, 1),
		drained: make(chan struct{}, 1), header: wire.Header{Streamed: new(wire.Streamed)},
		sendings: sendings{lowest: 1}}
	opening := wire.Input{Part: pb.Part_PART_OPEN, Number: 1}
	st.request.Message = opening.Wrap(r.Message)
	st.request.stream = st
	if _, err := src.begin(ctx, &st.request, r.ReadOnly, &st.first); err != nil {
		return nil, err
	}
	return st, nil
}

// begins is called when the call has its session, and its opening a seqNum.
func (st *Stream) begins(k *call) {
	st.call = k
	of := &k.session.calls
	if k.reads() {
		of.reads[k] = struct{}{}
		st.inputs = append(st.inputs, input{frame: &pb.Frame{Message: k.Message}})
		k.session.ticks()
		return
	}
	of.open[k.seqNum], of.some = k, true
	st.inputs = append(st.inputs, input{retained: k.retained, frame: k.retained.frame})
	k.session.ticks()
}

// Run makes attempts until the call has ended, and says how: nil, if the handler has returned nil.
// It is called once, in a goroutine of its own. An attempt that ends that goroutine ends the call.
func (st *Stream) Run(a Attempt) error {
	end := error(errorf(Broken, "understudy: an interceptor has exited its goroutine in %s", st.request.Method))
	defer func() {
		st.src.mu.Lock()
		defer st.src.mu.Unlock()
		st.over, st.end = true, end
		notify(st.news)
		notify(st.room)
	}()
	v, err := st.call.run(a, &st.first)
	if v == verdictMove || v == verdictOrder {
		err = errorf(Down, "understudy: the session ended before the call began; it wasn't executed")
	}
	if end = err; err == nil {
		end = io.EOF
	}
	return err
}

// Carry lets an attempt's stream carry what isn't known to be in the order, and what follows.
func (st *Stream) Carry(c Carrier) {
	st.src.mu.Lock()
	st.carrier, st.sent = c, max(st.ordered, st.lowest-1)
	st.src.mu.Unlock()
	st.flush()
}

// flush sends the inputs that the present attempt hasn't carried, unless somebody does already.
func (st *Stream) flush() {
	st.src.mu.Lock()
	defer st.src.mu.Unlock()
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
		held := s.source.HeldUpTo()
		st.header = wire.Header{SeqNum: orderstate.SeqNum(in.frame.SeqNum),
			Outstanding: orderstate.SeqNum(in.frame.Outstanding),
			HeldUpTo:    held, DestOrderInfo: s.envelopes(held), Streamed: st.header.Streamed,
			PassOn: s.frames.isRelayed(in.frame.SeqNum)}
		message, last := in.frame.Message, st.lastBehind(next)
		st.src.mu.Unlock()
		err := c.Send(&st.header, message)
		if err == nil && last != nil {
			err = c.Send(&wire.Header{Streamed: new(wire.Streamed)}, last)
		}
		st.src.mu.Lock()
		switch {
		case err == nil || st.carrier != c:
		case errors.Is(err, io.EOF): // it has ended, and what it has brought says how: the handler may have returned
			st.sent = math.MaxUint64
		default:
			st.carrier = nil
			st.call.stop()
		}
	}
}

// lastBehind is what follows the opening of a read-only call that goes on at another primary: the
// last message that has come.
func (st *Stream) lastBehind(input uint64) []byte {
	if input != 1 || !st.call.reads() || st.heard == 0 {
		return nil
	}
	in := wire.Input{Part: pb.Part_PART_LAST, Stream: 1, Number: 2}
	return in.Wrap(st.last)
}

// newest is the number of the last input.
func (st *Stream) newest() uint64 { return st.lowest + uint64(len(st.inputs)) - 1 }

// Send sends a message. It waits while the handler hasn't received what was sent, or the session
// has no room. It returns ErrEnded when the call has ended, or ctx's cause.
func (st *Stream) Send(ctx context.Context, message []byte) error {
	var p place
	defer func() {
		st.src.mu.Lock()
		defer st.src.mu.Unlock()
		p.leave()
	}()
	for {
		room, err := st.enters(&p, message)
		if err != nil || room == nil {
			return err
		}
		select {
		case <-room:
		case <-st.room:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// enters adds a message, or says what it waits for besides the window.
func (st *Stream) enters(p *place, message []byte) (until <-chan struct{}, err error) {
	st.src.mu.Lock()
	size := wire.InWindow(len(message))
	switch {
	case st.over:
		err = ErrEnded
	case st.waiting > 0 && st.waiting+size > wire.Window && (!st.call.reads() || st.waiting >= wire.Window/4):
		until = st.room // a read-only call's handler doesn't tell of less than a quarter of the window
	default:
		who := entrantInput
		if slices.Contains(st.call.session.suspects, st.call) {
			who = entrantSuspect
		}
		if e := p.enter(st.call.session, len(message), who); e.full {
			until = e.opens
			break
		}
		st.adds(pb.Part_PART_MESSAGE, message, size)
		p.leave()
		*p = place{}
	}
	st.src.mu.Unlock()
	if err == nil && until == nil {
		st.flush()
	}
	return until, err
}

// adds adds an input, which says what the caller has taken.
func (st *Stream) adds(part pb.Part, message []byte, size int) {
	in := wire.Input{Part: part, Stream: orderstate.SeqNum(max(st.call.seqNum, 1)), Number: st.newest() + 1,
		Accepted: st.taken}
	st.owed = 0
	payload := in.Wrap(message)
	st.waiting += size
	if st.call.reads() {
		st.inputs = append(st.inputs, input{frame: &pb.Frame{Message: payload}, size: size})
		return
	}
	r := st.call.enqueue("", payload)
	st.inputs = append(st.inputs, input{retained: r, frame: r.frame, size: size})
	if st.ordered == in.Number-1 { // it is the only one that is waited for
		st.call.try.look = st.src.late.looks
	}
}

// Close says that no message follows. It never waits, and may be called again.
func (st *Stream) Close() {
	st.src.mu.Lock()
	if !st.over && !st.closed {
		st.closed = true
		st.adds(pb.Part_PART_CLOSE, nil, 0)
	}
	st.src.mu.Unlock()
	st.flush()
}

// Hear takes what the present attempt brings, and returns when it is accepted, or never will be:
// then h may be used again, if it says true. It says false when the attempt is of no use any more.
// from is the replica.
func (st *Stream) Hear(h *wire.Header, message []byte, from string) bool {
	v := st.judge(h, message, from)
	if v == verdictWait {
		v = st.call.await()
	}
	if v == verdictAccept {
		st.awaitReader()
		return true
	}
	st.src.mu.Lock()
	defer st.src.mu.Unlock()
	st.carrier = nil
	st.call.stop()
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
	st.src.mu.Lock()
	defer st.src.mu.Unlock()
	return st.call.reads() && st.owed > wire.Window
}

// reopens says whether a read-only call can go on at another primary: from its beginning, while
// nothing has come, or behind the last message, if its handler has asked for that.
func (st *Stream) reopens() bool {
	return st.lowest == 1 && (st.heard == 0 || st.last != nil && len(st.inputs) == 1)
}

// judge is the first look at an output: FIG. 9, and whether it may be accepted.
func (st *Stream) judge(h *wire.Header, message []byte, from string) verdict {
	k, src := st.call, st.src
	src.mu.Lock()
	defer src.mu.Unlock()
	if st.carrier == nil {
		return verdictRetry
	}
	k.try.look = src.late.looks
	s := k.session
	var bad error
	for _, run := range h.SourceOrderInfo {
		if bad == nil {
			bad = s.announce(run)
		}
	}
	if h.Number > st.heard+1 || h.OrderNum == 0 {
		bad = malformed("output %d at %d comes after %d", h.Number, h.OrderNum, st.heard)
	}
	if bad != nil {
		src.Counts.Malformed.Add(1)
		src.log.Error("an output's header is malformed", "method", k.Method, "replica", from, "err", bad)
		return verdictRetry
	}
	s.source.LearnStable(h.SourceEpoch, h.Stable)
	s.learned()
	st.arrived = output{h.Part, message}
	k.reply = reply{header: h, sent: src.ticks.when(h.Tick), ticked: true, size: len(message)}
	return k.apply(k.decide(src.elapsed()))
}

// hears takes an output that is accepted. It says false of the end, which is the call's reply.
func (st *Stream) hears(h *wire.Header) bool {
	if h == nil || h.Part == pb.Part_PART_END || h.OrderNum == 0 {
		return false
	}
	st.progress(h)
	if st.isNews(h.Number) { // else it came again
		st.heard = max(st.heard, h.Number)
		st.outputs = append(st.outputs, st.arrived)
		st.said += len(st.arrived.message)
		if st.call.reads() {
			st.owed += wire.InWindow(len(st.arrived.message))
		}
		if st.resumes = st.resumes || h.Resumes; st.resumes && st.arrived.part == pb.Part_PART_MESSAGE {
			st.last = st.arrived.message
		}
		notify(st.news)
	}
	st.arrived = output{}
	return true
}

// isNews says whether the output that is accepted is one for the caller, and the next. A read-only
// call's header has no number.
func (st *Stream) isNews(number uint64) bool {
	return st.arrived.part != pb.Part_PART_PROGRESS && number == st.heard+1 ||
		st.arrived.part == pb.Part_PART_HEADER && number == 0 && st.call.reads()
}

// progress takes what an accepted output says of the inputs: the place of those that are in the
// order is told as a reply would be (S7), and what the handler has received makes room.
func (st *Stream) progress(h *wire.Header) {
	s := st.call.session
	if upTo := min(h.Accepted, st.newest()); upTo > st.ordered {
		for n := max(st.ordered+1, st.lowest); n <= upTo; n++ {
			if in := &st.inputs[n-st.lowest]; in.retained != nil {
				s.frames.end(in.retained, endAccepted, h.OrderNum, s.source.Stable())
				in.retained = nil
			}
		}
		st.ordered = upTo
		st.call.deaths = nil // that primary has executed them, and lives
		if len(s.suspects) > 0 {
			st.call.trust()
			s.of.broadcast() // who may be alone now
		}
		s.makeRoom()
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
		notify(st.room)
	}
}

// isQuiet says whether the call has sent nothing whose place isn't known.
func (st *Stream) isQuiet() bool { return st.ordered == st.newest() || st.call.reads() }

// leaves takes the call out of its session's flight. What it has sent beyond the last input that
// was told may be ordered, or not.
func (st *Stream) leaves(how ending) {
	st.over = true // what came now nobody would end, and the session's mark would stay there
	k := st.call
	s := k.session
	hasEnded := how == endAccepted && k.reply.header.OrderNum > 0 // else its handler may run
	if how == endAccepted {
		st.progress(k.reply.header)
		how = endAbandoned
	}
	for i := range st.inputs {
		if r := st.inputs[i].retained; r != nil {
			s.endRequest(r, how, 0)
			st.inputs[i].retained = nil
		}
	}
	delete(s.calls.open, k.seqNum)
	s.calls.ended++
	s.calls.kept += st.said
	if !hasEnded || s.calls.ended >= promptStreams || s.calls.kept >= promptEnded {
		s.tellStreams()
	}
}

// promptStreams is how many streaming calls may end before the replicas are told at once.
const promptStreams = 100

// tellStreams tells every replica which streaming calls there are: the primary ends the others, and
// all forget what those have said.
func (s *session) tellStreams() {
	s.calls.ended, s.calls.kept = 0, 0
	for _, l := range s.of.links {
		if l.session == s && l.up {
			l.sender.streams = true
			l.sender.hurry() // the next calls may need the quota that this frees
		}
	}
}

// streams is what tellStreams tells.
func (s *session) streams() *pb.Streams {
	t := &pb.Streams{UpTo: s.frames.next() - 1}
	for seqNum := range s.calls.open {
		t.Open = append(t.Open, seqNum)
	}
	return t
}

// Receive returns the next message of the handler's, or its header metadata. It returns how the
// call has ended when all was received: io.EOF, if the handler has returned nil.
func (st *Stream) Receive() (part pb.Part, message []byte, err error) {
	for {
		o, some, err := st.take()
		if some || err != nil {
			return o.part, o.message, err
		}
		<-st.news // Run returns when the call's context ends, and says so
	}
}

// take takes an output, and lets the handler go on when half of the window is free that it hasn't
// been told of (S8).
func (st *Stream) take() (o output, some bool, err error) {
	st.src.mu.Lock()
	if len(st.outputs) == 0 {
		defer st.src.mu.Unlock()
		return o, false, st.end
	}
	o = st.outputs[0]
	st.outputs[0] = output{}
	if len(st.outputs) == 1 && cap(st.outputs) == 1 { // one message at a time has the same room
		st.outputs = st.outputs[:0]
	} else {
		st.outputs = st.outputs[1:]
	}
	st.taken++
	if st.call.reads() {
		st.owed -= wire.InWindow(len(o.message))
		notify(st.drained)
		st.src.mu.Unlock()
		return o, true, nil
	}
	st.owed += wire.InWindow(len(o.message))
	credits := st.owed >= wire.Window/2 && !st.over
	if credits {
		st.adds(pb.Part_PART_CREDIT, nil, 0)
	}
	st.src.mu.Unlock()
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
func (s *session) ticks() {
	l := s.of.toPrimary()
	if l == nil || l.session != s || len(s.calls.open)+len(s.calls.reads) == 0 {
		return
	}
	if s.of.elapsed()-l.sender.ticked >= tickEvery {
		l.sender.tick = true
		l.sender.hurry()
	}
}
