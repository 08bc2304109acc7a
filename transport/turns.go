package transport

import (
	"context"
	"fmt"
	"hash/crc32"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/internal/locator"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/transport/internal/route"
)

// This file has calls that handlers of a replicated service make in their turns (FIG. 1). Every
// replica's handler calls; one replica makes the call, for the group, and all have what came of it.

// turnGiveUp is how long a call without a deadline goes on in a turn, for which all others wait.
const turnGiveUp = 10 * time.Second

// inTurn makes a call of a handler's.
func (c *groupConn) inTurn(
	ctx context.Context, t *turn.Turn, method string, req, resp any, conn *grpc.ClientConn, invoker grpc.UnaryInvoker,
	opts []grpc.CallOption,
) error {
	if ready, err := c.life.serve(conn); err == nil && !ready {
		conn.Connect() // this replica may have to make the call soon, in the place of another
	}
	n := nested{ctx: ctx, method: method, req: req, resp: resp, opts: opts}
	act := n.act(func(ctx context.Context, d turn.Doing, o *turn.Outcome, resp any, opts []grpc.CallOption) {
		ctx, stop, err := c.connectInTurn(ctx, conn, method)
		defer stop()
		if o.Err = err; o.Err != nil {
			return
		}
		ctx, ok := chained(ctx, n.ctx, d, c.source.Group())
		if !ok {
			o.Err = statusChain(method)
			return
		}
		opts = append(opts, AtLeast(understudy.Stable)) // nobody can tell this group that something is lost (N2)
		switch {
		case c.cfg.isUnreplicated(method):
			if ctx, o.Err = c.unreplicated(ctx, conn); o.Err == nil {
				o.Err = invoker(ctx, method, req, resp, conn, opts...)
			}
		case d.At.Number == 0: // it only reads
			o.Err = c.invoke(ctx, method, req, resp, conn, invoker, opts, caller{source: c.source, nested: true})
		default:
			at := sessionOf(d.At)
			speaker := c.speaksFor(d, at)
			o.Err = c.invoke(ctx, method, req, resp, conn, invoker, opts,
				caller{source: speaker, seqNum: d.At.Calls, in: at, again: d.Again})
			o.Ended, o.Unheard = !speaker.Has(at), o.Err == errUnheard
		}
	})
	if !c.cfg.isUnreplicated(method) && !wire.ReadOnly(method) {
		target, err := locator.Parse(route.Scheme, conn.Target())
		if err != nil {
			return statusMisused(err)
		}
		act.On, act.Open = target.Group, func(ctx context.Context, d turn.Doing) (at turn.Session, err error) {
			ctx, cancel := n.withDeadline(ctx)
			defer cancel()
			ctx, stop, err := c.connectInTurn(ctx, conn, method)
			defer stop()
			if err != nil {
				return at, err
			}
			if _, ok := chained(ctx, n.ctx, d, c.source.Group()); !ok {
				return at, statusChain(method)
			}
			s, err := c.speaksFor(d, client.Session{}).Open(ctx)
			if err != nil {
				return at, c.statusOf(ctx, err)
			}
			return turn.Session{Group: s.Group, Number: s.Number, Token: s.Token, Nonce: s.Nonce}, nil
		}
		act.Speak = func(d turn.Doing) { c.speaksFor(d, sessionOf(d.At)) }
	}
	return n.brings(t.Act(act))
}

func sessionOf(at turn.Session) client.Session {
	return client.Session{Group: at.Group, Number: at.Number, Token: at.Token, Nonce: at.Nonce}
}

// callIDKey is where an ordinary server finds what understudy.CallID says.
const callIDKey = "understudy-call-id"

