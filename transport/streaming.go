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
	c        *groupConn
	ctx      context.Context // the caller's, with the limits of the call
	cancel   context.CancelCauseFunc
	desc     *grpc.StreamDesc
	conn     *grpc.ClientConn
	streamer grpc.Streamer
	opts     []grpc.CallOption // for each attempt
	finish   []func(error)     // what the caller wants to have called, once
	limits   limits
	timeout  *time.Timer // nil: the caller has a deadline

	request client.Request
	call    *client.Stream // nil until the call begins
	begun   chan struct{}  // closed then, or when it can't
	failed  error          // why it can't

	closed    bool          // the caller sends no more
	receiving chan struct{} // has room for who receives, and owns what follows
	recvState

	mu      sync.Mutex // guards what follows
	claimed bool       // or never will
	trailer metadata.MD
}

// heard is what has come.
type recvState struct {
	served            chan struct{} // closed when the first replica carries the call
	interceptorHeader metadata.MD   // header metadata of its server's interceptors; constant then
	headerReady       chan struct{}
	header            metadata.MD    // that, and the handler's; constant once headed is closed
	headerDests       []*metadata.MD // of grpc.Header: filled before that
	next              [][]byte       // a message that came when the header was asked for
	replied           bool           // the one message of a method that sends one was received
	finished          chan struct{}  // closed when the call's options have been told how it has ended
}

func newRecvState() recvState {
	return recvState{served: make(chan struct{}), headerReady: make(chan struct{}), finished: make(chan struct{})}
}

// streaming begins a streaming call. A method without a client's stream begins with its message.
func (c *groupConn) newStream(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, streamer grpc.Streamer,
	opts []grpc.CallOption,
) (grpc.ClientStream, error) {
	c.calls.Add(1)
	s := &streamingCall{c: c, desc: desc, conn: conn, streamer: streamer, begun: make(chan struct{}),
		receiving: make(chan struct{}, 1), recvState: newRecvState()}
	s.ctx, s.cancel = context.WithCancelCause(ctx)
	stop := context.AfterFunc(c.lifecycle.ctx, func() { s.cancel(nil) })
	s.finish = append(s.finish, func(error) { stop() })
	if _, ok := ctx.Deadline(); !ok && c.cfg.timeout > 0 { // while no replica carries the call
		s.timeout = time.AfterFunc(c.cfg.timeout, func() { s.cancel(errDefaultTimeout) })
	}
	s.request = client.Request{Method: method, Level: c.levelOf(opts), ReadOnly: wire.ReadOnly(method),
		FanOut: c.cfg.fanOut}
	err := c.connect(s.ctx, conn)
	if err == nil { // the service config is known
		c.lifecycle.markCalled()
		err = s.configure(opts)
	}
	if err == nil && desc.ClientStreams {
		err = s.begin(nil)
	}
	if err != nil {
		s.end(err)
		return nil, err
	}
	if !desc.ClientStreams {
		context.AfterFunc(s.ctx, func() { s.failBeforeStart(statusCanceled(s.ctx, false, "nothing was sent yet")) })
	}
	return s, nil
}

// obey takes the call's options, and its method's.
func (s *streamingCall) configure(opts []grpc.CallOption) error {
	config := s.conn.GetMethodConfig(s.request.Method)
	if config.Timeout != nil {
		var stop context.CancelFunc
		s.ctx, stop = context.WithTimeout(s.ctx, *config.Timeout)
		s.finish = append(s.finish, func(error) { stop() })
		if s.timeout != nil { // it has a deadline after all
			s.timeout.Stop()
			s.timeout = nil
		}
	}
	s.takeOptions(opts)
	s.limits = limitsOf(opts, config.MaxReqSize, config.MaxRespSize)
	switch {
	case hasCustomCodec(opts):
		return statusCodec(s.request.Method)
	case !wire.ValidMethod(s.request.Method):
		return statusMethod(s.request.Method)
	}
	return nil
}

// neverBegins ends a call whose caller gives up before its only message.
func (s *streamingCall) failBeforeStart(reason error) {
	if s.claimStart() {
		s.failed = reason
		close(s.begun)
		s.end(s.failed)
	}
}

// isFirst says whether nobody has begun the call, nor ended it before that.
func (s *streamingCall) claimStart() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	first := !s.claimed
	s.claimed = true
	return first
}

// takeOptions keeps for the call what is no attempt's.
func (s *streamingCall) takeOptions(opts []grpc.CallOption) {
	for _, o := range opts {
		switch o := o.(type) {
		case grpc.HeaderCallOption:
			s.headerDests = append(s.headerDests, o.HeaderAddr)
		case grpc.TrailerCallOption:
			s.finish = append(s.finish, func(error) { *o.TrailerAddr = s.trailer })
		case grpc.OnFinishCallOption:
			s.finish = append(s.finish, o.OnFinish)
		case grpc.MaxSendMsgSizeCallOption: // SendMsg obeys it
		case grpc.MaxRecvMsgSizeCallOption: // RecvMsg obeys it where our header would count
			s.opts = append(s.opts, grpc.MaxCallRecvMsgSize(max(o.MaxRecvMsgSize, maxSizeWithHeader)))
		default:
			s.opts = append(s.opts, o)
		}
	}
}

