package transport

import (
	"cmp"
	"context"
	"errors"
	"path"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/internal/locator"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/transport/internal/route"
)

// callee is a connection on which replicated handlers call a group. It implements turn.Callee.
type callee struct {
	c       *groupConn
	name    string // that of the home group, followed for a shard by shardSeparator and its group
	conn    *grpc.ClientConn
	invoker grpc.UnaryInvoker // the rest of the interceptor chain, for calls from the outbox

	// informed is the client that most recently reached the group, and so has its method options.
	informed atomic.Pointer[client.Client]
}

// shardSeparator cannot occur in the name of a group or in a prefix.
const shardSeparator = "#"

// asCallee returns the callee of the home group. It connects early, because a backup may have to
// make calls after a takeover.
func (c *serviceConn) asCallee(conn *grpc.ClientConn, invoker grpc.UnaryInvoker) (*callee, error) {
	if to := c.home.callee.Load(); to != nil {
		return to, nil
	}
	target, err := locator.Parse(route.Scheme, conn.Target())
	if err != nil {
		return nil, statusMisused(err)
	}
	if _, err := c.lifecycle.bind(conn); err == nil { // otherwise the primary logs the error as the result
		conn.Connect()
	}
	c.home.callee.CompareAndSwap(nil,
		&callee{c: c.home, name: target.Prefix + target.Group, conn: conn, invoker: invoker})
	return c.home.callee.Load(), nil
}

// declareCallee answers the call with which a replica finds the callee of a connection; see
// turn.WithCalleeQuery. It fails if the connection is misconfigured, because the outbox would keep
// its calls forever.
func (c *serviceConn) declareCallee(
	ctx context.Context, conn *grpc.ClientConn, invoker grpc.UnaryInvoker, found *turn.Callee,
) error {
	to, err := c.asCallee(conn, invoker)
	if err != nil {
		return err
	}
	if err := c.lifecycle.failure(); err != nil {
		return err
	}

	values := turn.WithCalleeQuery(context.WithoutCancel(ctx), nil) // a later call is no query
	c.declared.Store(&values)
	*found = to
	return nil
}

// methodOptions returns the group's options for a method. Until the group has sent any, it returns
// those in this program's descriptor, and false.
//
// to.informed is the client that last reached the group, or nil. If the group was reached and has
// not listed the method, the descriptor's options are final.
func (to *callee) methodOptions(method string) (_ client.MethodOptions, final bool) {
	own := client.MethodOptions{ReadOnly: wire.ReadOnly(method), OneWay: wire.OneWay(method)}
	cl := to.informed.Load()
	o, known := cmp.Or(cl, to.c.client).MethodOptions(method)
	if !known && to.c.isSharded() { // Plan has waited for the options of some shard
		o, known = to.c.methodOptions(method)
		if !known {
			return own, true
		}
	} else if !known {
		return own, cl != nil
	}
	o.OneWay = o.OneWay || own.OneWay
	return o, true
}

// Name implements turn.Callee.
func (to *callee) Name() string { return to.name }

// GroupName implements turn.Callee.
func (to *callee) GroupName() string { return to.c.name }

// Shard implements turn.Callee.
//
// It returns nil if name belongs to another service. The home callee stands for the service as a
// whole.
func (to *callee) Shard(name string) turn.Callee {
	service, group, isShard := strings.Cut(name, shardSeparator)
	switch home := to.c.home.callee.Load(); {
	case path.Base(service) != path.Base(home.name): // a restored group may have another prefix
		return nil
	case !isShard || home.IsClosed():
		return home
	}
	g := to.c.group(group)
	g.start()
	return g.asShardCallee()
}

// asShardCallee returns the callee of a group. That of the home group must exist.
func (c *groupConn) asShardCallee() *callee {
	if c.callee.Load() == nil {
		home := c.home.callee.Load()
		c.callee.CompareAndSwap(nil,
			&callee{c: c, name: home.name + shardSeparator + c.name, conn: home.conn, invoker: home.invoker})
	}
	return c.callee.Load()
}

// Connect implements turn.Callee.
func (to *callee) Connect(ctx context.Context) (sharded bool, err error) {
	err = to.c.connect(ctx, to.conn)
	return to.c.isSharded(), err
}

