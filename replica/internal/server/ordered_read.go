package server

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// A client that is detached from a backup sends its read-only calls as ordered requests. The log
// entry only confirms that the primary was current after the call began. The handler runs at the
// primary like any other read, because it may depend on context values that no backup has.

// errReadNotLogged is the logged reply of an ordered read. A caller receives it only if an
// interceptor returns while the handler is still running.
var errReadNotLogged = status.Error(codes.Unavailable, "understudy: the read-only call was interrupted; retry it")

// skipOrderedReads wraps the replicated interceptors, so that the log entry of a read-only method
// runs no user code.
func (s *Server) skipOrderedReads(next grpc.UnaryServerInterceptor) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
		if s.app.Method(info.FullMethod).ReadOnly && turn.FromContext(ctx).Effects != nil {
			return nil, errReadNotLogged
		}
		return next(ctx, req, info, handler)
	}
}

// readOrdered runs a read-only handler, and makes its reply depend on the request's log entry.
func (c *call) readOrdered(ctx context.Context) (any, error) {
	res, err := c.executeRead(ctx)
	if err != nil {
		return nil, err
	}
	if c.result.Load() == nil {
		if _, err := c.order(ctx); c.result.Load() == nil {
			return nil, err
		}
	}
	res.reply.OrderNum = max(res.reply.OrderNum, c.result.Load().reply.OrderNum)
	c.result.Store(res)
	return res.value, res.reply.Err()
}

// repeatRead answers the retry of a read that is already in the log at the given order number.
func (c *call) repeatRead(
	ctx context.Context, m *member.Member, at orderstate.OrderNum, req any, next grpc.UnaryHandler,
) (result, error) {
	logged, err := c.awaitLogged(ctx, m, at)
	if logged.reply == nil {
		return logged, err
	}
	c.result.Store(&logged)
	value, err := next(ctx, req)
	res := c.result.Load()
	if _, rejected := err.(*member.RejectedError); rejected {
		return result{}, err
	}
	if err == nil && value == res.value { // the message may alias the state, so send the marshalled bytes
		c.raw.Init(res.reply.Payload)
		value = &c.raw
	}
	return result{res.reply, value}, err
}
