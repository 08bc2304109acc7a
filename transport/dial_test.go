package transport_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/transport"
)

// dialManually connects without DialOptions.
func (c *cluster) dialManually(opts ...grpc.DialOption) *grpc.ClientConn {
	opts = append(opts, c.dialer(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	conn, err := grpc.NewClient(target, opts...)
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() {
		_ = conn.Close()
		c.stop()
	})
	c.conn = conn
	return conn
}

func unaryOf(r *transport.Resolver) grpc.DialOption {
	return grpc.WithChainUnaryInterceptor(r.UnaryInterceptor())
}

func TestResolverAndInterceptorsSurviveFailover(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b")
		r := transport.NewResolver(c.options()...)
		conn := c.dialManually(grpc.WithResolvers(r), unaryOf(r),
			grpc.WithChainStreamInterceptor(r.StreamInterceptor()))
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
		c.crash("a")
		call := callEchoAsync(ctx, conn, "again")
		synctest.Wait()
		c.elect("b", 3)
		c.startServing()
		wantReply(t, "again from b", <-call)
	})
}

func TestResolverWithoutStreamsDoesNotGoIdle(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a")
		r := transport.NewResolver(c.options()...)
		conn := c.dialManually(grpc.WithResolvers(r), unaryOf(r), grpc.WithIdleTimeout(time.Second))
		if err := r.Connect(ctx, conn); err != nil {
			t.Fatal(err)
		}
		time.Sleep(5 * time.Second)
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
	})
}

func TestErrorNamesMissingResolverOrInterceptor(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a")
		resolver := func(opts ...transport.Option) *transport.Resolver {
			return transport.NewResolver(c.options(opts...)...)
		}
		check := func(code codes.Code, want string, opts ...grpc.DialOption) {
			t.Helper()
			_, err := callEcho(ctx, c.dialManually(opts...), "hello")
			wantStatus(t, err, code, want)
		}
		check(codes.Unavailable, "grpc.WithResolvers")
		check(codes.FailedPrecondition, "grpc.WithResolvers", unaryOf(resolver()))
		check(codes.FailedPrecondition, "grpc.WithResolvers", unaryOf(resolver()), grpc.WithResolvers(resolver()))
		check(codes.FailedPrecondition, "transport.NewResolver", unaryOf(nil))
		check(codes.Internal, "UnaryClientInterceptor", grpc.WithResolvers(resolver()))

		r := resolver()
		check(codes.FailedPrecondition, "WithDisableServiceConfig", unaryOf(r), grpc.WithResolvers(r),
			grpc.WithDisableServiceConfig())
		r = resolver(transport.WithServiceConfig(`{"methodConfig": [{"timeout": "soon"}]}`))
		check(codes.FailedPrecondition, "transport: WithServiceConfig", unaryOf(r), grpc.WithResolvers(r))

		r = resolver()
		conn := c.dialManually(unaryOf(r), grpc.WithResolvers(r))
		_, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, echo)
		wantStatus(t, err, codes.Internal, "StreamClientInterceptor")
	})
}
