package transport

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/transport/internal/route"
)

// streamingCall is a grpc.ClientStream that goes on when the primary dies. Each of its attempts is
// a gRPC stream of its own; one goroutine makes them, and reads what they bring, as long as the
// call lasts.
type streamingCall struct {
	c      *groupConn
	ctx    context.Context // the caller's, with the limits of the call
	cancel context.CancelCauseFunc
	desc   *grpc.StreamDesc
	conn   *grpc.ClientConn
	dials  grpc.Streamer
	opts   []grpc.CallOption // for each attempt
	finish []func(error)     // what the caller wants to have called, once
	limits limits
	giveUp *time.Timer // nil: the caller has a deadline

	request client.Request
	call    *client.Stream // nil until the call begins
	begun   chan struct{}  // closed then, or when it can't
	failed  error          // why it can't

	closed    bool          // the caller sends no more
	receiving chan struct{} // has room for who receives, and owns what follows
	heard

	mu      sync.Mutex // guards what follows
	begins  bool       // or never will
	trailer metadata.MD
}

// heard is what has come.
type heard struct {
	served  chan struct{} // closed when the first replica carries the call
	fronts  metadata.MD   // header metadata of its server's interceptors; constant then
	headed  chan struct{}
	header  metadata.MD    // that, and the handler's; constant once headed is closed
	wanted  []*metadata.MD // of grpc.Header: filled before that
	next    [][]byte       // a message that came when the header was asked for
	replied bool           // the one message of a method that sends one was received
	told    chan struct{}  // closed when the call's options have been told how it has ended
}

func newHeard() heard {
	return heard{served: make(chan struct{}), headed: make(chan struct{}), told: make(chan struct{})}
}

// streaming begins a streaming call. A method without a client's stream begins with its message.
func (c *groupConn) streaming(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, dials grpc.Streamer,
	opts []grpc.CallOption,
) (grpc.ClientStream, error) {
	c.calls.Add(1)
	s := &streamingCall{c: c, desc: desc, conn: conn, dials: dials, begun: make(chan struct{}),
		receiving: make(chan struct{}, 1), heard: newHeard()}
	s.ctx, s.cancel = context.WithCancelCause(ctx)
	closes := context.AfterFunc(c.life.ctx, func() { s.cancel(nil) })
	s.finish = append(s.finish, func(error) { closes() })
	if _, ok := ctx.Deadline(); !ok && c.cfg.giveUp > 0 { // while no replica carries the call
		s.giveUp = time.AfterFunc(c.cfg.giveUp, func() { s.cancel(errGaveUp) })
	}
	s.request = client.Request{Method: method, Level: c.levelOf(opts), ReadOnly: wire.ReadOnly(method),
		FanOut: c.cfg.fanOut}
	err := c.connect(s.ctx, conn)
	if err == nil { // the service config is known
		c.life.call()
		err = s.obey(opts)
	}
	if err == nil && desc.ClientStreams {
		err = s.begin(nil)
	}
	if err != nil {
		s.ends(err)
		return nil, err
	}
	if !desc.ClientStreams {
		context.AfterFunc(s.ctx, func() { s.neverBegins(statusEnded(s.ctx, false, "nothing was sent yet")) })
	}
	return s, nil
}

// obey takes the call's options, and its method's.
func (s *streamingCall) obey(opts []grpc.CallOption) error {
	config := s.conn.GetMethodConfig(s.request.Method)
	if config.Timeout != nil {
		var stop context.CancelFunc
		s.ctx, stop = context.WithTimeout(s.ctx, *config.Timeout)
		s.finish = append(s.finish, func(error) { stop() })
		if s.giveUp != nil { // it has a deadline after all
			s.giveUp.Stop()
			s.giveUp = nil
		}
	}
	s.takeOptions(opts)
	s.limits = limitsOf(opts, config.MaxReqSize, config.MaxRespSize)
	switch {
	case foreignCodec(opts):
		return statusCodec(s.request.Method)
	case !wire.ValidMethod(s.request.Method):
		return statusMethod(s.request.Method)
	}
	return nil
}

// neverBegins ends a call whose caller gives up before its only message.
func (s *streamingCall) neverBegins(why error) {
	if s.isFirst() {
		s.failed = why
		close(s.begun)
		s.ends(s.failed)
	}
}

// isFirst says whether nobody has begun the call, nor ended it before that.
func (s *streamingCall) isFirst() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	first := !s.begins
	s.begins = true
	return first
}

