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

// nestedCallTimeout limits a nested call without a deadline. It is shorter than defaultCallTimeout
// because the call blocks all other handlers of its group.
const nestedCallTimeout = 10 * time.Second

// invokeNested makes a call from a replicated handler (FIG. 1). The handler runs on every replica,
// but only the primary sends the call; the backups receive its result through the log.
func (c *groupConn) invokeNested(
	ctx context.Context, t *turn.Turn, method string, req, resp any, conn *grpc.ClientConn, invoker grpc.UnaryInvoker,
	opts []grpc.CallOption,
) error {
	if ready, err := c.lifecycle.bind(conn); err == nil && !ready {
		conn.Connect() // connect early, because a backup may have to make the call after a takeover
	}
	n := nestedCall{ctx: ctx, method: method, req: req, resp: resp, opts: opts}
	effect := n.effect(func(
		ctx context.Context, info turn.EffectInfo, o *turn.EffectResult, resp any, opts []grpc.CallOption,
	) {
		ctx, stop, err := c.connectNested(ctx, conn, method)
		defer stop()
		if o.Err = err; o.Err != nil {
			return
		}
		ctx, ok := extendEffectChain(ctx, n.ctx, info, c.client.Group())
		if !ok {
			o.Err = statusCallCycle(method)
			return
		}
		opts = append(opts, CallLevel(understudy.Stable)) // use Stable: a handler cannot recover from DataLoss
		switch {
		case c.cfg.isUnreplicated(method):
			if ctx, o.Err = c.routeUnreplicated(ctx, conn); o.Err == nil {
				o.Err = invoker(ctx, method, req, resp, conn, opts...)
			}
		case info.Session.Number == 0: // read-only calls need no deduplication; use this process's session
			o.Err = c.invoke(ctx, method, req, resp, conn, invoker, opts, caller{client: c.client, nested: true})
		default:
			at := sessionOf(info.Session)
			groupClient := c.groupClient(info, at)
			o.Err = c.invoke(ctx, method, req, resp, conn, invoker, opts,
				caller{client: groupClient, seqNum: info.Session.Calls, session: at, maybeExecuted: info.Retry})
			o.SessionEnded, o.NotExecuted = !groupClient.HasSession(at), o.Err == errSessionExpired
		}
	})
	if !c.cfg.isUnreplicated(method) && !wire.ReadOnly(method) {
		target, err := locator.Parse(route.Scheme, conn.Target())
		if err != nil {
			return statusMisused(err)
		}
		effect.Target = target.Prefix + target.Group
		effect.Open = func(ctx context.Context, info turn.EffectInfo) (at turn.Session, err error) {
			ctx, cancel := n.withDeadline(ctx)
			defer cancel()
			ctx, stop, err := c.connectNested(ctx, conn, method)
			defer stop()
			if err != nil {
				return at, err
			}
			if _, ok := extendEffectChain(ctx, n.ctx, info, c.client.Group()); !ok {
				return at, statusCallCycle(method)
			}
			s, err := c.groupClient(info, client.Session{}).Open(ctx)
			if err != nil {
				return at, c.statusOf(ctx, err)
			}
			return turn.Session{Group: s.Group, Number: s.Number, Token: s.Token, Nonce: s.Nonce}, nil
		}
		effect.Announce = func(info turn.EffectInfo) { c.groupClient(info, sessionOf(info.Session)) }
	}
	return n.deliver(t.Perform(effect))
}

func sessionOf(at turn.Session) client.Session {
	return client.Session{Group: at.Group, Number: at.Number, Token: at.Token, Nonce: at.Nonce}
}

// idempotencyKeyHeader is the metadata key that sends understudy.IdempotencyKey to plain servers.
const idempotencyKeyHeader = "understudy-call-id"

