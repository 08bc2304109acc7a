package replica

import (
	"context"
	"errors"

	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// handle is the front door, behind the first of a server's interceptors: it does FIG. 9 on the
// request's header, answers duplicates from the reply log, lets a fresh request go down the chain
// to its turn, and makes the reply's header (FIG. 8). The request's header has passed
// wire.CheckRequest; next is the rest of the chain.
//
// When ctx ends before the request has its turn, it is never executed; afterwards it is, and only
// its reply is lost.
func (r *Replica) handle(ctx context.Context, c *call, next func(context.Context) (any, error)) outcome {
	in := r.current()
	if in == nil {
		return c.refused(member.ErrNotPrimary)
	}
	method, payload := c.invocation.Method, c.request.Bytes
	if len(payload) > wire.MaxMessage { // the replicas couldn't send it each other
		return c.refusedBy(in, errRequestTooLarge(len(payload)))
	}
	if c.reads() && !method.Reads {
		return c.refusedBy(in, errHeader(errors.New("a request without a seqNum, of a method that isn't read-only")))
	}
	before, err := in.m.Admit(ctx, &c.asks, &c.header, len(payload))
	if err != nil {
		return c.refusedBy(in, err)
	}
	if before > 0 {
		r.stats.Duplicates.Add(1)
	} else {
		if !c.reads() {
			c.asks.Message = in.m.Message(c.asks.MessageID, c.asks.AnsweredUpTo, method.Name, payload)
		}
		done := c.through(ctx, next)
		switch {
		case done.result != nil:
			return c.leaves(ctx, in, done.result.said.OrderNum, c.outcome(done))
		case done.gone: // an interceptor has answered, and it won't be executed
			o := c.refusedBy(in, done.err)
			o.reply = done.value
			return o
		}
		// An interceptor hasn't waited for the turn, which goes on: its reply is the one.
	}
	switch said := in.machine.Await(ctx, c.asks.MessageID, before); {
	case said == nil:
		return c.refusedBy(in, member.GaveUp(ctx))
	case said.Ended:
		return c.refusedBy(in, member.ErrNotKept)
	default:
		return c.leaves(ctx, in, said.OrderNum,
			outcome{reply: c.says(said), err: said.Err(), header: said.Header, trailer: said.Trailer})
	}
}

// refused answers a request that wasn't executed by this RPC.
func (c *call) refused(err error) outcome {
	c.replyHeader = wire.Header{}
	if r, ok := err.(*member.RefusedError); ok {
		c.replyHeader.Refusal = r.Refusal
		err = r.GRPCStatus().Err()
	}
	return outcome{err: err}
}

// refusedBy is refused, and tells the source of the epoch.
func (c *call) refusedBy(in *incarnation, err error) outcome {
	o := c.refused(err)
	c.replyHeader.SourceEpoch = in.m.Refuse(&c.asks)
	return o
}

// leaves lets a reply leave, once it may, with its header.
func (c *call) leaves(ctx context.Context, in *incarnation, at orderstate.OrderNum, o outcome) outcome {
	c.replyHeader = wire.Header{OrderNum: at, Code: wire.StatusCode(uint32(status.Code(o.err)))}
	if c.multiplexed {
		return o
	}
	if err := c.asks.Reply(ctx, c.header.HeldUpTo, &c.replyHeader); err != nil {
		return c.refusedBy(in, err)
	}
	return o
}

// through calls the rest of the chain. A call that isn't ordered when that is done never will be.
func (c *call) through(ctx context.Context, next func(context.Context) (any, error)) (done chained) {
	returned := false
	defer func() { // whatever an interceptor does
		if done.result = c.result.Load(); done.result != nil && returned {
			return // it doesn't wait any more once its reply leaves
		}
		done.gone = c.asks.Drop()
		done.result = c.result.Load()
	}()
	done.value, done.err = next(ctx)
	returned = true
	return done
}
