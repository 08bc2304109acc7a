package transport

import (
	"context"
	"errors"
	"io"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/internal/grpcprobe"
	"github.com/understudy-rpc/understudy/internal/method"
	"github.com/understudy-rpc/understudy/internal/protocodec"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/transport/internal/route"
)

// streamingCall is a grpc.ClientStream that survives failovers. Each attempt is a separate gRPC
// stream. One goroutine per call makes the attempts and receives their messages.
type streamingCall struct {
	c          *serviceConn
	ctx        context.Context // the caller's context, with the call's timeouts
	openCtx    context.Context // ctx with the metadata for the attempts; nil until the call begins
	cancel     context.CancelCauseFunc
	desc       *grpc.StreamDesc
	conn       *grpc.ClientConn
	streamer   grpc.Streamer
	opts       []grpc.CallOption // for each attempt
	finish     []func(error)     // run once when the call ends
	limits     limits
	compressor encoding.Compressor // nil if the requests are not compressed
	timeout    *time.Timer         // default timeout; nil if it does not apply

	oversized atomic.Bool // gRPC has rejected a response for its size, so the call has had a header

	// opened receives nil when gRPC has created an attempt's stream, or else the call's status.
	// Only the first value counts. It is nil without per-RPC credentials; see awaitCredentials.
	opened chan error

	// firstMessageKey is the method's key option if that refers to the first message, or else nil.
	firstMessageKey []string

	request          client.Request
	to               destination
	leg              *leg          // the one that makes attempts; nil until the call begins
	lastLinked       *leg          // the newest ended one that link has not skipped
	sendLeg, recvLeg *leg          // the ones that the sending and the receiving goroutine have reached
	begun            chan struct{} // closed when the call has begun or failed to begin
	failed           error         // why the call failed to begin

	closed    bool          // CloseSend was called
	receiving chan struct{} // semaphore for the receiving goroutine; guards recvState
	recvState

	mu      sync.Mutex // guards the fields below
	claimed bool       // a goroutine is responsible for beginning or failing the call
	trailer metadata.MD
}

// A leg is the part of a streaming call that one group serves. A call has several only if groups
// answer its opening with Moved, or the slot of a live read moves.
type leg struct {
	*client.Stream
	group *groupConn

	// next and err are set before ended is closed. See link for later changes of next.
	next   atomic.Pointer[leg]
	err    error         // why there is no next leg after Moved
	ended  chan struct{} // closed when no further leg can be added after this one
	resent chan struct{} // closed when next has the messages of this leg
}

// send passes a message to the first leg, from l on, that has not ended, and returns that leg.
func (l *leg) send(f func(*client.Stream) error) (*leg, error) {
	for {
		err := f(l.Stream)
		if !errors.Is(err, client.ErrEnded) {
			return l, err
		}
		<-l.ended
		next := l.next.Load()
		if next == nil {
			return l, err
		}
		<-l.resent
		l = next
	}
}

// recvState is the receive side of a streamingCall.
type recvState struct {
	served            chan struct{}       // closed when a replica first serves the call
	interceptorHeader metadata.MD         // set by server interceptors; immutable once served is closed
	headerIsFinal     bool                // one of them has sent it; see wire.FinalHeaderKey
	recvCompressor    encoding.Compressor // nil if the responses are not compressed
	headerReady       chan struct{}
	header            metadata.MD    // interceptorHeader plus the handler's; immutable after headerReady
	headerDests       []*metadata.MD // from grpc.Header options; filled before headerReady is closed
	next              [][]byte       // a message that Header read ahead
	replied           bool           // the only response of a client-streaming method was received
	recvErr           error          // why a message could not be received; later calls return it too
	finished          chan struct{}  // closed after the finish callbacks have run
}

func newRecvState() recvState {
	return recvState{served: make(chan struct{}), headerReady: make(chan struct{}), finished: make(chan struct{})}
}