// takeOptions keeps for the call what is no attempt's.
func (s *streamingCall) takeOptions(opts []grpc.CallOption) {
	for _, o := range opts {
		switch o := o.(type) {
		case grpc.HeaderCallOption:
			s.wanted = append(s.wanted, o.HeaderAddr)
		case grpc.TrailerCallOption:
			s.finish = append(s.finish, func(error) { *o.TrailerAddr = s.trailer })
		case grpc.OnFinishCallOption:
			s.finish = append(s.finish, o.OnFinish)
		case grpc.MaxSendMsgSizeCallOption: // SendMsg obeys it
		case grpc.MaxRecvMsgSizeCallOption: // RecvMsg obeys it where our header would count
			s.opts = append(s.opts, grpc.MaxCallRecvMsgSize(max(o.MaxRecvMsgSize, roomForHeader)))
		default:
			s.opts = append(s.opts, o)
		}
	}
}

// begin begins the call, with its message if the method has one only.
func (s *streamingCall) begin(message []byte) error {
	s.request.Message = message
	call, err := s.c.source.Stream(s.ctx, &s.request)
	if err != nil {
		err = s.statusOf(err)
		s.failed = err
		close(s.begun)
		return err
	}
	s.call = call
	close(s.begun)
	over := s.c.works()
	go s.run(over)
	return nil
}

// run carries the call, and tells the caller's options how it has ended: that may close the
// ClientConn, which waits for what is over by then.
func (s *streamingCall) run(over func()) {
	err := statusExited(s.request.Method) // unless it returns
	defer func() {
		over()
		s.ends(err)
	}()
	err = s.call.Run(s)
}

// statusOf is what the caller is told of the end. Which messages have come says what was executed,
// so that a code needn't: gRPC's own, and an interceptor's, stay as they are.
func (s *streamingCall) statusOf(err error) error {
	if e, ok := err.(*client.Error); ok && e.Kind == client.Foreign {
		return e.Cause
	}
	return s.c.statusOf(s.ctx, err)
}

// ends is called once.
func (s *streamingCall) ends(err error) {
	if s.giveUp != nil {
		s.giveUp.Stop()
	}
	if err != nil {
		err = s.statusOf(err)
	}
	defer close(s.told)
	for _, f := range slices.Backward(s.finish) {
		f(err)
	}
	s.cancel(nil)
}

// Invoke implements source.Attempt: it carries the call until the stream breaks off, or the call
// ends.
func (s *streamingCall) Invoke(ctx context.Context, replica string, h wire.Header) client.Arrival {
	to := &route.Choice{Replica: replica}
	config := s.conn.GetMethodConfig(s.request.Method)
	h.Alone = limitsOf(nil, config.MaxReqSize, config.MaxRespSize).small()
	ctx = metadata.AppendToOutgoingContext(to.In(ctx), wire.HeaderKey, h.MetadataValue())
	// as one in which both send any number of messages, since gRPC counts them, and credits are
	// sent, too
	both := &grpc.StreamDesc{StreamName: s.desc.StreamName, ClientStreams: true, ServerStreams: true}
	stream, err := s.dials(ctx, both, s.conn, s.request.Method, s.opts...)
	if err != nil {
		return client.Arrival{Err: err, Failure: failureOf(err), Sent: to.Picked()}
	}
	s.call.Carry(&carrier{of: s, stream: stream, alone: h.Alone})
	if header, err := stream.Header(); err == nil && header != nil { // it comes at once, if the stream is served
		select {
		case <-s.served:
		default:
			s.fronts = header
			close(s.served)
		}
		if s.giveUp != nil {
			s.giveUp.Stop()
			defer s.giveUp.Reset(s.c.cfg.giveUp)
		}
	}
	raw := wire.Raw{Header: &wire.Header{Streamed: new(wire.Streamed)}} // of one message after the other
	for err == nil {
		err = s.receive(stream, replica, &raw)
	}
	return s.arrival(stream, err, to)
}

// receive takes one message of an attempt.
func (s *streamingCall) receive(stream grpc.ClientStream, replica string, raw *wire.Raw) error {
	h := raw.Header
	raw.Hold(nil)
	raw.Header = h
	if err := stream.RecvMsg(raw); err != nil {
		return err
	}
	if !raw.Carried || raw.Malformed != nil || h.SourceEpoch == 0 { // or it is ours, sent back
		return errNoHeader
	}
	if h.Alone {
		raw.Hold(nil)
		if err := stream.RecvMsg(raw); err != nil {
			return err
		}
		raw.Header = h
	}
	if !s.call.Hear(h, raw.Bytes, replica) {
		return errUseless
	}
	return nil
}