// RouteOneWay implements turn.Callee. It returns the route on which the outbox finds the group for
// a stored one-way call. The calls of one slot keep their order, so the route must use the key that
// the callee declares. needsLane keeps it from guessing the key from this program's descriptor.
//
// A call without keys has no slot. It goes to the group that was stored with it, or else to the one
// that the connection's target names (home).
func (to *callee) RouteOneWay(call *pb.OneWayCall) turn.Route {
	// The outbox is the replicated queue of the handlers' one-way calls. It stores no call options,
	// so newDestination gets none.
	r := &outboxRoute{c: to.c.serviceConn, keylessGroup: cmp.Or(call.GetGroup(), to.c.home.name),
		destination: newDestination(call.GetMethod(), nil)}
	r.message = call.GetMessage()
	r.needsLane = true
	return r
}

// outboxRoute implements turn.Route for a call in the outbox, which cannot fail any longer.
type outboxRoute struct {
	destination
	c            *serviceConn
	keylessGroup string
}

// Locate implements turn.Route.
func (r *outboxRoute) Locate(ctx context.Context) (_ turn.Callee, slot int, err error) {
	if err := r.resolve(ctx, r.c); err != nil {
		return nil, 0, err
	}
	r.message = nil // only resolve reads it, and a redirected call may keep its route for long

	r.table = r.c.currentTable()
	if r.slot == slotNone {
		r.last = r.c.group(r.keylessGroup)
	} else if r.last, err = r.choose(ctx, r.c); err != nil {
		return nil, 0, err
	}
	r.last.start()
	return r.last.asShardCallee(), r.slot, nil
}

// Redirect implements turn.Route.
func (r *outboxRoute) Redirect(moved turn.EffectResult) { r.redirect(r.c, moved.Err) }

// IsDue implements turn.Route.
func (r *outboxRoute) IsDue() bool { return r.isDue() }

// Group implements turn.Callee.
func (to *callee) Group() uint64 {
	if to.c.client.IsReplaced() {
		return 0
	}
	return to.c.client.Group()
}

// IsClosed implements turn.Callee.
func (to *callee) IsClosed() bool {
	return to.c.ctx.Err() != nil || to.conn.GetState() == connectivity.Shutdown
}

// SetDefaultLogger implements turn.Callee.
func (to *callee) SetDefaultLogger(log *logs.Logger) {
	to.c.cfg.log.RelayTo(log, "target", to.c.home.callee.Load().name)
}

// Diagnose implements turn.Callee.
func (to *callee) Diagnose(ctx context.Context) error {
	if !to.c.lifecycle.isReady() {
		return errors.New(reasonNoReplicas + to.c.diagnoseStore(ctx))
	}

	for _, g := range to.c.openGroups() {
		for _, cl := range g.clients() {
			// The group's own client has no streams before its first call, which is no obstacle.
			isUnused := cl == g.client && !g.wasCalled()
			if cause := cl.DiagnosePrimary(); cause != "" && !isUnused {
				return errors.Join(errors.New(cause), to.c.watchError())
			}
		}
	}
	return nil
}

// NewChannel implements turn.Callee.
func (to *callee) NewChannel(epochCtx context.Context, epoch uint64, s turn.Session) turn.Channel {
	c := to.c
	ctx, cancel := context.WithCancel(c.ctx)
	stop := context.AfterFunc(epochCtx, cancel)
	cl := client.NewGroupClient(ctx, c.cfg.log, c.cfg.elapsed, metadataPrefix, epoch, sessionOf(s))
	c.mu.Lock()
	defer c.mu.Unlock()
	c.groups[cl] = struct{}{}
	context.AfterFunc(ctx, func() {
		stop()
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.groups, cl)
	})
	c.startClient(ctx, cl)
	return &channel{to, ctx, cl}
}

func sessionOf(s turn.Session) client.Session {
	return client.Session{Group: s.Group, Number: s.Number, Token: s.Token, Nonce: s.Nonce}
}

// channel implements turn.Channel.
type channel struct {
	to     *callee
	ctx    context.Context
	client *client.Client
}