// newStream creates a streaming call that survives failovers. It opens the call at once if it can.
// If the opening needs the caller's first message, SendMsg opens it later.
func (c *serviceConn) newStream(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, streamer grpc.Streamer,
	opts []grpc.CallOption,
) (grpc.ClientStream, error) {
	c.calls.Add(1)
	s := &streamingCall{c: c, desc: desc, conn: conn, streamer: streamer, begun: make(chan struct{}),
		receiving: make(chan struct{}, 1), recvState: newRecvState(), opts: []grpc.CallOption{attemptMarker{}}}
	s.ctx, s.cancel = context.WithCancelCause(ctx)
	stop := context.AfterFunc(c.lifecycle.ctx, func() { s.cancel(nil) })
	s.finish = append(s.finish, func(error) { stop() })
	if _, ok := ctx.Deadline(); !ok && c.cfg.timeout > 0 { // the timer runs only while no replica serves the call
		s.timeout = time.AfterFunc(c.cfg.timeout, func() { s.cancel(errDefaultTimeout) })
	}

	s.request = client.Request{Method: method, Level: c.levelOf(opts), ReadOnly: wire.ReadOnly(method),
		FanOut: c.cfg.fanOut}
	err := c.connect(s.ctx, conn)
	if err == nil { // the service config is available only after connecting
		s.to = newDestination(method, opts)
		s.to.stream = desc
		err = s.configure(opts)
	} else {
		s.takeOptions(opts) // so that end runs the OnFinish callbacks
	}
	if err == nil && desc.ClientStreams {
		err = s.learnKeyOption() // sets s.firstMessageKey if the method's key is in its first message
	}

	// The opening needs the first message if that is the only request, or if it holds the call's
	// key.
	beginsNow := desc.ClientStreams && s.firstMessageKey == nil
	if err == nil && beginsNow {
		err = s.begin(s.ctx, nil)
	}
	if err != nil {
		s.end(err)
		return nil, s.statusOf(err)
	}

	// If the caller never sends that message, the finish callbacks must still run.
	if !beginsNow {
		context.AfterFunc(s.ctx, func() { s.failBeforeStart(s.c.statusUnsent(s.ctx, "nothing was sent yet")) })
		return s, nil
	}

	// As in gRPC, an error from per-RPC credentials fails the creation of the stream.
	if err := s.awaitCredentials(); err != nil {
		return nil, err
	}
	return s, nil
}

// awaitCredentials waits until an attempt has passed the call's per-RPC credentials, if it has any,
// so that the caller receives their error as early as in gRPC. It returns the status of a call that
// has ended instead. Call it at most once, after begin has succeeded.
//
// It does not ask the credentials itself. They would issue two tokens, and would lack what later
// interceptors add to the context.
func (s *streamingCall) awaitCredentials() error {
	if s.opened == nil {
		return nil
	}
	return <-s.opened
}

// reportOpened ends awaitCredentials with err. It does not block.
func (s *streamingCall) reportOpened(err error) {
	select {
	case s.opened <- err:
	default:
	}
}

// configure applies the call options and the method's service config.
func (s *streamingCall) configure(opts []grpc.CallOption) error {
	config := s.conn.GetMethodConfig(s.request.Method)
	if config.Timeout != nil {
		var stop context.CancelFunc
		s.ctx, stop = context.WithTimeout(s.ctx, *config.Timeout)
		s.finish = append(s.finish, func(error) { stop() })
		if s.timeout != nil { // the configured timeout replaces the default
			s.timeout.Stop()
			s.timeout = nil
		}
	}

	s.takeOptions(opts)
	s.opts = append(s.opts, grpc.ForceCodecV2(protocodec.Codec{}))

	// go-grpc-middleware's retry interceptor refuses client streaming, and our attempts are always
	// bidirectional. Disable it for a server-streaming call, which it would accept in plain gRPC.
	if !s.desc.ClientStreams {
		s.opts = append(s.opts, noStreamRetries)
	}

	s.limits = limitsOf(opts, config.MaxReqSize, config.MaxRespSize)
	s.compressor = compressorOf(opts)
	if s.c.credentialsOf(s.conn, opts).exist() {
		s.opened = make(chan error, 1) // lets the caller wait for an error from the per-RPC credentials
	}

	// Replicas decode only protobuf, and would close the session's stream on an invalid method
	// name.
	switch {
	case hasCustomCodec(opts):
		return statusCodec(s.request.Method)
	case !wire.ValidMethod(s.request.Method):
		return statusMethod(s.request.Method)
	}
	return nil
}

