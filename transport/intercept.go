package transport

import (
	"context"
	"errors"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/transport/internal/route"
)

// attemptMarker is among the options of every attempt, so that a second interceptor can detect it.
type attemptMarker struct{ grpc.EmptyCallOption }

var errInstalledTwice = status.Error(codes.FailedPrecondition,
	"understudy: a client interceptor is installed twice; interceptor.DialOptions already includes both")

// unary is a grpc.UnaryClientInterceptor.
func (c *serviceConn) unary(
	ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoker grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	if slices.Contains(opts, grpc.CallOption(attemptMarker{})) {
		return errInstalledTwice
	}

	// This is no call: the replica asks which group the connection leads to.
	if found := turn.CalleeQuery(ctx); found != nil {
		to, err := c.asCallee(conn, invoker)
		if err == nil {
			*found = to
		}
		return err
	}

	principal := c.cfg.principalOf(ctx)
	ctx = declareScope(ctx, opts)

	// A replicated handler runs on every replica, so its call must go through the log. A read-only
	// handler calls directly, but its call can still be part of a cycle.
	t := turn.FromContext(ctx)
	if t != nil && t.Effects != nil {
		return c.invokeNested(declarePrincipal(ctx, principal), t, method, req, reply, conn, invoker, opts)
	} else if t == nil && c.cfg.handlerCallsOnly {
		return statusNoTurn(method)
	} else if t != nil && t.Group != 0 {
		chained, done, err := c.beginReadCall(ctx, t, method, conn, invoker)
		if err != nil {
			return err
		}
		defer done()
		ctx = chained
	}

	switch {
	case c.cfg.isUnreplicated(method):
		// The call is a plain RPC, below.
	case c.cfg.forwarding: // a stock client waits for one-way methods too
		return c.invoke(ctx, method, req, reply, conn, invoker, opts, caller{})
	case c.isOneWay(method):
		return c.invokeOneWay(ctx, principal, method, req, conn, invoker, opts)
	default:
		from := caller{principal: principal, nested: t != nil, mayEnqueue: true}
		if err := c.invoke(ctx, method, req, reply, conn, invoker, opts, from); !errors.Is(err, client.ErrOneWay) {
			return err
		}
		return c.invokeOneWay(ctx, principal, method, req, conn, invoker, opts) // the option arrived with the session
	}

	ctx, err := c.routeUnreplicated(declarePrincipal(ctx, principal), method, conn, opts)
	if err != nil {
		return err
	}
	return invoker(ctx, method, req, reply, conn, opts...)
}

// isOneWay reports whether the group or this program's descriptor declares method as one-way.
func (c *serviceConn) isOneWay(method string) bool {
	o, _ := c.home.client.MethodOptions(method) // invoke reports a shard's option
	return o.OneWay || wire.OneWay(method)
}

// stream is a grpc.StreamClientInterceptor.
func (c *serviceConn) stream(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, streamer grpc.Streamer,
	opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	switch internal := method == pb.Connection_Attach_FullMethodName || method == pb.Connection_View_FullMethodName; {
	case slices.Contains(opts, grpc.CallOption(attemptMarker{})):
		return nil, errInstalledTwice
	case internal && route.IsChosen(ctx):
		// The library's own streams pass through this interceptor too, and have chosen their
		// replica.
		return streamer(ctx, desc, conn, method, opts...)
	case internal:
		return nil, status.Errorf(codes.Unimplemented, "understudy: %s is reserved for internal use", method)
	}

	// A stream's messages are not logged, so the replicas of a handler that read them would
	// diverge.
	if t := turn.FromContext(ctx); t != nil && t.Effects != nil {
		return nil, statusStreamInTurn(method)
	} else if t == nil && c.cfg.handlerCallsOnly {
		return nil, statusNoTurn(method)
	}

	if !c.cfg.isUnreplicated(method) {
		ctx = declarePrincipal(ctx, c.cfg.principalOf(ctx))
		return c.newStream(declareScope(ctx, opts), desc, conn, method, streamer, opts)
	}

	ctx, err := c.routeUnreplicated(ctx, method, conn, opts)
	if err != nil {
		return nil, err
	}
	return streamer(ctx, desc, conn, method, opts...)
}
