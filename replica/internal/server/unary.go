package server

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// A unary call takes these steps at the primary:
//
//	decode → admit → the user's interceptors → order → execute → release → encode

// carrier is the transport of one attempt of a unary call: rpcCarrier or muxCarrier.
type carrier interface {
	// config returns the configuration of the server that received the call.
	config() *Config
	// decode fills in c.header.
	decode(ctx context.Context, c *call) error
	// release waits until it is safe to send the reply to the client, and completes c.replyHeader.
	release(ctx context.Context, c *call) error
	// encode returns the trailer to send, given the handler's.
	encode(c *call, trailer metadata.MD) metadata.MD
}

// call is the state of one attempt of a unary call as it passes through the interceptor chain.
type call struct {
	carrier carrier
	request []byte                      // as received
	header  wire.Header                 // the request's
	chain   grpc.UnaryServerInterceptor // the server's
	entered atomic.Bool                 // interceptUnary is running
	waited  atomic.Uint32               // microseconds for which other calls delayed it

	// invocation holds the user's handler and the request as decoded before any interceptor ran.
	invocation executor.Invocation

	// req is valid after admission.
	req member.Request

	// result is set once. It is atomic because an interceptor may return before the handler does.
	result     atomic.Pointer[result]
	turnResult result // storage for result, except in read-only calls

	raw         wire.Raw // passes bytes through the gRPC codec: first the request, then the reply
	replyHeader wire.Header
}

// result is the outcome of a handler.
type result struct {
	reply *executor.Reply
	value any // the response message
}

// callKey passes the call through the context, the only way across gRPC's interceptor chain.
type callKey struct{}

func callFrom(ctx context.Context) *call {
	c, _ := ctx.Value(callKey{}).(*call)
	return c
}

// isReadOnly reports whether the request is served without being ordered.
func (c *call) isReadOnly() bool { return c.header.SeqNum == 0 }

// serveUnary decodes c.request and runs the call through the interceptor chain.
func (s *Server) serveUnary(ctx context.Context, c *call) (any, error) {
	caller, message, err := wire.SplitMetadata(c.request)
	if err != nil {
		return nil, errHeader(err)
	}
	if err := s.config.checkCaller(ctx, caller); err != nil {
		return nil, err
	}
	c.invocation.Caller, c.invocation.Message = caller, message
	return c.invocation.Method.Invoke(ctx, message, runChain)
}

// runChain runs the server's interceptors with call.turn as the innermost handler.
func runChain(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	c := callFrom(ctx)
	c.invocation.Req, c.invocation.Handler = req, handler
	return c.chain(ctx, req, info, c.turn)
}

// interceptUnary is the library's link in the server's interceptor chain.
func (s *Server) interceptUnary(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler,
) (any, error) {
	if s.app.Method(info.FullMethod) == nil && !s.config.forwarded {
		s.unreplicatedCalls.Add(1)
		defer s.unreplicatedCalls.Add(-1)
		return next(ctx, req)
	}
	c := callFrom(ctx)
	if c == nil && s.isStock(ctx) {
		return next(ctx, req)
	}
	if c == nil {
		return nil, status.Error(codes.Internal, "understudy: the service was not registered through Replica.Registrar")
	}
	if c.entered.Swap(true) { // admitting the request again would make it wait for itself
		return nil, errInstalledTwice
	}
	defer c.entered.Store(false) // an earlier interceptor may retry
	if err := c.carrier.decode(ctx, c); err != nil {
		return nil, err
	}
	if err := wire.CheckRequest(&c.header); err != nil {
		return nil, errHeader(err)
	}
	m := s.member.Load()
	res, err := c.process(ctx, m, req, next)
	return c.respond(ctx, m, res, err)
}

// process admits the request (FIG. 9). It passes a new request down the chain to turn, and answers
// a duplicate from the reply log. The result has no recorded reply if the attempt was rejected.
//
// If ctx ends before the request is ordered, it is never executed. Afterwards only the reply is
// lost.
func (c *call) process(ctx context.Context, m *member.Member, req any, next grpc.UnaryHandler) (result, error) {
	method, payload := c.invocation.Method, c.request
	switch {
	case m == nil:
		return result{}, member.ErrNotPrimary
	case len(payload) > wire.MaxMessage: // too large to send between replicas
		return result{}, errRequestTooLarge(len(payload))
	case !c.isReadOnly() && method == readIndexMethod:
		return result{}, errHeader(errors.New("a read index cannot be ordered"))
	case c.isReadOnly() && !method.ReadOnly:
		return result{}, errHeader(errors.New("request has no seqNum, but its method is not read-only"))
	}
	orderedAt, err := m.Admit(ctx, &c.req, &c.header, len(payload))
	if err != nil {
		return result{}, err
	}
	if orderedAt > 0 {
		m.Stats.Duplicates.Add(1)
		if method.ReadOnly {
			return c.repeatRead(ctx, m, orderedAt, req, next)
		}
		return c.awaitLogged(ctx, m, orderedAt)
	}
	if !c.isReadOnly() {
		c.req.Message = m.Message(c.req.MessageID, c.req.AnsweredUpTo, method.Name, payload)
	}
	value, dropped, err := c.runInterceptors(ctx, req, next)
	switch executed := c.result.Load(); {
	case executed != nil:
		if err == nil && value == executed.value { // not replaced, so reuse the marshalled bytes
			c.raw.Init(executed.reply.Payload)
			value = &c.raw
		}
		return result{executed.reply, value}, err
	case dropped: // an interceptor answered instead of the handler
		return result{value: value}, err
	default: // an interceptor returned while the handler is still running
		return c.awaitLogged(ctx, m, 0)
	}
}