// failBeforeStart ends the call if its first message has not been sent yet.
func (s *streamingCall) failBeforeStart(reason error) {
	if s.claimStart() {
		s.failed = reason
		close(s.begun)
		s.end(s.failed)
	}
}

// claimStart returns true to its first caller only, which must then begin or fail the call.
func (s *streamingCall) claimStart() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	first := !s.claimed
	s.claimed = true
	return first
}

// defaultRecvLimit is gRPC's default limit on a received message, in bytes.
const defaultRecvLimit = 4 << 20

// takeOptions separates the options that apply to the whole call from those for each attempt.
func (s *streamingCall) takeOptions(opts []grpc.CallOption) {
	for _, o := range opts {
		switch o := o.(type) {
		case grpc.HeaderCallOption:
			s.headerDests = append(s.headerDests, o.HeaderAddr)
		case grpc.TrailerCallOption:
			s.finish = append(s.finish, func(error) { *o.TrailerAddr = s.trailer })
		case grpc.OnFinishCallOption:
			s.finish = append(s.finish, o.OnFinish)
		case grpc.MaxSendMsgSizeCallOption: // enforced by SendMsg
		case grpc.MaxRecvMsgSizeCallOption: // enforced by RecvMsg, because it does not apply to headers
			s.opts = append(s.opts, grpc.MaxCallRecvMsgSize(max(o.MaxRecvMsgSize, defaultRecvLimit)))
		default:
			s.opts = append(s.opts, o)
		}
	}
}

// begin starts the call. message is the only request of a method without client streaming.
func (s *streamingCall) begin(ctx context.Context, message []byte) error {
	s.openCtx = ctx
	s.request.Message = message
	s.to.message = message
	l, err := s.open(client.Position{})
	if err != nil {
		s.failed = s.statusOf(err)
		close(s.begun)
		return err
	}
	if s.desc.ClientStreams { // otherwise it would never advance, and would retain every later leg
		s.sendLeg = l
	}
	s.recvLeg = l
	close(s.begun)
	go s.run(l, s.c.addWork())
	return nil
}

// open begins a leg at the group that owns the call's key.
//
// ErrPinned means that a slow call blocks the session, so the leg uses an additional one.
func (s *streamingCall) open(from client.Position) (*leg, error) {
	for {
		g, err := s.to.locate(s.openCtx, s.c)
		if err != nil {
			return nil, err
		}
		g.markCalled()
		g.began.Add(1)
		s.request.MayMove = true
		if s.to.group == "" { // a drained group may stop before a stalled stream has received Moved
			s.request.HasMoved = func() bool { return !s.c.currentTable().routesTo(g) }
		}
		call, err := g.client.ResumeStream(s.openCtx, &s.request, from)
		if errors.Is(err, client.ErrPinned) {
			err = g.overflow(&s.request, func(cl *client.Client) (err error) {
				call, err = cl.ResumeStream(s.openCtx, &s.request, from)
				return err
			})
		}
		if err == nil {
			return &leg{Stream: call, group: g, ended: make(chan struct{})}, nil
		}
		g.ended.Add(1)
		moved, ok := errors.AsType[*client.MovedError](err)
		if !ok {
			return nil, err
		}
		s.to.redirect(s.c, moved.Status)
	}
}

// run drives a leg to its end, and ends the call unless another leg follows. It calls done before
// the finish callbacks, because they may close the ClientConn, which waits for done.
//
// Another leg follows if the call's slot has moved.
func (s *streamingCall) run(l *leg, done func()) {
	err := statusExited(s.request.Method) // reported only if an interceptor calls runtime.Goexit
	defer func() {
		l.group.ended.Add(1)
		done()
		if l.next.Load() == nil {
			close(l.ended)
			s.end(err)
		}
	}()
	s.leg = l
	err = l.Run(s)
	if moved, ok := errors.AsType[*client.MovedError](err); ok {
		err = s.reopen(l, moved)
	}
}

