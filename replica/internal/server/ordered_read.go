package server

import (
	"context"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// A client that is detached from a backup sends its read-only calls as ordered requests. The log
// entry only confirms that the primary was current after the call began. The handler runs at the
// primary like any other read, because it may depend on context values that no backup has.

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
