package stock

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/stats"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// describeCaller returns what an interceptor may base its decision on.
func describeCaller(ctx context.Context) string {
	p, _ := peer.FromContext(ctx)
	md, _ := metadata.FromIncomingContext(ctx)
	agent, _, _ := strings.Cut(strings.Join(md["user-agent"], ""), " ")
	return fmt.Sprint(p.Addr.String(), md[":authority"], agent)
}

func TestInterceptorsSeeTheRealReadOnce(t *testing.T) {
	run(t, func(t *testing.T) {
		var runs atomic.Int32
		identify := func(ctx context.Context, request string) context.Context {
			runs.Add(1)
			expect(t, describeCaller(ctx), "client:0[tenant]agent")
			return context.WithValue(ctx, userKey{}, request)
		}
		unary := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			return next(identify(ctx, req.(text).Value), req)
		}
		stream := func(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			first, err := testservice.Receive(ss)
			if err != nil {
				return err
			}
			return next(srv, authenticatedStream{ss, identify(ss.Context(), first)})
		}
		c := newBareLedgers(t, withOptions(replica.WithPassive(replica.Warm)),
			understudytest.ServerOptions(grpc.UnaryInterceptor(unary), grpc.ChainStreamInterceptor(stream)))

		for entry := range 2 {
			conn := c.DialStock("client", []int{entry}, grpc.WithAuthority("tenant"), grpc.WithUserAgent("agent"))
			expect(t, call(conn, "Count", "ada"), "0/ada/ada")

			reads := open(t, conn, "/stock.Ledger/CountEach")
			_ = testservice.Send(reads, "bob") // exchange returns any error
			expect(t, exchange(reads, ""), "0/bob/bob")
			expect(t, fmt.Sprint(runs.Swap(0), " runs"), "2 runs")
		}
	})
}

// userTagger is a stats handler that turns the metadata "trace" into the context value of the user.
type userTagger struct{}

func (userTagger) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context {
	return context.WithValue(ctx, userKey{}, strings.Join(metadata.ValueFromIncomingContext(ctx, "trace"), ""))
}

func (userTagger) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (userTagger) HandleRPC(context.Context, stats.RPCStats)                         {}
func (userTagger) HandleConn(context.Context, stats.ConnStats)                       {}

func TestReadHasTheValuesOfStatsHandlers(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newBareLedgers(t, understudytest.ServerOptions(grpc.StatsHandler(userTagger{})))
		for entry := range 2 {
			conn := c.DialStock("client", []int{entry})
			expect(t, call(conn, "Count", "", "trace", "ada"), "0/ada/ada")
			expect(t, exchange(open(t, conn, "/stock.Ledger/CountEach", "trace", "bob"), ""), "0/bob/bob")
		}
	})
}

func TestMultiplexedReadsKeepTheirCallersApart(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t, understudytest.Load(fakeload.Busy))
		conn := c.DialStock("client", []int{1})
		expect(t, call(conn, "Count", ""), "0//") // obtains a grant

		const callers = 40
		var calls sync.WaitGroup
		for i := range callers {
			user := fmt.Sprint("user", i)
			calls.Go(func() {
				expect(t, call(conn, "Count", "", "user", user), "0/"+user+"/"+user)
				expect(t, call(conn, "Count", "", "user", "mallory"), "Unauthenticated")
			})
		}
		calls.Wait()
		if got := c.Replica(0).Status().Multiplexed; got < 2*callers {
			t.Errorf("%d reads were multiplexed, want %d", got, 2*callers)
		}
	})
}

// Replica 2 could have taken over, and the primary lease does not protect a forwarded read.
func TestMultiplexedReadWaitsForAReadIndex(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t, understudytest.Load(fakeload.Busy))
		conn := c.DialStock("client", []int{1})
		expect(t, call(conn, "Count", ""), "0//") // obtains a grant
		isolate(c, "replica2", "replica0")

		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
		defer cancel()
		expect(t, invoke(ctx, conn, "/stock.Ledger/Count", wrapperspb.String("")), "DeadlineExceeded")
		c.Kill(2)
	})
}

// opaqueCreds authenticates clients in a way that a replica cannot describe to the primary.
type opaqueCreds struct {
	credentials.TransportCredentials
}

func (c opaqueCreds) AuthType() string { return "opaque" }

func (c opaqueCreds) ServerHandshake(conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return conn, c, nil
}

func TestEntryInterceptsReadsWithOpaqueCredentials(t *testing.T) {
	run(t, func(t *testing.T) {
		authType := func(ctx context.Context) string {
			p, _ := peer.FromContext(ctx)
			return p.AuthInfo.AuthType()
		}
		c := newBareLedgers(t, withOptions(replica.WithPrincipal(authType)), understudytest.ServerOptions(
			grpc.Creds(opaqueCreds{insecure.NewCredentials()}),
			grpc.ChainUnaryInterceptor(authenticateUnary), grpc.ChainStreamInterceptor(authenticateStream)))
		conn := c.DialStock("client", []int{1})

		for want, pairs := range map[string][]string{
			"0/opaque/": nil, "Unauthenticated": {"user", "mallory"}, "FailedPrecondition": {"user", "ada"},
		} {
			expect(t, call(conn, "Count", "", pairs...), want)
			expect(t, exchange(open(t, conn, "/stock.Ledger/CountEach", pairs...), ""), want)
		}
	})
}

// The value describes a client whose call has passed the interceptors.
func TestClientCannotDescribeItselfToThePrimary(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t)
		forged := []string{"user", "mallory", "understudy-reader-bin", "\x00\x00\x00\x00\x00"}
		for _, conn := range []*grpc.ClientConn{c.DialStock("stock", []int{1}), c.Dial("library")} {
			expect(t, call(conn, "Count", "", forged...), "Unauthenticated")
			expect(t, exchange(open(t, conn, "/stock.Ledger/CountEach", forged...), ""), "Unauthenticated")
		}
	})
}

// The interceptor waits for a first message, which the flooding client never sends.
func TestUnverifiedReadsExhaustOnlyTheirConnection(t *testing.T) {
	run(t, func(t *testing.T) {
		var arrived atomic.Int32
		await := func(_ any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, _ grpc.StreamHandler) error {
			arrived.Add(1)
			_, err := testservice.Receive(ss)
			return err
		}
		c := newBareLedgers(t, withOptions(replica.WithMemoryLimit(16<<20)),
			understudytest.ServerOptions(grpc.ChainStreamInterceptor(await)))

		const streams = 100
		padding := strings.Repeat("x", 64<<10)
		flood := c.DialStock("flood", []int{1})
		for range streams {
			open(t, flood, "/stock.Ledger/CountEach", "padding", padding)
		}
		time.Sleep(time.Second)
		if n := arrived.Load(); n == 0 || n == streams {
			t.Errorf("%d of %d streams have reached the primary, want some", n, streams)
		}
		expect(t, call(c.DialStock("client", []int{1}), "Count", "", "padding", padding), "0//")
	})
}