// OutsideDialOptions are what interceptor.OutsideDialOptions returns, which says what they do.
func OutsideDialOptions() []grpc.DialOption {
	return []grpc.DialOption{
		grpc.WithChainUnaryInterceptor(func(ctx context.Context, method string, req, resp any, conn *grpc.ClientConn,
			invoker grpc.UnaryInvoker, opts ...grpc.CallOption) error {
			t := turn.FromContext(ctx)
			if t == nil || t.Outside == nil {
				return invoker(ctx, method, req, resp, conn, opts...)
			}
			n := nested{ctx: ctx, method: method, req: req, resp: resp, opts: opts}
			return n.brings(t.Act(n.act(func(ctx context.Context, d turn.Doing, o *turn.Outcome, resp any,
				opts []grpc.CallOption) {
				conn.Connect() // loads the service config
				if _, ok := ctx.Deadline(); !ok && conn.GetMethodConfig(method).Timeout == nil {
					var cancel context.CancelFunc
					ctx, cancel = context.WithTimeout(ctx, turnGiveUp)
					defer cancel()
				}
				ctx = metadata.AppendToOutgoingContext(ctx, callIDKey, d.ID)
				o.Err = invoker(ctx, method, req, resp, conn, opts...)
			})))
		}),
		grpc.WithChainStreamInterceptor(func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn,
			method string, streamer grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
			if t := turn.FromContext(ctx); t != nil && t.Outside != nil {
				return nil, statusStreamInTurn(method)
			}
			return streamer(ctx, desc, conn, method, opts...)
		}),
	}
}

// connectInTurn connects, and returns the context for a handler's call. A timeout in the service
// config, which gRPC provides only once it is connected, replaces the default one.
func (c *groupConn) connectInTurn(
	ctx context.Context, conn *grpc.ClientConn, method string,
) (_ context.Context, stop func(), err error) {
	limited, stop := c.limitedInTurn(ctx)
	err = c.connect(limited, conn)
	if timeout := conn.GetMethodConfig(method).Timeout; timeout != nil {
		stop()
		limited, stop = context.WithTimeout(ctx, *timeout)
	}
	return limited, stop, err
}