// reopen continues the call in a new leg, to which it resends the messages of l. If that fails, it
// records and returns the error.
//
// The group of l does not own the call's slot. l.resent keeps new messages from overtaking the
// resent ones.
func (s *streamingCall) reopen(l *leg, moved *client.MovedError) error {
	l.err = s.c.checkMoved(moved)
	if !errors.Is(l.err, moved) {
		return l.err
	}
	from, ok := l.Position()
	if !ok {
		l.err = errStreamMoved
		return l.err
	}
	messages, closed := l.Unreceived()
	s.to.redirect(s.c, moved.Status)
	to, err := s.open(from)
	l.err = err
	if err != nil {
		return err
	}
	s.link(l, to)
	l.resent = make(chan struct{})
	defer close(l.resent)
	close(l.ended)
	go s.run(to, s.c.addWork())
	for _, message := range messages { // if the call has ended, the receiver gets the reason
		to, _ = to.send(func(st *client.Stream) error { return st.Send(s.ctx, message) })
	}
	if closed {
		_, _ = to.send((*client.Stream).Close)
	}
	return nil
}

// link makes next follow l. If l has nothing for the caller, the earlier legs skip it. A slot that
// has no owner causes a leg per attempt, and a caller that is not receiving would retain them all.
func (s *streamingCall) link(l, next *leg) {
	l.next.Store(next)
	if s.lastLinked == nil || s.desc.ClientStreams || l.HasOutputs() {
		s.lastLinked = l
	} else {
		s.lastLinked.next.Store(next)
	}
}

// statusOf converts the call's error to a status. Errors from gRPC and interceptors are unchanged,
// because a stream's status code makes no promise about execution.
func (s *streamingCall) statusOf(err error) error {
	if e, ok := errors.AsType[*client.Error](err); ok && e.Kind == client.External {
		return e.Cause
	}
	if e, ok := errors.AsType[*client.OmittedError](err); ok {
		return s.statusOversized(e.Size)
	}
	return s.c.statusOf(s.ctx, err)
}

// statusOversized returns the status for a response of size bytes, which exceeds the receive limit.
func (s *streamingCall) statusOversized(size int) error {
	return status.Errorf(codes.ResourceExhausted,
		"understudy: a message has %d bytes; the receive limit is %d, so raise it on the client, or send less",
		size, s.limits.receive)
}

// end runs the finish callbacks and frees the context. It must be called once.
func (s *streamingCall) end(err error) {
	if s.timeout != nil {
		s.timeout.Stop()
	}
	if err != nil {
		err = s.statusOf(err)
	}
	defer s.reportOpened(err)
	defer close(s.finished)
	for _, f := range slices.Backward(s.finish) {
		f(err)
	}
	s.cancel(nil)
}

