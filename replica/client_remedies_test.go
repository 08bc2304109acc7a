package replica_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

func echoLocally(_ any, _ context.Context, text *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
	return text, nil
}

func greetLocally(_ any, stream grpc.ServerStream) error { return testservice.Send(stream, "hello") }

var localService = testservice.Describe("test.Local", testservice.Unary("Echo", echoLocally),
	testservice.Streaming[any, *wrapperspb.StringValue, *wrapperspb.StringValue]("Greet", false, true, greetLocally))

func TestCallOfAnUndeclaredUnreplicatedServiceNamesTheOption(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 2, func(s grpc.ServiceRegistrar) replica.Snapshotter {
			s.RegisterService(&localService, struct{}{})
			return registerTurnstile(s)
		}, understudytest.ReplicaOptions(replica.WithUnreplicated("test.Local")))
		conn := c.Dial("client")

		err := conn.Invoke(t.Context(), "/test.Local/Echo", wrapperspb.String("a"), new(wrapperspb.StringValue))
		wantStatus(t, "the call", err, codes.Internal, "transport.WithUnreplicated")

		stream, err := conn.NewStream(t.Context(), &localService.Streams[0], "/test.Local/Greet")
		if err != nil {
			t.Fatal(err)
		}
		_ = testservice.Send(stream, "a") // Receive returns the status
		_, err = testservice.Receive(stream)
		wantStatus(t, "the stream", err, codes.Internal, "transport.WithUnreplicated")
	})
}

func TestTokenOnlyOnTheCallNamesTheDialOption(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		checkSession := replica.WithSessionAuth(func(ctx context.Context) error {
			_, err := checkToken(ctx)
			return err
		})
		c := newReflected(t, 2, registerTurnstile, understudytest.ReplicaOptions(checkSession))
		seeds := transport.WithSeeds(c.View().Replicas[0].Addr, c.View().Replicas[1].Addr)

		for name, conn := range map[string]*grpc.ClientConn{
			"with the store": c.Dial("client"),
			"with seeds":     dialGroup(t, "test", simulatedDialOptions(c, seeds)...),
		} {
			ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
			_, err := callTurnstile(metadata.AppendToOutgoingContext(ctx, "authorization", "bearer good"), conn, "Pass")
			cancel()
			wantStatus(t, name, err, codes.Unauthenticated, "nothing was sent", "grpc.WithPerRPCCredentials")
		}
	})
}
