package transport

import (
	"cmp"
	"context"
	"fmt"
	"hash/crc32"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/client"
	options "github.com/understudy-rpc/understudy/internal/method"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// nestedCallTimeout limits a nested call without a deadline. It is shorter than defaultCallTimeout
// because the call blocks the other calls to its handler's keys.
const nestedCallTimeout = 10 * time.Second

// invokeNested makes a call from a replicated handler (FIG. 1). The handler runs on every replica,
// but only the primary sends the call; the backups receive its result through the log.
func (c *serviceConn) invokeNested(
	ctx context.Context, t *turn.Turn, method string, req, resp any, conn *grpc.ClientConn, invoker grpc.UnaryInvoker,
	opts []grpc.CallOption,
) error {
	to, err := c.asCallee(conn, invoker)
	if err != nil {
		return err
	}
	g := &groupCall{nestedCall{ctx: ctx, method: method, req: req, resp: resp, opts: opts}, to, invoker}
	effect := g.effect(g.send)
	effect.Call = g
	return g.deliver(t.Perform(effect))
}

// groupCall is a handler's call to another group. It implements turn.NestedCall.
type groupCall struct {
	nestedCall
	to      *callee
	invoker grpc.UnaryInvoker
}

// Callee implements turn.NestedCall.
func (g *groupCall) Callee() turn.Callee { return g.to }

// IsReadOnly implements turn.NestedCall.
func (g *groupCall) IsReadOnly() bool {
	o, _ := g.to.methodOptions(g.method)
	return o.ReadOnly
}

// Plan implements turn.NestedCall. The primary calls it before it sends a handler's call to another
// group, to learn how: directly (the zero Plan), through the outbox, or with a ticket, which is a
// logged sequence number by which the callee deduplicates the call. Plan fails if the call would
// return to a group that is waiting for it, a cycle that could deadlock.
func (g *groupCall) Plan(ctx context.Context, info turn.EffectInfo) (p turn.Plan, err error) {
	c := g.to.c.serviceConn

	// g.ctx is the handler's context. Ignore its deadline, which may have passed while this replica
	// was a backup. whenConnected applies the timeout instead.
	if g.ctx.Err() == context.Canceled {
		return p, status.FromContextError(context.Canceled).Err()
	}

	// Wait for the callee's record, which shows whether it is sharded. On a closed connection, this
	// returns the error for the call.
	if !c.lifecycle.isReady() || g.to.IsClosed() {
		if err := g.whenConnected(ctx, func(context.Context) error { return nil }); err != nil {
			return p, err
		}
	}
	c.startGroups() // reads the groups' IDs, for the cycle check

	// The method's options name the key that selects the shard. An unreplicated method has none.
	lacksOptions := c.isSharded() && !c.cfg.isUnreplicated(g.method) && !c.hasMethodOptions()
	if lacksOptions && !g.isRoutedLater() {
		if err := g.whenConnected(ctx, c.awaitMethods); err != nil {
			return p, err
		}
	}

	// final is false if o comes from this program's descriptor, and the callee may yet differ.
	switch o, final := g.to.methodOptions(g.method); {
	case c.cfg.isUnreplicated(g.method): // it is not deduplicated, so it needs no ticket
		// An ordinary handler's run may be discarded and repeated, and would then write twice.
		// MayWrite makes the primary refuse its call, unless that is known to be a read.
		p.MayWrite = info.IsOrdinary && !options.IsDescribedReadOnly(g.method)
	case o.ReadOnly: // a read is safe to repeat, so it needs no ticket
	case o.OneWay:
		// The call goes to the outbox. No handler waits for it, so it cannot form a cycle.
		p.OneWay, err = g.toOneWay(ctx, info.ID)
		return p, err
	case !final:
		// The callee has not sent its options yet, and may declare the method one-way. Skip the
		// cycle check; the primary plans again once it has a session.
		return turn.Plan{Tentative: true}, nil
	default:
		p.NeedsTicket = true // a write, which a new primary may send again
	}

	// Check for a cycle. The chain lists the calls that wait for this handler, and then this one.
	return p, c.checkChain(newChain(g.ctx, info.ID, g.to), g.method)
}

// isRoutedLater reports whether the call enters the outbox although no shard has sent its options.
// This program's descriptor must declare it one-way and keyed, and the handler must not have named
// a group with CallGroup (scopeOf). The outbox finds its shard later, so the handler need not wait,
// for example while all shards are down.
func (g *groupCall) isRoutedLater() bool {
	if !wire.OneWay(g.method) || scopeOf(g.opts) != "" || g.to.c.hasMethodOptions() {
		return false
	}

	// The nils select the key in the descriptor, and a unary method.
	o, err := options.ResolveKey(g.method, nil, nil)
	return err == nil && o.IsKeyed()
}

// Route implements turn.NestedCall.
func (g *groupCall) Route() turn.Route {
	return &callRoute{call: g, destination: newDestination(g.method, g.opts)}
}

// callRoute implements turn.Route for a call that a handler waits for.
type callRoute struct {
	destination
	call       *groupCall
	firstMoved time.Time
}

// Locate implements turn.Route. It returns the group that should receive a handler's call, and the
// call's slot. The primary calls it again whenever a group answers that the slot has moved. r.moves
// counts those answers, and r.group is the argument of the option CallGroup, or "".
func (r *callRoute) Locate(ctx context.Context) (to turn.Callee, slot int, err error) {
	c := r.call.to.c.serviceConn

	// In the common case there is only one group to call.
	if !c.isSharded() && r.moves == 0 && r.group == "" {
		return r.call.to, slotNone, nil
	}

	// Ignore the handler's deadline, which may have passed while this replica was a backup.
	// whenConnected applies the timeout instead.
	if r.call.ctx.Err() == context.Canceled {
		return nil, 0, status.FromContextError(context.Canceled).Err()
	}

	// If a move is stuck, every group redirects the call. Give up eventually, because the handler
	// holds its keys meanwhile. limit is 0 if the handler's own timeout does that, or the user has
	// disabled timeouts.
	if limit := r.movedTimeout(); r.moves > 0 && limit > 0 && time.Since(r.firstMoved) >= limit {
		return nil, 0, statusSlotUnavailable(ctx, r.method, r.slot)
	}

	// The keys in the encoded request determine the slot.
	if r.message == nil {
		r.message, _ = proto.Marshal(messageOf(r.call.req)) // the call itself reports any error
	}
	err = r.call.whenConnected(ctx, func(ctx context.Context) error {
		_, err := r.locate(ctx, c)
		return err
	})
	if err != nil {
		return nil, 0, err
	}
	return r.last.asShardCallee(), r.slot, nil
}

// movedTimeout returns how long the call may be redirected, or 0 for no limit of its own. Only the
// handler's deadline spans the steps of a call; the other timeouts restart with each step.
func (r *callRoute) movedTimeout() time.Duration {
	to := r.call.to
	if timeout := to.conn.GetMethodConfig(r.method).Timeout; timeout != nil {
		return *timeout
	} else if _, ok := r.call.ctx.Deadline(); ok {
		return 0
	} else if to.c.cfg.timeoutSet {
		return to.c.cfg.timeout
	}
	return nestedCallTimeout
}

// Redirect implements turn.Route.
func (r *callRoute) Redirect(moved turn.EffectResult) {
	if r.moves == 0 {
		r.firstMoved = time.Now()
	}
	r.redirect(r.call.to.c.serviceConn, moved.Err)
}

// IsDue implements turn.Route.
func (r *callRoute) IsDue() bool { return r.isDue() }

// Open implements turn.NestedCall.
func (g *groupCall) Open(ctx context.Context, ch turn.Channel) (s turn.Session, err error) {
	err = g.whenConnected(ctx, func(ctx context.Context) error {
		s, err = ch.Open(ctx)
		return err
	})
	return s, err
}

// whenConnected connects and runs f, within the call's timeout.
func (g *groupCall) whenConnected(ctx context.Context, f func(context.Context) error) error {
	ctx, cancel := g.withDeadline(ctx)
	defer cancel()
	ctx, stop, err := g.to.c.connectNested(ctx, g.to.conn, g.method)
	defer stop()
	if err != nil {
		return err
	}
	return f(ctx)
}

// toOneWay validates the call and encodes it for the outbox.
func (g *groupCall) toOneWay(ctx context.Context, id string) (*pb.OneWayCall, error) {
	// Apply the send limit of the call options and the service config. A one-way call has no reply,
	// so its receive limit is nil.
	r := request{Request: client.Request{Method: g.method}, message: g.req, opts: g.opts}
	if err := r.encode(limitsOf(g.opts, g.to.conn.GetMethodConfig(g.method).MaxReqSize, nil)); err != nil {
		return nil, err
	}

	// The outbox is a part of the state, so every journal and backup would expose the token. And
	// once the token had expired, the call would block the later ones.
	md, _ := metadata.FromOutgoingContext(g.ctx)
	if len(md[wire.AuthorizationKey]) > 0 {
		return nil, statusTokenInOutbox(g.method)
	}

	// Only a copy of an RPC's incoming metadata has this key. Dropping the key would be no remedy:
	// the copy may also have a cookie or an API key, which would reach the snapshots, and the
	// caller's idempotency key, which would make the callee drop a second call.
	if len(md[":authority"]) > 0 {
		return nil, statusForwardedMetadata(g.method)
	}

	// Change a copy of the metadata. ChainKey lists the groups that wait for a call, for the cycle
	// check, and MessageKey carries this call's ID.
	md = metadata.Join(md)
	delete(md, wire.ChainKey) // no handler waits for the call
	md.Set(wire.MessageKey, id)

	// Reject metadata that gRPC or a checkpoint cannot encode, while the handler can get the error.
	if err := turn.CheckMetadata(md); err != nil {
		return nil, err
	}
	call := &pb.OneWayCall{Target: g.to.name, Method: g.method, Message: r.Message, Metadata: wire.MetadataToProto(md)}
	c := g.to.c.serviceConn

	// If the callee has shards, or CallGroup has named a group, select the group now, while the
	// handler can still receive the error if there is none. The outbox sends a call without keys to
	// the stored group.
	hasChoice := c.isSharded() || scopeOf(g.opts) != ""
	if hasChoice && !g.isRoutedLater() {
		d := newDestination(g.method, g.opts)
		d.message = r.Message
		to, err := d.locate(ctx, c) // does not wait, because Plan has the method's options
		if err != nil {
			return nil, err
		}
		call.Group = to.name
	}
	return call, nil
}

// send makes a handler's call to another group. It runs on the primary only, and stores the outcome
// in o, from where it enters the log. o.NoEffect promises that the call has changed nothing at the
// callee, so that it is safe to run the handler again.
//
// A write has a ticket, so that the callee recognizes a retry by this group's next primary.
func (g *groupCall) send(
	ctx context.Context, info turn.EffectInfo, o *turn.EffectResult, resp any, opts []grpc.CallOption,
) {
	c := g.to.c
	conn := g.to.conn

	// A failure before the call is sent has no effect, unless a former primary has sent it.
	o.NoEffect = !info.Ticket.MaybeExecuted
	ctx, stop, err := c.connectNested(ctx, conn, g.method)
	defer stop()
	if err != nil {
		o.Err = statusUnsentTicket(&info.Ticket, err)
		return
	}

	// The chain lists the calls that wait for this one. With it, and with the probes that
	// info.Track enables, the groups detect calls that wait for each other.
	calls := newChain(g.ctx, info.ID, g.to)
	ctx = calls.attach(ctx)
	opts = append(opts, CallLevel(understudy.Stable)) // a handler cannot recover from DataLoss

	switch ch, _ := info.Ticket.Channel.(*channel); {
	case ch != nil:
		// The call has a ticket, and ch is the connection of its session.
		//
		// The earlier check for a cycle of calls may have run before the shard's group ID was
		// known, so repeat it. But do not fail a call that a former primary may have sent, because
		// the callee may have executed it.
		if c.isSharded() && !info.Ticket.MaybeExecuted {
			o.Err = calls.check(g.method, info.Ticket.Session.Group)
			if o.Err != nil {
				return
			}
		}

		defer info.Track(calls.outgoing(g.to, ch.client.SendDeadlockProbe))()
		ch.setResult(o, info.Ticket, c.invoke(ctx, g.method, g.req, resp, conn, g.invoker, opts,
			caller{ticket: &info.Ticket, result: o}))

		// The callee has rolled the call back, but may have performed side effects, which are
		// deduplicated by the call's idempotency key. If this handler has made up that key, a
		// second run might choose another, and the side effects would happen twice.
		if o.Retryable && g.hasOwnKey() {
			o.NoEffect = false
		}
	case c.cfg.isUnreplicated(g.method):
		// Nothing deduplicates a plain RPC, and its error does not show whether it had an effect.
		ctx, o.Err = c.routeUnreplicated(ctx, g.method, conn, opts)
		if o.Err == nil {
			o.NoEffect = false
			o.Err = g.invoker(ctx, g.method, g.req, resp, conn, opts...)
		}
	default: // a read-only call needs no deduplication, so it uses this process's session
		defer info.Track(calls.outgoing(g.to, c.sendProbe))()
		o.Err = c.invoke(ctx, g.method, g.req, resp, conn, g.invoker, opts,
			caller{nested: true, readOnly: true})
	}
}

// hasOwnKey reports whether the call has an idempotency key that a second run of the handler might
// not repeat, because it is not that of the handler's request.
func (g *groupCall) hasOwnKey() bool {
	md, _ := metadata.FromOutgoingContext(g.ctx)
	key := md[wire.IdempotencyKey]
	return len(key) > 0 && !slices.Equal(key, metadata.ValueFromIncomingContext(g.ctx, wire.IdempotencyKey))
}

// ExternalDialOptions implements interceptor.ExternalDialOptions, which programs call instead. The
// options are for a connection on which replicated handlers call an ordinary gRPC server.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func ExternalDialOptions() []grpc.DialOption {
	return []grpc.DialOption{
		grpc.WithChainUnaryInterceptor(func(ctx context.Context, method string, req, resp any, conn *grpc.ClientConn,
			invoker grpc.UnaryInvoker, opts ...grpc.CallOption) error {
			// Outside a replicated handler, only this process makes the call, so it needs no
			// logging.
			t := turn.FromContext(ctx)
			if t == nil || t.Effects == nil {
				return invoker(ctx, method, req, resp, conn, opts...)
			}

			// As a side effect, the call is made by the primary only, and the backups get its
			// result.
			n := nestedCall{ctx: ctx, method: method, req: req, resp: resp, opts: opts}
			return n.deliver(t.Perform(n.effect(func(ctx context.Context, info turn.EffectInfo, o *turn.EffectResult,
				resp any, opts []grpc.CallOption) {
				conn.Connect() // loads the service config

				// A server that hangs must not block the handler's keys without end.
				if _, ok := ctx.Deadline(); !ok && conn.GetMethodConfig(method).Timeout == nil {
					var cancel context.CancelFunc
					ctx, cancel = context.WithTimeout(ctx, nestedCallTimeout)
					defer cancel()
				}

				// A new primary may repeat the call. The ID lets the server recognize that. An
				// ordinary handler has no ID, and so can call only a method that needs none.
				if info.RefuseKey == nil || !options.IsDescribedReadOnly(method) {
					ctx = metadata.AppendToOutgoingContext(ctx, wire.CallIDKey, info.Key())
				}
				o.Err = invoker(ctx, method, req, resp, conn, opts...)
			})))
		}),
		grpc.WithChainStreamInterceptor(func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn,
			method string, streamer grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
			// A stream's messages are not logged, so the replicas would diverge.
			if t := turn.FromContext(ctx); t != nil && t.Effects != nil {
				return nil, statusStreamInTurn(method)
			}
			return streamer(ctx, desc, conn, method, opts...)
		}),
	}
}