// Invoke implements client.Attempt. It runs one gRPC stream until it breaks or the call ends.
func (s *streamingCall) Invoke(ctx context.Context, replica string, h wire.Header) client.AttemptResult {
	to := &route.Choice{Group: s.leg.group.id, Replica: replica, AnswerKey: wire.HeaderKey}
	config := s.conn.GetMethodConfig(s.request.Method)
	l := limitsOf(nil, config.MaxReqSize, config.MaxRespSize)
	h.BodyFollows = min(l.send, l.receive) < maxSizeWithHeader // the header could push a message over a limit

	// A limit of 0 in the header would mean that the client declares none.
	h.ReceiveLimit = uint32(min(max(s.limits.receive, 1), math.MaxInt32))
	ctx = withHeader(to.WithParent(ctx), &h)
	// Always open a bidirectional stream, or gRPC would reject the extra control messages.
	both := &grpc.StreamDesc{StreamName: s.desc.StreamName, ClientStreams: true, ServerStreams: true}
	stream, err := s.streamer(ctx, both, s.conn, s.request.Method, s.opts...)
	if err != nil {
		return client.AttemptResult{Err: err, Failure: failureOf(err), Sent: to.Picked()}
	}
	s.reportOpened(nil)
	s.leg.SetCarrier(&carrier{call: s, stream: stream, separateBody: h.BodyFollows})
	if s.desc.ClientStreams {
		go s.leg.Flush() // the primary may read the inputs only once this goroutine reads the outputs
	} else {
		s.leg.Flush()
	}
	if header, err := stream.Header(); err == nil && header != nil { // a serving replica sends it immediately
		s.leg.MarkServed()
		select {
		case <-s.served:
		default:
			s.recordHeader(header)
			close(s.served)
		}
		if s.timeout != nil {
			s.timeout.Stop()
			defer s.timeout.Reset(s.c.cfg.timeout)
		}
	}
	raw := wire.Raw{Header: &wire.Header{StreamFields: new(wire.StreamFields)}} // reused for every message
	for err == nil {
		err = s.receive(stream, replica, &raw)
	}
	return s.attemptResult(stream, err, to)
}

// recordHeader stores the gRPC header of the first attempt that a replica serves.
func (s *streamingCall) recordHeader(header metadata.MD) {
	_, s.headerIsFinal = header[wire.FinalHeaderKey]
	if names := header[wire.CompressorKey]; len(names) > 0 {
		s.recvCompressor = encoding.GetCompressor(names[0])
	}
	delete(header, wire.FinalHeaderKey)
	delete(header, wire.CompressorKey)
	client.ReportServed(s.ctx, header)
	s.interceptorHeader = header
}

// receive reads and processes one message of an attempt.
//
// With BodyFollows, the body is a gRPC message of its own, so that the header does not count
// against its size limit.
func (s *streamingCall) receive(stream grpc.ClientStream, replica string, raw *wire.Raw) error {
	h := raw.Header
	raw.Init(nil)
	raw.Header = h
	if err := stream.RecvMsg(raw); err != nil {
		return err
	}
	if !raw.HasHeader || raw.Malformed() != nil || h.SourceEpoch == 0 { // epoch 0 is a request header echoed back
		return errNoHeader
	}
	if h.BodyFollows {
		raw.Init(nil)
		if err := stream.RecvMsg(raw); err != nil {
			s.oversized.Store(grpcprobe.IsReceiveLimit(status.Convert(err).Message()))
			return err
		}
		raw.Header = h
	}
	if !s.leg.HandleOutput(h, raw.Bytes, replica) {
		return errAttemptAbandoned
	}
	return nil
}

var (
	errNoHeader         = errors.New("stream message has no valid header")
	errAttemptAbandoned = errors.New("the attempt was abandoned")
)

// attemptResult builds an attempt's result from its gRPC stream's final error and trailer.
func (s *streamingCall) attemptResult(stream grpc.ClientStream, err error, to *route.Choice) client.AttemptResult {
	a := client.AttemptResult{Err: err, Sent: to.Picked(), Resent: to.Resent()}
	switch {
	case errors.Is(err, errAttemptAbandoned):
		a.Failure = client.FailureCanceled // this client canceled the attempt
		return a
	case errors.Is(err, errNoHeader):
		a.Err = nil
		a.HeaderErr = err
		return a
	case errors.Is(err, io.EOF):
		a.Err = nil
	}
	a.Failure = failureOf(a.Err)
	trailer := stream.Trailer()
	if len(trailer[wire.HeaderKey]) == 0 {
		return a
	}
	readTrailer(&a, trailer, &wire.Header{StreamFields: new(wire.StreamFields)})
	delete(trailer, wire.HeaderKey)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.trailer = trailer
	return a
}

// carrier is the send side of an attempt's gRPC stream.
type carrier struct {
	call         *streamingCall
	stream       grpc.ClientStream
	separateBody bool // the configured size limits are too small for header and body together
}