// begin begins the call, with its message if the method has one only.
func (s *streamingCall) begin(message []byte) error {
	s.request.Message = message
	call, err := s.c.client.Stream(s.ctx, &s.request)
	if err != nil {
		err = s.statusOf(err)
		s.failed = err
		close(s.begun)
		return err
	}
	s.call = call
	close(s.begun)
	done := s.c.addWork()
	go s.run(done)
	return nil
}

// run carries the call, and tells the caller's options how it has ended: that may close the
// ClientConn, which waits for what is over by then.
func (s *streamingCall) run(done func()) {
	err := statusExited(s.request.Method) // unless it returns
	defer func() {
		done()
		s.end(err)
	}()
	err = s.call.Run(s)
}

// statusOf is what the caller is told of the end. Which messages have come says what was executed,
// so that a code needn't: gRPC's own, and an interceptor's, stay as they are.
func (s *streamingCall) statusOf(err error) error {
	if e, ok := err.(*client.Error); ok && e.Kind == client.External {
		return e.Cause
	}
	return s.c.statusOf(s.ctx, err)
}

// ends is called once.
func (s *streamingCall) end(err error) {
	if s.timeout != nil {
		s.timeout.Stop()
	}
	if err != nil {
		err = s.statusOf(err)
	}
	defer close(s.finished)
	for _, f := range slices.Backward(s.finish) {
		f(err)
	}
	s.cancel(nil)
}

// Invoke implements source.Attempt: it carries the call until the stream breaks off, or the call
// ends.
func (s *streamingCall) Invoke(ctx context.Context, replica string, h wire.Header) client.AttemptResult {
	to := &route.Choice{Replica: replica}
	config := s.conn.GetMethodConfig(s.request.Method)
	h.BodyFollows = limitsOf(nil, config.MaxReqSize, config.MaxRespSize).tooSmallForHeader()
	ctx = metadata.AppendToOutgoingContext(to.WithParent(ctx), wire.HeaderKey, h.MetadataValue())
	// as one in which both send any number of messages, since gRPC counts them, and credits are
	// sent, too
	both := &grpc.StreamDesc{StreamName: s.desc.StreamName, ClientStreams: true, ServerStreams: true}
	stream, err := s.streamer(ctx, both, s.conn, s.request.Method, s.opts...)
	if err != nil {
		return client.AttemptResult{Err: err, Failure: failureOf(err), Sent: to.Picked()}
	}
	s.call.SetCarrier(&carrier{call: s, stream: stream, separateBody: h.BodyFollows})
	if header, err := stream.Header(); err == nil && header != nil { // it comes at once, if the stream is served
		select {
		case <-s.served:
		default:
			s.interceptorHeader = header
			close(s.served)
		}
		if s.timeout != nil {
			s.timeout.Stop()
			defer s.timeout.Reset(s.c.cfg.timeout)
		}
	}
	raw := wire.Raw{Header: &wire.Header{StreamFields: new(wire.StreamFields)}} // of one message after the other
	for err == nil {
		err = s.receive(stream, replica, &raw)
	}
	return s.attemptResult(stream, err, to)
}

// receive takes one message of an attempt.
func (s *streamingCall) receive(stream grpc.ClientStream, replica string, raw *wire.Raw) error {
	h := raw.Header
	raw.Init(nil)
	raw.Header = h
	if err := stream.RecvMsg(raw); err != nil {
		return err
	}
	if !raw.HasHeader || raw.Malformed != nil || h.SourceEpoch == 0 { // or it is ours, sent back
		return errNoHeader
	}
	if h.BodyFollows {
		raw.Init(nil)
		if err := stream.RecvMsg(raw); err != nil {
			return err
		}
		raw.Header = h
	}
	if !s.call.HandleOutput(h, raw.Bytes, replica) {
		return errAttemptAbandoned
	}
	return nil
}

var (
	errNoHeader         = errors.New("a message without a header that can be read: is the service served by a replica?")
	errAttemptAbandoned = errors.New("the stream can't carry the call any more")
)