// runInterceptors calls the rest of the chain. However that ends, a request that is not ordered by
// then is dropped.
func (c *call) runInterceptors(
	ctx context.Context, req any, next grpc.UnaryHandler,
) (value any, dropped bool, err error) {
	returned := false
	defer func() {
		if !returned || c.result.Load() == nil {
			dropped = c.req.Drop()
		}
	}()
	value, err = next(ctx, req)
	returned = true
	return value, false, err
}

// turn is the innermost link of the chain.
func (c *call) turn(ctx context.Context, req any) (any, error) {
	switch {
	case !c.req.Admitted():
		return nil, errMissingInterceptor("Unary")
	case req != c.invocation.Req:
		return nil, errRequestReplaced(c.invocation.Method.Name)
	}
	if err := c.carrier.config().authorize(ctx, c.invocation.Method, c.invocation.Caller); err != nil {
		return nil, err
	}
	switch {
	case c.isReadOnly():
		return c.read(ctx)
	case c.invocation.Method.ReadOnly:
		return c.readOrdered(ctx)
	}
	return c.order(ctx)
}

// order orders the request (FIG. 7) and runs the handler.
func (c *call) order(ctx context.Context) (any, error) {
	t, err := c.req.TakeTurn(ctx)
	if err != nil {
		if postponed, ok := err.(member.PostponedError); ok {
			c.result.Store(&result{reply: postponed.Reply})
		}
		if first := c.result.Load(); first != nil { // an interceptor invoked the handler twice
			return first.value, first.reply.Err()
		}
		return nil, err
	}
	c.turnResult.reply = new(executor.Reply)
	defer func() { // even if the handler panics or exits the goroutine
		c.waited.Store(uint32(min(t.Waited(), time.Hour).Microseconds()))
		c.result.Store(&c.turnResult)
		c.req.EndTurn(t)
	}()
	c.turnResult.value = t.Invoke(ctx, &c.invocation, c.turnResult.reply)
	return c.turnResult.value, c.turnResult.reply.Err()
}

// executeRead executes a read-only method between turns.
func (c *call) executeRead(ctx context.Context) (*result, error) {
	var res struct {
		result
		storage executor.Reply
	}
	res.reply = &res.storage
	value, err := c.req.Read(ctx, &c.invocation, res.reply)
	if err != nil {
		return nil, err
	}
	res.value = value
	return &res.result, nil
}

// read serves a request that is not ordered.
func (c *call) read(ctx context.Context) (any, error) {
	execute := c.executeRead
	if c.carrier.config().forwarded {
		execute = c.executeForwardedRead
	}
	res, err := execute(ctx)
	if err != nil {
		return nil, err
	}
	if !c.result.CompareAndSwap(nil, res) {
		first := c.result.Load() // an interceptor invoked the handler twice
		return first.value, first.reply.Err()
	}
	return res.value, res.reply.Err()
}

// awaitLogged waits until the reply log has the result of an ordered request.
func (c *call) awaitLogged(ctx context.Context, m *member.Member, at orderstate.OrderNum) (result, error) {
	switch logged := m.Executor.AwaitReply(ctx, c.req.MessageID, at); {
	case logged == nil:
		return result{}, member.WaitError(ctx)
	case logged.Discarded:
		return result{}, member.ErrReplyDiscarded
	default:
		c.raw.Init(logged.Payload)
		return result{logged, &c.raw}, logged.Err()
	}
}

// respond releases the reply (FIG. 8) or rejects the attempt, and sets the response metadata.
func (c *call) respond(ctx context.Context, m *member.Member, res result, err error) (any, error) {
	var trailer metadata.MD
	if res.reply == nil {
		err = c.reject(m, err)
	} else {
		c.replyHeader = wire.Header{OrderNum: res.reply.OrderNum, Code: wire.StatusCode(uint32(status.Code(err))),
			Moved: res.reply.Moved, Retryable: res.reply.Retryable}
		if releaseErr := c.carrier.release(ctx, c); releaseErr != nil {
			res.value, err = nil, c.reject(m, releaseErr)
		} else {
			_ = grpc.SetHeader(ctx, res.reply.Header) // fails if an interceptor has sent the header
			trailer = res.reply.Trailer
		}
	}
	if err := grpc.SetTrailer(ctx, c.carrier.encode(c, trailer)); err != nil {
		return nil, status.Errorf(codes.Internal, "understudy: %v", err)
	}
	return res.value, err
}

// reject puts the reason and the current epoch into the reply header, and returns the call's error.
func (c *call) reject(m *member.Member, err error) error {
	c.replyHeader = wire.Header{}
	if m != nil {
		c.replyHeader.SourceEpoch = m.Reject(&c.req)
	}
	if r, ok := err.(*member.RejectedError); ok {
		c.replyHeader.RejectReason = r.Reason
		return r.GRPCStatus().Err()
	}
	return err
}