// Send implements client.Carrier.
func (c *carrier) Send(h *wire.Header, message []byte) error {
	err := c.send(h, message)
	if err == nil || errors.Is(err, io.EOF) { // after io.EOF, the receive loop gets the status
		return err
	}
	if f := failureOf(err); f != client.FailureUnavailable && f != client.FailureCanceled {
		_ = c.call.abort(err) // gRPC or an inner interceptor would reject a retry too
	}
	return err
}

func (c *carrier) send(h *wire.Header, message []byte) error {
	var raw wire.Raw
	h.BodyFollows = c.separateBody || len(message) > wire.MaxInMessage
	if !h.BodyFollows {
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

// SendMsg implements grpc.ClientStream. After the call ends it returns io.EOF, and RecvMsg returns
// the status.
func (s *streamingCall) SendMsg(v any) error {
	if s.closed {
		return s.abort(status.Error(codes.Internal, "understudy: SendMsg was called after CloseSend"))
	}

	m := messageOf(v)
	if m == nil && v != nil { // as in gRPC, nil is an empty message
		return s.abort(statusMarshal(errors.New("not a protobuf message")))
	}
	message, err := wire.MarshalInput(m)
	switch size := wire.TransmittedSize(message, s.compressor, s.limits.send); {
	case err != nil:
		return s.abort(statusMarshal(err))
	case size > s.limits.send:
		return s.abort(statusTooLarge(size, s.limits.send))
	case len(message) > wire.MaxMessage:
		return s.abort(statusTooLarge(len(message), wire.MaxMessage))
	case s.desc.ClientStreams && s.ctx.Err() != nil:
		return io.EOF
	case s.desc.ClientStreams:
		if s.sendLeg == nil {
			// The call is not open yet, because its key, which selects the shard, is in this first
			// message.
			if err := s.beginWithFirst(m, message); err != nil {
				return err
			}
		}

		// send moves on to the next leg if the call was redirected to another shard.
		s.sendLeg, err = s.sendLeg.send(func(st *client.Stream) error { return st.Send(s.ctx, message) })
		if err != nil {
			return io.EOF
		}
		return nil
	case !s.claimStart():
		// The method takes one request, which opens the call. But an earlier SendMsg has opened it
		// already, or it has failed before opening.
		<-s.begun
		if s.failed != nil {
			return s.failed
		}
		return s.abort(status.Errorf(codes.Internal,
			"understudy: %s takes one message; call SendMsg exactly once", s.request.Method))
	}

	// The only request travels in the call's opening.
	err = s.begin(s.ctx, message)
	if err == nil {
		return s.awaitCredentials() // generated code returns this error in place of the stream
	}

	s.end(err)
	if e, ok := errors.AsType[*client.Error](err); ok && e.Kind == client.TooLarge {
		return nil // as in gRPC, RecvMsg reports the server's limit
	}
	return s.failed
}

// abort ends the call with a local error, as gRPC does, and returns that error.
func (s *streamingCall) abort(err error) error {
	s.cancel(&abortedError{err})
	return err
}

// CloseSend implements grpc.ClientStream.
//
// With client streaming, sendLeg is nil while the call waits for its first message, which holds its
// key. Any other call fails here only if its one request was never sent.
func (s *streamingCall) CloseSend() error {
	switch {
	case s.desc.ClientStreams && s.sendLeg == nil:
		s.closed = true
		s.failBeforeStart(method.ErrNoFirstMessage)
	case s.desc.ClientStreams:
		s.closed = true
		s.sendLeg, _ = s.sendLeg.send((*client.Stream).Close)
	default:
		s.failBeforeStart(status.Errorf(codes.Internal,
			"understudy: %s takes one message; call SendMsg exactly once", s.request.Method))
	}
	return nil
}

// Header implements grpc.ClientStream. It waits for the handler's first output, which a concurrent
// RecvMsg may read. It returns nil if the call ends without a header, and leaves errors to RecvMsg.
//
// The header has two parts. That of the server's interceptors arrives when a replica admits the
// call, which closes s.served. The handler's part is replicated, and arrives as its first output.
func (s *streamingCall) Header() (metadata.MD, error) {
	select {
	case <-s.served:
	case <-s.finished:
	}

	// headerIsFinal means that an interceptor has called SendHeader. As in gRPC, the handler can
	// then add nothing, so do not wait for it.
	if s.isServed() && s.headerIsFinal {
		return s.interceptorHeader.Copy(), nil
	}

	// Only the holder of s.receiving may read the first output. If a concurrent RecvMsg has it,
	// wait for the header alone, because RecvMsg keeps it until a message arrives.
	select {
	case <-s.headerReady:
	case s.receiving <- struct{}{}:
		s.readHeader()
		<-s.receiving
	}

	// Copy would turn nil into an empty header.
	if s.header == nil {
		return nil, nil
	}
	return s.header.Copy(), nil
}

// readHeader reads the first output, unless that was done before. The caller holds s.receiving.
func (s *streamingCall) readHeader() {
	if s.hasHeader() {
		return
	}
	if message, isMessage, _ := s.recvOutput(); isMessage {
		s.next = append(s.next, message)
	}
}

func (s *streamingCall) isServed() bool {
	select {
	case <-s.served:
		return true
	default:
		return false
	}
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
	s.receiving <- struct{}{}
	defer func() { <-s.receiving }()
	if s.replied {
		return io.EOF
	}
	err := s.decodeNext(v)
	if s.desc.ServerStreams {
		return err
	}
	if errors.Is(err, io.EOF) {
		return status.Errorf(codes.Internal,
			"understudy: %s has sent no message; expected exactly one response", s.request.Method)
	}
	if err != nil {
		return err
	}
	// Wait for the status, because the caller does not call RecvMsg again.
	s.replied = true
	switch err := s.decodeNext(v); {
	case err == nil:
		return s.failReceive(status.Errorf(codes.Internal,
			"understudy: %s has sent more than one message; expected exactly one response",
			s.request.Method))
	case errors.Is(err, io.EOF):
		return nil
	default:
		return err
	}
}

// decodeNext decodes the next message into v. The caller holds s.receiving.
func (s *streamingCall) decodeNext(v any) error {
	if s.recvErr != nil {
		return s.recvErr
	}

	message, err := s.nextMessage()
	switch {
	case isOmitted(err):
		s.recvErr = s.statusOf(err)
	case err != nil:
		return err
	default:
		s.recvErr = s.decode(message, v)
	}

	if s.recvErr != nil {
		return s.failReceive(s.recvErr)
	}
	return nil
}

// failReceive aborts the call with an error of RecvMsg, and returns that error. It waits for the
// finish callbacks, or they would write a grpc.Trailer destination while the caller reads it. The
// callbacks run once the attempt's interceptors have returned.
func (s *streamingCall) failReceive(err error) error {
	err = s.abort(err)
	<-s.finished
	return err
}

// isOmitted reports whether err stands for a response that the primary has omitted for its size.
// The call stays open until RecvMsg reaches that response, as it does in gRPC.
func isOmitted(err error) bool {
	_, ok := errors.AsType[*client.OmittedError](err)
	return ok
}

// decode applies the receive limit to a message, and unmarshals it into v.
func (s *streamingCall) decode(message []byte, v any) error {
	size := wire.ReceivedSize(message, s.recvCompressor, s.limits.receive)
	if size > s.limits.receive { // the primary of an earlier build does not omit such a message
		return s.statusOversized(size)
	}
	m := messageOf(v)
	if m == nil {
		return statusUnmarshal(errors.New("the destination is not a protobuf message"))
	}
	if err := proto.Unmarshal(message, m); err != nil {
		return statusUnmarshal(err)
	}
	return nil
}

// nextMessage returns the next message, or io.EOF after success. The caller holds s.receiving.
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

// recvOutput reads the handler's next output, which is a message or its header metadata. The caller
// holds the semaphore s.receiving.
//
// The first output, or the end of the call, also completes the header that the caller sees: the
// metadata of the server's interceptors, plus the handler's if the output is that.
func (s *streamingCall) recvOutput() (message []byte, isMessage bool, err error) {
	part, message, err := s.awaitOutput()
	hasOutput := err == nil || isOmitted(err) // the primary omits a message that exceeds the receive limit
	isHeader := err == nil && part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_HEADER
	isMessage = err == nil && !isHeader

	// Do this once. A read-only handler restarts after a failover, and sends its header again.
	if !s.hasHeader() {
		s.takeInterceptorHeader(hasOutput, isMessage)

		// headerIsFinal means that an interceptor has called SendHeader. As in gRPC, the handler
		// can then add nothing.
		if isHeader && !s.headerIsFinal {
			var handlers metadata.MD
			handlers, err = wire.UnmarshalMetadata(message)
			s.header = metadata.Join(s.header, handlers)
		}

		for _, to := range s.headerDests { // from grpc.Header options
			*to = s.header
		}
		close(s.headerReady)
		if err != nil && isHeader {
			return nil, false, status.Errorf(codes.Internal, "understudy: decode header metadata: %v", err)
		}
	}

	// The call has ended. Its finish callbacks must fill a grpc.Trailer destination before the
	// caller reads it.
	if !hasOutput {
		<-s.finished
	}
	return message, isMessage, err
}

// takeInterceptorHeader sets s.header to the header of the server's interceptors, if a plain gRPC
// server would have sent it. hasOutput is false if the call has ended without any output. isMessage
// is set if the first output is a message. The caller holds s.receiving.
func (s *streamingCall) takeInterceptorHeader(hasOutput, isMessage bool) {
	// A replica sends a header whenever it admits a call (isServed). A plain server sends one only
	// if the handler has sent something, even a message that was too large to receive, or if an
	// interceptor has called SendHeader (headerIsFinal) or has set metadata.
	if s.isServed() {
		handlerHasSent := hasOutput || s.oversized.Load()
		interceptorHasHeader := s.headerIsFinal || hasUserKeys(s.interceptorHeader)
		if handlerHasSent || interceptorHasHeader {
			s.header = s.interceptorHeader
		}
	}

	// An entry replica should not send its stock client an empty header explicitly. gRPC adds one
	// to the first message, and sends none if that message exceeds the send limit.
	forwardsMessage := s.c.cfg.forwarding && isMessage
	if forwardsMessage && !s.headerIsFinal && !hasUserKeys(s.header) {
		s.header = nil
	}
}

// hasUserKeys reports whether a header has keys besides those that gRPC adds.
func hasUserKeys(header metadata.MD) bool {
	for key := range header {
		if key != "content-type" && key != "grpc-accept-encoding" {
			return true
		}
	}
	return false
}

// awaitOutput returns the handler's next output. It first waits for s.begun, because a call may
// open only with the caller's first SendMsg. s.failed is set if it could not open.
func (s *streamingCall) awaitOutput() (part pb.StreamMessageType, message []byte, err error) {
	// Prefer begun if both are ready: a call that has begun must not report that nothing was sent.
	select {
	case <-s.begun:
	default:
		select {
		case <-s.begun:
		case <-s.ctx.Done():
			return part, nil, s.c.statusUnsent(s.ctx, "nothing was sent yet")
		}
	}
	if s.failed != nil {
		return part, nil, s.failed
	}

	// Convert errors to a status, except two that callers test for: io.EOF, and the marker for a
	// message that the primary has omitted because it exceeds the receive limit.
	part, message, err = s.receiveFromLegs()
	if err != nil && !errors.Is(err, io.EOF) && !isOmitted(err) {
		err = s.statusOf(err)
	}
	return part, message, err
}

// receiveFromLegs returns the next output, skipping the legs that ended with Moved.
func (s *streamingCall) receiveFromLegs() (part pb.StreamMessageType, message []byte, err error) {
	for ; ; s.recvLeg = s.recvLeg.next.Load() {
		part, message, err = s.recvLeg.Receive()
		if _, moved := errors.AsType[*client.MovedError](err); !moved {
			return part, message, err
		}
		<-s.recvLeg.ended
		if s.recvLeg.next.Load() == nil {
			return part, nil, s.recvLeg.err
		}
	}
}