var (
	errNoHeader = errors.New("a message without a header that can be read: is the service served by a replica?")
	errUseless  = errors.New("the stream can't carry the call any more")
)

// arrival is how an attempt has ended. That the call has is in the trailer.
func (s *streamingCall) arrival(stream grpc.ClientStream, err error, to *route.Choice) client.Arrival {
	a := client.Arrival{Err: err, Sent: to.Picked()}
	switch {
	case errors.Is(err, errUseless):
		a.Failure = client.FailureExpired // by this source
		return a
	case errors.Is(err, errNoHeader):
		a.Err, a.Bad = nil, err
		return a
	case errors.Is(err, io.EOF):
		a.Err = nil
	}
	a.Failure = failureOf(a.Err)
	trailer := stream.Trailer()
	values := trailer.Get(wire.HeaderKey)
	if len(values) == 0 {
		return a
	}
	h := wire.Header{Streamed: new(wire.Streamed)}
	if a.Bad = h.FromMetadata(values[len(values)-1:]); a.Bad == nil {
		a.Header = &h
	}
	delete(trailer, wire.HeaderKey)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.trailer = trailer
	return a
}

// carrier is an attempt's gRPC stream, for what the caller sends.
type carrier struct {
	of     *streamingCall
	stream grpc.ClientStream
	alone  bool // the service config leaves messages no room for a header
}

// Send implements source.Carrier.
func (c *carrier) Send(h *wire.Header, message []byte) error {
	err := c.send(h, message)
	if err == nil || errors.Is(err, io.EOF) { // what ails the stream is told to who receives
		return err
	}
	if f := failureOf(err); f != client.FailureGone && f != client.FailureExpired {
		_ = c.of.aborts(err) // gRPC, or an interceptor after ours, won't send it on any other stream
	}
	return err
}

func (c *carrier) send(h *wire.Header, message []byte) error {
	var raw wire.Raw
	if h.Alone = c.alone || len(message) > wire.MaxInMessage; !h.Alone {
		raw.Hold(message)
		raw.Header = h
		return c.stream.SendMsg(&raw)
	}
	_, own, err := wire.ParseInput(message)
	if err != nil {
		return err
	}
	raw.Hold(message[:len(message)-len(own)])
	raw.Header = h
	if err := c.stream.SendMsg(&raw); err != nil {
		return err
	}
	raw.Hold(own)
	return c.stream.SendMsg(&raw)
}

// Context implements grpc.ClientStream.
func (s *streamingCall) Context() context.Context { return s.ctx }

// SendMsg implements grpc.ClientStream. It returns io.EOF when the call has ended, and RecvMsg says
// how.
func (s *streamingCall) SendMsg(v any) error {
	if s.ctx.Err() != nil && s.desc.ClientStreams {
		return io.EOF
	}
	m := messageOf(v)
	if m == nil && v != nil { // nil is an empty one, as to gRPC
		return s.aborts(statusMarshal(errors.New("it is no protobuf message")))
	}
	message, err := proto.Marshal(m)
	switch {
	case err != nil:
		return s.aborts(statusMarshal(err))
	case len(message) > min(s.limits.send, wire.MaxMessage):
		return s.aborts(statusTooLarge(len(message), min(s.limits.send, wire.MaxMessage)))
	case s.closed:
		return s.aborts(status.Error(codes.Internal, "understudy: SendMsg was called after CloseSend"))
	case s.desc.ClientStreams:
		if s.call.Send(s.ctx, message) != nil {
			return io.EOF
		}
		return nil
	case !s.isFirst():
		if <-s.begun; s.failed != nil {
			return s.failed
		}
		return s.aborts(status.Errorf(codes.Internal, "understudy: %s takes one message", s.request.Method))
	}
	if err := s.begin(message); err != nil {
		s.ends(err)
		return err
	}
	return nil
}

// aborts ends the call with an error that is made here, as gRPC does.
func (s *streamingCall) aborts(err error) error {
	s.cancel(&abortedError{err})
	return err
}

