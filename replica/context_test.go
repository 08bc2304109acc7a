package replica_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"

	middleware "github.com/grpc-ecosystem/go-grpc-middleware/v2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

func withClaims() understudytest.Option {
	return understudytest.ServerOptions(
		grpc.ChainUnaryInterceptor(
			func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
				return next(context.WithValue(ctx, claimKey{}, "ada"), req)
			}),
		grpc.ChainStreamInterceptor(
			func(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
				wrapped := middleware.WrapServerStream(ss)
				wrapped.WrappedContext = context.WithValue(ss.Context(), claimKey{}, "ada")
				return next(srv, wrapped)
			}))
}

func TestContextValuesReachOnlyReadOnlyHandlers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		conn := newReflected(t, 2, registerTurnstile, withClaims()).Dial("client")
		wantTurnstile(t, conn, "OrderedClaim", "<nil>")
		wantTurnstile(t, conn, "Claim", "ada")
		stream, err := conn.NewStream(t.Context(), &turnstileDesc.Streams[0], "/test.Turnstile/StreamClaim")
		if err != nil {
			t.Fatal(err)
		}
		if got, err := testservice.Receive(stream); err != nil || got != "ada" {
			t.Errorf("StreamClaim: got %q, %v; want ada", got, err)
		}
	})
}

// A client that cannot reach a backup has its reads ordered.
func TestContextValuesReachOrderedReads(t *testing.T) {
	t.Parallel()
	for _, level := range []understudy.Level{understudy.Reflected, understudy.Stable} {
		synctest.Test(t, func(t *testing.T) {
			c := understudytest.New(t, 3, registerTurnstile, withClaims(), understudytest.Level(level))
			c.Network().Partition(simnet.Link{From: "client", To: "replica2"})
			other := c.Dial("other")
			var loseReply atomic.Bool
			conn := c.Dial("client", grpc.WithChainUnaryInterceptor(func(
				ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker,
				opts ...grpc.CallOption,
			) error {
				err := invoke(ctx, method, req, reply, cc, opts...)
				if err != nil || !loseReply.Swap(false) {
					return err
				}
				for _, o := range opts {
					if o, ok := o.(grpc.TrailerCallOption); ok {
						*o.TrailerAddr = nil
					}
				}
				wantTurnstile(t, other, "Pass", "1")
				return status.Error(codes.Unavailable, "connection lost")
			}))
			wantTurnstile(t, conn, "Claim", "ada")
			before := c.Replica(0).Status().Executed
			wantTurnstile(t, conn, "Claim", "ada")
			if c.Replica(0).Status().Executed == before {
				t.Error("the read was not ordered")
			}
			loseReply.Store(true)
			wantTurnstile(t, conn, "Claim", "ada")
			c.AwaitExecuted()
			c.AwaitInSync(3)
		})
	}
}