// arrival is how an attempt has ended. That the call has is in the trailer.
func (s *streamingCall) attemptResult(stream grpc.ClientStream, err error, to *route.Choice) client.AttemptResult {
	a := client.AttemptResult{Err: err, Sent: to.Picked()}
	switch {
	case errors.Is(err, errAttemptAbandoned):
		a.Failure = client.FailureCanceled // by this source
		return a
	case errors.Is(err, errNoHeader):
		a.Err, a.HeaderErr = nil, err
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
	h := wire.Header{StreamFields: new(wire.StreamFields)}
	if a.HeaderErr = h.FromMetadata(values[len(values)-1:]); a.HeaderErr == nil {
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
	call         *streamingCall
	stream       grpc.ClientStream
	separateBody bool // the service config leaves messages no room for a header
}

// Send implements source.Carrier.
func (c *carrier) Send(h *wire.Header, message []byte) error {
	err := c.send(h, message)
	if err == nil || errors.Is(err, io.EOF) { // what ails the stream is told to who receives
		return err
	}
	if f := failureOf(err); f != client.FailureUnavailable && f != client.FailureCanceled {
		_ = c.call.abort(err) // gRPC, or an interceptor after ours, won't send it on any other stream
	}
	return err
}

func (c *carrier) send(h *wire.Header, message []byte) error {
	var raw wire.Raw
	if h.BodyFollows = c.separateBody || len(message) > wire.MaxInMessage; !h.BodyFollows {
		raw.Init(message)
		raw.Header = h
		return c.stream.SendMsg(&raw)
	}
	_, own, err := wire.ParseInput(message)
	if err != nil {
		return err
	}
	raw.Init(message[:len(message)-len(own)])
	raw.Header = h
	if err := c.stream.SendMsg(&raw); err != nil {
		return err
	}
	raw.Init(own)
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
		return s.abort(statusMarshal(errors.New("it is no protobuf message")))
	}
	message, err := proto.Marshal(m)
	switch {
	case err != nil:
		return s.abort(statusMarshal(err))
	case len(message) > min(s.limits.send, wire.MaxMessage):
		return s.abort(statusTooLarge(len(message), min(s.limits.send, wire.MaxMessage)))
	case s.closed:
		return s.abort(status.Error(codes.Internal, "understudy: SendMsg was called after CloseSend"))
	case s.desc.ClientStreams:
		if s.call.Send(s.ctx, message) != nil {
			return io.EOF
		}
		return nil
	case !s.claimStart():
		if <-s.begun; s.failed != nil {
			return s.failed
		}
		return s.abort(status.Errorf(codes.Internal, "understudy: %s takes one message", s.request.Method))
	}
	if err := s.begin(message); err != nil {
		s.end(err)
		return err
	}
	return nil
}

// aborts ends the call with an error that is made here, as gRPC does.
func (s *streamingCall) abort(err error) error {
	s.cancel(&abortedError{err})
	return err
}

// CloseSend implements grpc.ClientStream.
func (s *streamingCall) CloseSend() error {
	if s.desc.ClientStreams {
		s.closed = true
		s.call.Close()
	} else {
		s.failBeforeStart(status.Errorf(codes.Internal, "understudy: %s takes one message", s.request.Method))
	}
	return nil
}

// Header implements grpc.ClientStream: it waits for what the handler sends first, though somebody
// else may receive that. How the call has ended RecvMsg says.
func (s *streamingCall) Header() (metadata.MD, error) {
	select {
	case <-s.headerReady:
		return s.header, nil
	case s.receiving <- struct{}{}:
	}
	defer func() { <-s.receiving }()
	if !s.hasHeader() {
		if message, isMessage, _ := s.recvOutput(); isMessage {
			s.next = append(s.next, message)
		}
	}
	return s.header, nil
}

func (s *streamingCall) hasHeader() bool {
	select {
	case <-s.headerReady:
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
		return s.abort(status.Errorf(codes.ResourceExhausted,
			"understudy: a message has %d bytes; at most %d are received", len(message), s.limits.receive))
	}
	m := messageOf(v)
	if m == nil {
		return s.abort(statusUnmarshal(errors.New("there is no protobuf message to put it into")))
	}
	if err := proto.Unmarshal(message, m); err != nil {
		return s.abort(statusUnmarshal(err))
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
		return nil, s.abort(status.Errorf(codes.Internal, "understudy: %s has sent more than one message",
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
		if message, isMessage, err := s.recvOutput(); isMessage || err != nil {
			return message, err
		}
	}
}

// hears takes what the handler has said next: a message, or its header metadata. In receiving.
func (s *streamingCall) recvOutput() (message []byte, isMessage bool, err error) {
	part, message, err := s.awaitOutput()
	isHeader := err == nil && part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_HEADER
	if !s.hasHeader() { // else it is another one, of a read-only call that has begun anew
		select {
		case <-s.served:
			s.header = s.interceptorHeader
		default:
		}
		if isHeader {
			var handlers metadata.MD
			handlers, err = wire.UnmarshalMetadata(message)
			s.header = metadata.Join(s.header, handlers)
		}
		for _, to := range s.headerDests {
			*to = s.header
		}
		close(s.headerReady)
		if err != nil && isHeader {
			return nil, false, status.Errorf(codes.Internal, "understudy: the header metadata can't be read: %v", err)
		}
	}
	if err != nil {
		<-s.finished
	}
	return message, err == nil && !isHeader, err
}

// receives is Receive of the call, once that has begun.
func (s *streamingCall) awaitOutput() (part pb.StreamMessageType, message []byte, err error) {
	select {
	case <-s.begun:
	default:
		select {
		case <-s.begun:
		case <-s.ctx.Done():
			return part, nil, statusCanceled(s.ctx, false, "nothing was sent yet")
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
