package replica

import (
	"context"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica/internal/machine"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// call is one RPC on its way through the chain of interceptors: from the wrapped handler, which has
// its bytes, to the front door, which gives it its place, to its turn.
type call struct {
	request wire.Raw                    // its own bytes, as they were received
	header  wire.Header                 // the request's
	chain   grpc.UnaryServerInterceptor // the server's

	multiplexed bool // the call arrived on its session's stream

	// The user's handler, the chain's last link, which is known at the chain's beginning, as is its
	// request: as every replica has it, of the request's own bytes.
	invocation machine.Invocation

	// What it is for the group's member, once the front door has let it in.
	asks member.Request

	// What the turn has brought, once it has: an interceptor may not wait for that. It is set once.
	result atomic.Pointer[result]
	turned result // what it points to, unless it was a read

	// The reply, and its header.
	reply       wire.Raw
	replyHeader wire.Header
}

// result is what a turn, or a read, has brought.
type result struct {
	said  *machine.Reply
	value any // what the handler returned, while nobody in the chain replaced it
}

// outcome is what the front door makes of one RPC, besides the reply's header.
type outcome struct {
	reply           any
	err             error
	header, trailer metadata.MD // what the handler set, on whichever replica
}

type callKey struct{}

func callFrom(ctx context.Context) *call {
	c, _ := ctx.Value(callKey{}).(*call)
	return c
}

// reads says whether the request is of a read-only method, and to be served without a turn.
func (c *call) reads() bool { return c.header.SeqNum == 0 }

// chained is what the rest of the chain has made of a call.
type chained struct {
	result *result // nil: it isn't there yet, or won't be
	gone   bool    // the call won't be ordered
	value  any
	err    error
}

// outcome is what the chain has made of the turn's result. What nobody replaced isn't marshalled
// again.
func (c *call) outcome(done chained) outcome {
	said := done.result.said
	o := outcome{reply: done.value, err: done.err, header: said.Header, trailer: said.Trailer}
	if done.err == nil && done.value == done.result.value {
		o.reply = c.says(said)
	}
	return o
}

// says is the reply's bytes as a message.
func (c *call) says(r *machine.Reply) proto.Message {
	c.reply.Hold(r.Payload)
	return &c.reply
}
