package replica_test

import (
	"context"
	"fmt"
	"io"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// turnstile counts its calls, and reports the claim that an interceptor has put into the context.
type turnstile struct{ count int }

type claimKey struct{}

func (s *turnstile) pass(context.Context, *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
	s.count++
	return wrapperspb.String(strconv.Itoa(s.count)), nil
}

func (*turnstile) claim(ctx context.Context, _ *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
	return wrapperspb.String(fmt.Sprint(ctx.Value(claimKey{}))), nil
}

func (*turnstile) streamClaim(stream grpc.ServerStream) error {
	return testservice.Send(stream, fmt.Sprint(stream.Context().Value(claimKey{})))
}

func (s *turnstile) Snapshot() (func(io.Writer) error, error) {
	count := s.count
	return func(w io.Writer) error { _, err := fmt.Fprintln(w, count); return err }, nil
}

func (s *turnstile) Restore(r io.Reader) error { _, err := fmt.Fscanln(r, &s.count); return err }

var turnstileDesc = testservice.Describe("test.Turnstile",
	testservice.Unary("Pass", (*turnstile).pass),
	testservice.Unary("OrderedClaim", (*turnstile).claim),
	testservice.Unary("Claim", (*turnstile).claim).ReadOnly(),
	testservice.Streaming[*turnstile, *wrapperspb.StringValue, *wrapperspb.StringValue](
		"StreamClaim", true, true, (*turnstile).streamClaim).ReadOnly())

func registerTurnstile(r grpc.ServiceRegistrar) replica.Snapshotter {
	s := new(turnstile)
	r.RegisterService(&turnstileDesc, s)
	return s
}

func callTurnstile(ctx context.Context, conn *grpc.ClientConn, method string) (string, error) {
	reply := new(wrapperspb.StringValue)
	err := conn.Invoke(ctx, "/test.Turnstile/"+method, wrapperspb.String("request"), reply)
	return reply.GetValue(), err
}

func wantTurnstile(t *testing.T, conn *grpc.ClientConn, method, want string) {
	t.Helper()
	if got, err := callTurnstile(t.Context(), conn, method); err != nil || got != want {
		t.Fatalf("%s: got %q, %v; want %q", method, got, err, want)
	}
}

func simulatedDialOptions(c *understudytest.Cluster, opts ...transport.Option) []grpc.DialOption {
	return append(transport.DialOptions(append(opts, transport.WithClock(clock.Monotonic()))...),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithContextDialer(c.Network().Dialer("client")))
}

func dialGroup(t *testing.T, group string, opts ...grpc.DialOption) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient("replicated:///"+group, opts...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

func TestDialOptionsServeManyConnections(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerTurnstile)
		opts := simulatedDialOptions(c, transport.WithStore(c.Store().Client("test")))
		var pool [4]*grpc.ClientConn
		for i := range pool {
			pool[i] = dialGroup(t, "test", opts...)
			if i%2 == 0 {
				pool[i].Connect() // as grpc.Dial does
			}
		}
		var callers sync.WaitGroup
		for _, conn := range pool {
			callers.Go(func() {
				if _, err := callTurnstile(t.Context(), conn, "Pass"); err != nil {
					t.Error(err)
				}
			})
		}
		callers.Wait()
		_ = pool[0].Close()
		if _, err := callTurnstile(t.Context(), pool[0], "Pass"); status.Code(err) != codes.Canceled {
			t.Errorf("call on a closed connection: got %v, want Canceled", err)
		}
		pool[0] = dialGroup(t, "test", opts...)
		c.Kill(c.Primary())
		for i, conn := range pool {
			wantTurnstile(t, conn, "Pass", strconv.Itoa(len(pool)+i+1))
		}
	})
}