// ExternalDialOptions returns the options for a connection on which replicated handlers call an
// ordinary gRPC server. See interceptor.ExternalDialOptions, which is the same.
func ExternalDialOptions() []grpc.DialOption {
	return []grpc.DialOption{
		grpc.WithChainUnaryInterceptor(func(ctx context.Context, method string, req, resp any, conn *grpc.ClientConn,
			invoker grpc.UnaryInvoker, opts ...grpc.CallOption) error {
			t := turn.FromContext(ctx)
			if t == nil || t.Effects == nil {
				return invoker(ctx, method, req, resp, conn, opts...)
			}
			n := nestedCall{ctx: ctx, method: method, req: req, resp: resp, opts: opts}
			return n.deliver(t.Perform(n.effect(func(ctx context.Context, info turn.EffectInfo, o *turn.EffectResult,
				resp any, opts []grpc.CallOption) {
				conn.Connect() // loads the service config
				if _, ok := ctx.Deadline(); !ok && conn.GetMethodConfig(method).Timeout == nil {
					var cancel context.CancelFunc
					ctx, cancel = context.WithTimeout(ctx, nestedCallTimeout)
					defer cancel()
				}
				ctx = metadata.AppendToOutgoingContext(ctx, idempotencyKeyHeader, info.ID)
				o.Err = invoker(ctx, method, req, resp, conn, opts...)
			})))
		}),
		grpc.WithChainStreamInterceptor(func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn,
			method string, streamer grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
			if t := turn.FromContext(ctx); t != nil && t.Effects != nil {
				return nil, statusStreamInTurn(method)
			}
			return streamer(ctx, desc, conn, method, opts...)
		}),
	}
}

// connectNested connects, and returns the context for a handler's call. A timeout in the service
// config, which gRPC provides only once it is connected, replaces the default one.
func (c *groupConn) connectNested(
	ctx context.Context, conn *grpc.ClientConn, method string,
) (_ context.Context, stop func(), err error) {
	limited, stop := c.withNestedTimeout(ctx)
	err = c.connect(limited, conn)
	if timeout := conn.GetMethodConfig(method).Timeout; timeout != nil {
		stop()
		limited, stop = context.WithTimeout(ctx, *timeout)
	}
	return limited, stop, err
}