// CloseSend implements grpc.ClientStream.
func (s *streamingCall) CloseSend() error {
	if s.desc.ClientStreams {
		s.closed = true
		s.call.Close()
	} else {
		s.neverBegins(status.Errorf(codes.Internal, "understudy: %s takes one message", s.request.Method))
	}
	return nil
}

// Header implements grpc.ClientStream: it waits for what the handler sends first, though somebody
// else may receive that. How the call has ended RecvMsg says.
func (s *streamingCall) Header() (metadata.MD, error) {
	select {
	case <-s.headed:
		return s.header, nil
	case s.receiving <- struct{}{}:
	}
	defer func() { <-s.receiving }()
	if !s.isHeaded() {
		if message, isMessage, _ := s.hears(); isMessage {
			s.next = append(s.next, message)
		}
	}
	return s.header, nil
}

func (s *streamingCall) isHeaded() bool {
	select {
	case <-s.headed:
		return true
	default:
		return false
	}
}

// Trailer implements grpc.ClientStream.
func (s *streamingCall) Trailer() metadata.MD {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.trailer
}

// RecvMsg implements grpc.ClientStream.
func (s *streamingCall) RecvMsg(v any) error {
	message, err := s.receiveMessage()
	if err != nil {
		return err
	}
	if len(message) > s.limits.receive {
		return s.aborts(status.Errorf(codes.ResourceExhausted,
			"understudy: a message has %d bytes; at most %d are received", len(message), s.limits.receive))
	}
	m := messageOf(v)
	if m == nil {
		return s.aborts(statusUnmarshal(errors.New("there is no protobuf message to put it into")))
	}
	if err := proto.Unmarshal(message, m); err != nil {
		return s.aborts(statusUnmarshal(err))
	}
	return nil
}

// receiveMessage receives one message. Of a method that sends one, its caller never asks for the
// end.
func (s *streamingCall) receiveMessage() (message []byte, err error) {
	s.receiving <- struct{}{}
	defer func() { <-s.receiving }()
	if s.replied {
		return nil, io.EOF
	}
	message, err = s.nextMessage()
	if s.desc.ServerStreams {
		return message, err
	}
	s.replied = err == nil
	if errors.Is(err, io.EOF) {
		return nil, status.Errorf(codes.Internal, "understudy: %s has sent no message", s.request.Method)
	}
	if err != nil {
		return nil, err
	}
	switch _, err = s.nextMessage(); {
	case err == nil:
		return nil, s.aborts(status.Errorf(codes.Internal, "understudy: %s has sent more than one message",
			s.request.Method))
	case errors.Is(err, io.EOF):
		return message, nil
	default:
		return nil, err
	}
}

// nextMessage returns io.EOF when the handler has returned nil. In receiving.
func (s *streamingCall) nextMessage() ([]byte, error) {
	if len(s.next) > 0 {
		message := s.next[0]
		s.next = nil
		return message, nil
	}
	for {
		if message, isMessage, err := s.hears(); isMessage || err != nil {
			return message, err
		}
	}
}

// hears takes what the handler has said next: a message, or its header metadata. In receiving.
func (s *streamingCall) hears() (message []byte, isMessage bool, err error) {
	part, message, err := s.receives()
	isHeader := err == nil && part == pb.Part_PART_HEADER
	if !s.isHeaded() { // else it is another one, of a read-only call that has begun anew
		select {
		case <-s.served:
			s.header = s.fronts
		default:
		}
		if isHeader {
			var handlers metadata.MD
			handlers, err = wire.MetadataOf(message)
			s.header = metadata.Join(s.header, handlers)
		}
		for _, to := range s.wanted {
			*to = s.header
		}
		close(s.headed)
		if err != nil && isHeader {
			return nil, false, status.Errorf(codes.Internal, "understudy: the header metadata can't be read: %v", err)
		}
	}
	if err != nil {
		<-s.told
	}
	return message, err == nil && !isHeader, err
}

// receives is Receive of the call, once that has begun.
func (s *streamingCall) receives() (part pb.Part, message []byte, err error) {
	select {
	case <-s.begun:
	default:
		select {
		case <-s.begun:
		case <-s.ctx.Done():
			return part, nil, statusEnded(s.ctx, false, "nothing was sent yet")
		}
	}
	if s.failed != nil {
		return part, nil, s.failed
	}
	part, message, err = s.call.Receive()
	if err != nil && !errors.Is(err, io.EOF) {
		err = s.statusOf(err)
	}
	return part, message, err
}
