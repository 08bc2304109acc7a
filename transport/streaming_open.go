package transport

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/internal/protocodec"
	"github.com/understudy-rpc/understudy/internal/wire"
)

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