// Open implements turn.Channel.
func (ch *channel) Open(ctx context.Context) (turn.Session, error) {
	s, err := ch.client.Open(ctx)
	if err == nil {
		ch.to.informed.Store(ch.client)
	}
	return turn.Session{Group: s.Group, Number: s.Number, Token: s.Token, Nonce: s.Nonce}, ch.to.c.statusOf(ctx, err)
}

// HasSession implements turn.Channel.
func (ch *channel) HasSession(s turn.Session) bool { return ch.client.HasSession(sessionOf(s)) }

// Reserve implements turn.Channel.
func (ch *channel) Reserve(s turn.Session, seqNum uint64) { ch.client.Reserve(s.Nonce, seqNum) }

// Unreserve implements turn.Channel.
func (ch *channel) Unreserve(s turn.Session, seqNum uint64) { ch.client.Unreserve(s.Nonce, seqNum) }

// Deliver implements turn.Channel. The client's queue of one-way calls pipelines and retries them.
func (ch *channel) Deliver(calls []*pb.OneWayCall, tickets []turn.Ticket, resend turn.ResendFunc) []turn.EffectResult {
	results := make([]turn.EffectResult, len(calls))
	var sending sync.WaitGroup
	for i, call := range calls {
		res := &results[i]
		entry := &client.OneWay{Size: len(call.GetMessage())}
		entry.Send = func() {
			defer sending.Done()
			defer ch.client.Finish(entry, nil)
			res.Err = statusExited(call.GetMethod()) // remains only if an interceptor calls runtime.Goexit
			ch.setResult(res, tickets[i], ch.send(call, caller{ticket: &tickets[i], oneWay: entry, result: res,
				resend: func(err error) (time.Duration, bool) { return resend(call, err) }}))
		}
		sending.Add(1)
		if _, err := ch.client.Enqueue(ch.ctx, entry); err != nil { // closed, or the group was replaced
			if !tickets[i].MaybeExecuted {
				err = errSessionExpired // the outbox may send the call in another session
			}
			ch.setResult(res, tickets[i], statusUnsentTicket(&tickets[i], err))
			sending.Done()
		}
	}
	sending.Wait()
	return results
}

func (ch *channel) send(call *pb.OneWayCall, from caller) error {
	req := new(emptypb.Empty)
	req.ProtoReflect().SetUnknown(call.GetMessage()) // marshals to the same bytes in every release
	ctx := metadata.NewOutgoingContext(ch.to.c.outboxContext(ch.ctx), wire.MetadataFromProto(call.GetMetadata()))
	return ch.to.c.invoke(ctx, call.GetMethod(), req, new(emptypb.Empty), ch.to.conn, ch.to.invoker,
		[]grpc.CallOption{CallLevel(understudy.Stable)}, from)
}

// outboxContext returns the context of a call from the outbox, which ends with ctx.
//
// The interceptors before ours have seen the handler's call, and do not run for its delivery. But a
// stats handler may depend on their context values: gRPC's OpenTelemetry plugin panics without
// them, and would do so on one primary after another. So supply the values that those interceptors
// added when the connection was declared.
func (c *serviceConn) outboxContext(ctx context.Context) context.Context {
	if declared := c.declared.Load(); declared != nil {
		return contextWithValues{ctx, *declared}
	}
	return ctx
}

// contextWithValues is a context that takes the values that it lacks from another.
type contextWithValues struct {
	context.Context
	values context.Context
}

// Value implements context.Context.
func (c contextWithValues) Value(key any) any {
	if value := c.Context.Value(key); value != nil {
		return value
	}
	return c.values.Value(key)
}

// setResult records the error of the call with ticket t, and whether its session has ended.
func (ch *channel) setResult(res *turn.EffectResult, t turn.Ticket, err error) {
	res.Err = err
	//nolint:errorlint // errors.Is would also match an equal status that the handler returned.
	res.NotExecuted = err == errSessionExpired
	if moved, ok := errors.AsType[*client.MovedError](err); ok {
		res.Err = moved.Status
		res.NotExecuted = true
		res.Moved = true
	}
	res.NoEffect = res.NoEffect || res.NotExecuted
	res.SessionEnded = !ch.HasSession(t.Session)
	if err == nil {
		ch.to.informed.Store(ch.client)
	}
}