// CallName names a handler's call on a connection with [ExternalDialOptions], like a call of
// [understudy.SideEffect]. The name determines the call's understudy-call-id metadata. The default
// is the method, so a handler that calls one method several times should name each call. Other
// calls ignore the option.
func CallName(name string) grpc.CallOption { return nameOption{name: name} }

type nameOption struct {
	grpc.EmptyCallOption
	name string
}

// nameOf returns the argument of CallName, or "".
func nameOf(opts []grpc.CallOption) (name string) {
	for _, o := range opts {
		if o, ok := o.(nameOption); ok {
			name = o.name
		}
	}
	return name
}

// connectNested connects, and returns the context for a handler's call. A timeout in the service
// config, which gRPC provides only once it is connected, replaces the default one.
func (c *serviceConn) connectNested(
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
func (c *serviceConn) withNestedTimeout(ctx context.Context) (context.Context, func()) {
	if _, ok := ctx.Deadline(); ok || c.cfg.timeoutSet {
		return c.withDefaultTimeout(ctx)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(nestedCallTimeout, func() { cancel(errDefaultTimeout) })
	return ctx, func() { timer.Stop(); cancel(nil) }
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

// effect wraps a handler's outgoing call as a side effect. Every replica that runs the handler
// builds it, but only the primary runs its Do function, which sends the call with invoke. The
// others take the result from the log.
func (n *nestedCall) effect(invoke invokeFunc) *turn.Effect {
	var request, known []byte
	if m := messageOf(n.req); m != nil {
		request, _ = proto.MarshalOptions{Deterministic: true}.Marshal(m) // the call itself reports any error
		known = wire.KnownFields(m.ProtoReflect().Type(), request)
	}

	outgoing, _ := metadata.FromOutgoingContext(n.ctx)
	if deadline, ok := n.ctx.Deadline(); ok {
		n.remaining.Store(int64(time.Until(deadline)))
	}

	// The checksums reveal a replica whose handler makes another call than the one in the log.
	// Digest is comparable between releases. CRC is stricter, but only comparable within one.
	name := cmp.Or(nameOf(n.opts), n.method)
	digest := crc32.Update(wire.PortableSum(request), crc32.IEEETable, []byte(n.method+name))
	return &turn.Effect{Label: n.method, Name: name, Digest: digest, CRC: crc32.ChecksumIEEE(known),
		MaxBytes: wire.MaxMessage,
		Do: func(ctx context.Context, info turn.EffectInfo) (o turn.EffectResult) {
			// ctx is not the handler's context, so it needs that one's timeout, cancellation and
			// metadata. It also needs the values of the interceptors before ours, without which a
			// stats handler such as gRPC's OpenTelemetry plugin panics.
			ctx, stop := n.withDeadline(contextWithValues{ctx, turn.Detach(n.ctx)})
			defer stop()
			ctx, cancel := context.WithCancel(ctx)
			defer cancel()
			defer context.AfterFunc(n.ctx, func() {
				if n.ctx.Err() == context.Canceled { // propagate only cancellation; withDeadline applies the timeout
					cancel()
				}
			})()

			// AfterFunc runs in another goroutine, too late to keep a canceled call from being
			// sent.
			if n.ctx.Err() == context.Canceled {
				return turn.EffectResult{Err: status.FromContextError(context.Canceled).Err()}
			}
			if len(outgoing) > 0 {
				ctx = metadata.NewOutgoingContext(ctx, outgoing.Copy())
			}

			// Receive into a scratch message. deliver fills the handler's from the logged result,
			// so that all replicas see the same.
			m := messageOf(n.resp)
			if m == nil {
				return turn.EffectResult{Err: statusUnmarshal(fmt.Errorf("cannot store the reply of %s in a %T",
					n.method, n.resp))}
			}
			m = m.ProtoReflect().New().Interface()
			others, _ := splitOnFinish(n.opts) // deliver runs the callbacks on every replica
			opts := append(withoutResultOptions(others), grpc.Header(&o.Header), grpc.Trailer(&o.Trailer))
			invoke(ctx, info, &o, m, opts)

			// A server may echo or renew the caller's token, which must not be stored in the log.
			o.Header.Delete(wire.AuthorizationKey)
			o.Trailer.Delete(wire.AuthorizationKey)

			if o.Err == nil {
				// Encode the reply with sorted fields. A replica of another release cannot sort
				// those that it does not know, and may copy them into a row.
				o.Message, o.Err = wire.MarshalInput(m)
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