// limitedInTurn is limited for a handler's call.
func (c *groupConn) limitedInTurn(ctx context.Context) (context.Context, func()) {
	if _, ok := ctx.Deadline(); ok || c.cfg.giveUpSet {
		return c.limited(ctx)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(turnGiveUp, func() { cancel(errGaveUp) })
	return ctx, func() { timer.Stop(); cancel(nil) }
}

// maxChain is how many groups may wait for one call.
const maxChain = 16

// chained names in a call's metadata the groups whose turns wait for it: those that wait for the
// handler, and its own (N5). It says false when the called group is one of them.
func chained(ctx, handler context.Context, d turn.Doing, called uint64) (context.Context, bool) {
	own, _, _ := strings.Cut(d.ID, "-")
	return chainedBy(ctx, handler, own, called)
}

// inRead names in the metadata of a read-only handler's call the groups that wait for it: turns of
// its own group do, too.
func (c *groupConn) inRead(
	ctx context.Context, t *turn.Turn, method string, conn *grpc.ClientConn,
) (context.Context, error) {
	connecting, stop := c.limited(ctx)
	defer stop()
	if err := c.connect(connecting, conn); err != nil {
		return ctx, err
	}
	ctx, ok := chainedBy(ctx, ctx, fmt.Sprintf("%x", t.Group), c.source.Group())
	if !ok {
		return ctx, statusChain(method)
	}
	return ctx, nil
}

func chainedBy(ctx, handler context.Context, own string, called uint64) (context.Context, bool) {
	chain := append(metadata.ValueFromIncomingContext(handler, wire.ChainKey), own)
	if len(chain) > maxChain || slices.Contains(chain, fmt.Sprintf("%x", called)) {
		return ctx, false
	}
	for _, group := range chain {
		ctx = metadata.AppendToOutgoingContext(ctx, wire.ChainKey, group)
	}
	return ctx, true
}

// nested is a call that a handler makes in its turn.
type nested struct {
	ctx       context.Context // the handler's
	method    string
	req, resp any
	opts      []grpc.CallOption
	remaining atomic.Int64 // nanoseconds of the handler's timeout that are still unused
}

// withDeadline applies the handler's timeout to one step of the call. Only the time that this
// replica spends in such steps counts, so a backup that takes over has the whole timeout.
func (n *nested) withDeadline(ctx context.Context) (context.Context, func()) {
	if _, ok := n.ctx.Deadline(); !ok {
		return ctx, func() {}
	}
	start := time.Now()
	ctx, cancel := context.WithTimeout(ctx, time.Duration(n.remaining.Load()))
	return ctx, func() {
		cancel()
		n.remaining.Add(-int64(time.Since(start)))
	}
}

// invoking makes the call on the replica that leads, and says how it has ended. resp is another
// message than the handler's.
type invoking func(ctx context.Context, d turn.Doing, o *turn.Outcome, resp any, opts []grpc.CallOption)

// act is what the turn does outside.
func (n *nested) act(invoke invoking) *turn.Act {
	asks := crc32.ChecksumIEEE([]byte(n.method))
	if m := messageOf(n.req); m != nil {
		b, _ := proto.MarshalOptions{Deterministic: true}.Marshal(m) // else the call itself says what is wrong
		asks = crc32.Update(asks, crc32.IEEETable, wire.Canonical(m, b))
	}
	outgoing, _ := metadata.FromOutgoingContext(n.ctx)
	if deadline, ok := n.ctx.Deadline(); ok {
		n.remaining.Store(int64(time.Until(deadline)))
	}
	return &turn.Act{What: n.method, Asks: asks, Most: wire.MaxMessage,
		Do: func(ctx context.Context, d turn.Doing) (o turn.Outcome) {
			ctx, stop := n.withDeadline(ctx)
			defer stop()
			ctx, cancel := context.WithCancel(ctx)
			defer cancel()
			defer context.AfterFunc(n.ctx, func() {
				if n.ctx.Err() == context.Canceled { // withDeadline handles its deadline
					cancel()
				}
			})()
			if n.ctx.Err() == context.Canceled {
				return turn.Outcome{Err: status.FromContextError(context.Canceled).Err()}
			}
			if len(outgoing) > 0 {
				ctx = metadata.NewOutgoingContext(ctx, outgoing.Copy())
			}
			m := messageOf(n.resp)
			if m == nil {
				return turn.Outcome{Err: statusUnmarshal(fmt.Errorf("the reply of %s is for a %T", n.method, n.resp))}
			}
			m = m.ProtoReflect().New().Interface()
			others, _ := finishing(n.opts) // brings calls these, on every replica
			opts := append(withoutAnswers(others), grpc.Header(&o.Header), grpc.Trailer(&o.Trailer))
			if invoke(ctx, d, &o, m, opts); o.Err == nil {
				o.Message, o.Err = proto.MarshalOptions{Deterministic: true}.Marshal(m)
			}
			return o
		}}
}

// withoutAnswers returns the options but for those that write what the server answers where the
// caller wants it, who may have gone by then.
func withoutAnswers(opts []grpc.CallOption) []grpc.CallOption {
	return slices.DeleteFunc(slices.Clone(opts), func(o grpc.CallOption) bool {
		switch o.(type) {
		case grpc.HeaderCallOption, grpc.TrailerCallOption, grpc.PeerCallOption:
			return true
		}
		return false
	})
}

// brings hands over what has come of the call, on every replica.
func (n *nested) brings(o turn.Outcome, err error) (ended error) {
	_, finish := finishing(n.opts)
	defer func() {
		for _, f := range finish {
			f(ended)
		}
	}()
	if err != nil {
		return err
	}
	for _, opt := range n.opts {
		switch opt := opt.(type) {
		case grpc.HeaderCallOption:
			*opt.HeaderAddr = o.Header
		case grpc.TrailerCallOption:
			*opt.TrailerAddr = o.Trailer
		}
	}
	if o.Err != nil {
		return o.Err
	}
	if err := proto.Unmarshal(o.Message, messageOf(n.resp)); err != nil {
		return statusUnmarshal(err)
	}
	return nil
}
