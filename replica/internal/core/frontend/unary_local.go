package frontend

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
)

// If the entry replica is the primary, its forwarding session passes each attempt of a unary call
// to ServeLocal instead of a socket. Only the carrier differs, so the forwarding rules apply
// unchanged, and the session retries at the next primary if this one is replaced.

// localCarrier carries an attempt within the process. Both headers stay decoded.
type localCarrier struct{ server *Server }

func (c localCarrier) config() *Config { return &c.server.config }

// size is normally 0, because the stock client's call is charged for the same memory. An unverified
// read is charged to its connection, so the attempt must count against the principal's share.
func (localCarrier) size(ctx context.Context, request int) int {
	if ctx.Value(stockRPCKey{}) == nil {
		return 0
	}
	return admission.Overhead + request
}

func (localCarrier) decode(context.Context, *call) error { return nil }
func (localCarrier) encode(*call) metadata.MD            { return nil }

func (localCarrier) hold(ctx context.Context, c *call) error {
	return c.req.Reply(ctx, c.header.HeldUpTo, &c.replyHeader, member.RPC{}) // grants no multiplexing
}

// ServeLocal serves one attempt of a call that this replica forwards to itself. s must be the
// result of NewForwarded. ServeLocal returns the reply and its protocol header, or nil if ctx ends
// first. The outgoing metadata of ctx becomes the call's incoming metadata.
func (s *Server) ServeLocal(ctx context.Context, method string, request []byte, h wire.Header) (
	*pb.Reply, *wire.Header,
) {
	c := &localCall{Context: ctx, values: context.Background(), done: make(chan struct{})}
	c.carrier = localCarrier{s}
	c.chain = s.interceptForwarded
	c.request = request
	c.header = h
	c.invocation.Method = readIndexMethod
	if method != wire.ReadIndexMethod {
		c.invocation.Method = s.app.Method(method) // the entry replica has found it there
	}
	if rpc, isRead := ctx.Value(stockRPCKey{}).(context.Context); isRead {
		c.values = context.WithValue(context.WithoutCancel(rpc), stockRPCKey{}, rpc)
	}
	if md, _ := metadata.FromOutgoingContext(ctx); len(md) > 0 {
		c.values = metadata.NewIncomingContext(c.values, md)
	}
	// A handler that hangs must not keep the caller from retrying at the next primary.
	s.localWorkers.Go(func() { c.serve(s) })
	select {
	case <-c.done:
		return &c.reply, &c.replyHeader
	case <-ctx.Done():
		return nil, nil
	}
}

// CloseLocal frees the idle goroutines of ServeLocal.
func (s *Server) CloseLocal() { s.localWorkers.Close() }

// localCall is an attempt that ServeLocal serves. It is also its own grpc.ServerTransportStream,
// and its own context, which ends with the stock client's. Only an unverified read has that one's
// values.
type localCall struct {
	call
	response
	context.Context
	values context.Context

	done  chan struct{} // closed when reply and replyHeader are complete
	reply pb.Reply
}

func (c *localCall) serve(s *Server) {
	var value any
	var err error
	returned := false
	defer func() { // handles runtime.Goexit; a panic crashes the process, as in plain gRPC
		if !returned {
			err = c.exitStatus().Err()
		}
		message, err := marshalResponse(value, err)
		_ = c.encode(&c.reply, message, err)
		close(c.done)
	}()
	value, err = s.serveUnary(c, &c.call)
	returned = true
}

// Value implements context.Context.
func (c *localCall) Value(key any) any {
	switch {
	case key == (callKey{}):
		return &c.call
	case turn.IsStreamKey(key):
		return grpc.ServerTransportStream(c)
	}
	return c.values.Value(key)
}

// AfterFunc lets package context propagate a cancellation without a goroutine.
func (c *localCall) AfterFunc(f func()) (stop func() bool) { return context.AfterFunc(c.Context, f) }

// Method implements grpc.ServerTransportStream.
func (c *localCall) Method() string { return c.invocation.Method.Name }