// withNestedTimeout is withDefaultTimeout for a nested call.
func (c *groupConn) withNestedTimeout(ctx context.Context) (context.Context, func()) {
	if _, ok := ctx.Deadline(); ok || c.cfg.timeoutSet {
		return c.withDefaultTimeout(ctx)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(nestedCallTimeout, func() { cancel(errDefaultTimeout) })
	return ctx, func() { timer.Stop(); cancel(nil) }
}

// maxChain is the maximum depth of nested calls across groups.
const maxChain = 16

// extendEffectChain adds to the outgoing metadata the groups that are blocked on this call: the
// handler's callers and its own group. It returns false if the called group is among them, which
// would deadlock (the cycle detection rule), or if the chain is too long.
func extendEffectChain(ctx, handler context.Context, info turn.EffectInfo, called uint64) (context.Context, bool) {
	own, _, _ := strings.Cut(info.ID, "-")
	return extendChain(ctx, handler, own, called)
}

// extendReadChain is like extendEffectChain, for a call made by a read-only handler. Such a handler
// blocks its group's writes, so its calls can deadlock too.
func (c *groupConn) extendReadChain(
	ctx context.Context, t *turn.Turn, method string, conn *grpc.ClientConn,
) (context.Context, error) {
	connecting, stop := c.withDefaultTimeout(ctx)
	defer stop()
	if err := c.connect(connecting, conn); err != nil {
		return ctx, err
	}
	ctx, ok := extendChain(ctx, ctx, fmt.Sprintf("%x", t.Group), c.client.Group())
	if !ok {
		return ctx, statusCallCycle(method)
	}
	return ctx, nil
}

func extendChain(ctx, handler context.Context, own string, called uint64) (context.Context, bool) {
	chain := append(metadata.ValueFromIncomingContext(handler, wire.ChainKey), own)
	if len(chain) > maxChain || slices.Contains(chain, fmt.Sprintf("%x", called)) {
		return ctx, false
	}
	for _, group := range chain {
		ctx = metadata.AppendToOutgoingContext(ctx, wire.ChainKey, group)
	}
	return ctx, true
}

// nestedCall is a call made by a replicated handler.
type nestedCall struct {
	ctx       context.Context // the calling handler's context
	method    string
	req, resp any
	opts      []grpc.CallOption
	remaining atomic.Int64 // nanoseconds of the handler's timeout that are still unused
}

// withDeadline applies the handler's timeout to one step of the call. Only the time that this
// replica spends in such steps counts, so a backup that takes over has the whole timeout.
func (n *nestedCall) withDeadline(ctx context.Context) (context.Context, func()) {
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

// invokeFunc sends a nested call from the primary and stores its outcome in o. resp is a scratch
// message, not the handler's.
type invokeFunc func(ctx context.Context, info turn.EffectInfo, o *turn.EffectResult, resp any, opts []grpc.CallOption)

// effect wraps the call as a side effect of the handler.
func (n *nestedCall) effect(invoke invokeFunc) *turn.Effect {
	digest := crc32.ChecksumIEEE([]byte(n.method))
	if m := messageOf(n.req); m != nil {
		b, _ := proto.MarshalOptions{Deterministic: true}.Marshal(m) // the call itself reports any error
		digest = crc32.Update(digest, crc32.IEEETable, wire.Canonical(m, b))
	}
	outgoing, _ := metadata.FromOutgoingContext(n.ctx)
	if deadline, ok := n.ctx.Deadline(); ok {
		n.remaining.Store(int64(time.Until(deadline)))
	}
	return &turn.Effect{Name: n.method, Digest: digest, MaxBytes: wire.MaxMessage,
		Do: func(ctx context.Context, info turn.EffectInfo) (o turn.EffectResult) {
			ctx, stop := n.withDeadline(ctx)
			defer stop()
			ctx, cancel := context.WithCancel(ctx)
			defer cancel()
			defer context.AfterFunc(n.ctx, func() {
				if n.ctx.Err() == context.Canceled { // propagate only cancellation; withDeadline applies the timeout
					cancel()
				}
			})()
			if n.ctx.Err() == context.Canceled {
				return turn.EffectResult{Err: status.FromContextError(context.Canceled).Err()}
			}
			if len(outgoing) > 0 {
				ctx = metadata.NewOutgoingContext(ctx, outgoing.Copy())
			}
			m := messageOf(n.resp)
			if m == nil {
				return turn.EffectResult{Err: statusUnmarshal(fmt.Errorf("cannot store the reply of %s in a %T",
					n.method, n.resp))}
			}
			m = m.ProtoReflect().New().Interface()
			others, _ := splitOnFinish(n.opts) // deliver runs the callbacks on every replica
			opts := append(withoutResultOptions(others), grpc.Header(&o.Header), grpc.Trailer(&o.Trailer))
			if invoke(ctx, info, &o, m, opts); o.Err == nil {
				o.Message, o.Err = proto.MarshalOptions{Deterministic: true}.Marshal(m)
			}
			return o
		}}
}

// withoutResultOptions removes the options that write to the caller's variables, because the caller
// may have returned before the RPC ends.
func withoutResultOptions(opts []grpc.CallOption) []grpc.CallOption {
	return slices.DeleteFunc(slices.Clone(opts), func(o grpc.CallOption) bool {
		switch o.(type) {
		case grpc.HeaderCallOption, grpc.TrailerCallOption, grpc.PeerCallOption:
			return true
		}
		return false
	})
}

// deliver passes the call's result to the handler. It runs on every replica.
func (n *nestedCall) deliver(o turn.EffectResult, err error) (ended error) {
	_, finish := splitOnFinish(n.opts)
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
