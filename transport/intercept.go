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

// unary is the grpc.UnaryClientInterceptor through which every unary call enters the library. It
// makes the call as a handler's nested call, a one-way call, an ordinary replicated call, or a
// plain RPC.
func (c *serviceConn) unary(
	ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoker grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	// Only RPCs that this interceptor has issued carry the marker.
	if slices.Contains(opts, grpc.CallOption(attemptMarker{})) {
		return errInstalledTwice
	}

	// gRPC offers no way from a ClientConn to its interceptors except a call. A replica therefore
	// makes a dummy call to learn which group conn leads to. Nothing is sent.
	if found := turn.CalleeQuery(ctx); found != nil {
		return c.declareCallee(ctx, conn, invoker, found)
	}

	principal := c.cfg.principalOf(ctx)
	ctx = declareScope(ctx, opts) // puts the option CallGroup into the metadata

	// t is nil unless a handler makes the call.
	t := turn.FromContext(ctx)
	if t != nil && t.Effects != nil {
		// The handler may write, so its call is a side effect, which only the primary performs.
		// Unless the method is primary-only, the backups take the result from the log.
		return c.invokeNested(declarePrincipal(ctx, principal), t, method, req, reply, conn, invoker, opts)
	} else if t == nil && c.cfg.handlerCallsOnly {
		return statusNoTurn(method)
	} else if t != nil && t.Group != 0 {
		// A read-only unary handler runs on the primary alone, and calls directly. But it can block
		// its group's writes meanwhile, so register the call for deadlock detection.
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

		// The client has learned only on opening its session that the method is one-way.
		return c.invokeOneWay(ctx, principal, method, req, conn, invoker, opts)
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

// stream is the grpc.StreamClientInterceptor through which every streaming call enters the library.
// It returns a stream that survives failovers, or a plain one for an unreplicated service such as
// gRPC's health check.
func (c *serviceConn) stream(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, streamer grpc.Streamer,
	opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	switch internal := method == pb.Connection_Attach_FullMethodName || method == pb.Connection_View_FullMethodName; {
	case slices.Contains(opts, grpc.CallOption(attemptMarker{})):
		// Only RPCs that this interceptor has issued carry the marker.
		return nil, errInstalledTwice
	case internal && route.IsChosen(ctx):
		// The library's own streams pass through this interceptor too, and have chosen their
		// replica.
		return streamer(ctx, desc, conn, method, opts...)
	case internal:
		return nil, status.Errorf(codes.Unimplemented, "understudy: %s is reserved for internal use", method)
	}

	// t is nil outside a handler, and has Effects if the handler may write. Such a handler must not
	// open a stream: its messages are not logged, so replicas that run the handler would diverge.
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
