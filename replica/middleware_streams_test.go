package replica_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/auth"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/recovery"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/validator"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/understudytest"
)

const streamed = 12 // messages per streaming call

// streamingCalls exercises each streaming method of go-grpc-middleware's test service. A call takes
// about 40 ms and returns an error if a reply is wrong.
var streamingCalls = map[string]func(context.Context, testpb.TestServiceClient) error{
	"PingStream": func(ctx context.Context, client testpb.TestServiceClient) error {
		stream, err := client.PingStream(ctx)
		for i := 0; err == nil && i < streamed; i++ {
			want := &testpb.PingStreamResponse{Value: fmt.Sprint("ping ", i), Counter: int32(i)}
			if err = stream.Send(&testpb.PingStreamRequest{Value: want.Value}); err == nil {
				err = expectMessage(want)(stream.Recv())
			}
			time.Sleep(3 * time.Millisecond)
		}
		if err == nil {
			err = stream.CloseSend()
		}
		if err != nil {
			return err
		}
		return expectEOF(stream.Recv())
	},
	"PingClientStream": func(ctx context.Context, client testpb.TestServiceClient) error {
		stream, err := client.PingClientStream(ctx)
		for i := 0; err == nil && i < streamed; i++ {
			err = stream.Send(&testpb.PingClientStreamRequest{Value: fmt.Sprint("ping ", i)})
			time.Sleep(3 * time.Millisecond)
		}
		if err != nil {
			return err
		}
		return expectMessage(&testpb.PingClientStreamResponse{Counter: streamed})(stream.CloseAndRecv())
	},
	"PingList": func(ctx context.Context, client testpb.TestServiceClient) error {
		stream, err := client.PingList(ctx, &testpb.PingListRequest{Value: "x"})
		for i := 0; err == nil && i < testpb.ListResponseCount; i++ {
			err = expectMessage(&testpb.PingListResponse{Value: "x", Counter: int32(i)})(stream.Recv())
			time.Sleep(400 * time.Microsecond)
		}
		if err != nil {
			return err
		}
		return expectEOF(stream.Recv())
	},
	"PingList that fails": func(ctx context.Context, client testpb.TestServiceClient) error {
		stream, err := client.PingList(ctx, &testpb.PingListRequest{ErrorCodeReturned: uint32(codes.AlreadyExists)})
		if err != nil {
			return err
		}
		_, err = stream.Recv()
		if st := status.Convert(err); st.Code() != codes.AlreadyExists || st.Message() != "foobar" {
			return fmt.Errorf("got %w, want AlreadyExists", err)
		}
		return nil
	},
}

// expectMessage returns a function that compares the result of Recv with want.
func expectMessage[M proto.Message](want M) func(M, error) error {
	return func(got M, err error) error {
		if err == nil && !proto.Equal(got, want) {
			err = fmt.Errorf("received %v, want %v", got, want)
		}
		return err
	}
}

// expectEOF returns an error unless the result of Recv is io.EOF.
func expectEOF[M proto.Message](got M, err error) error {
	if errors.Is(err, io.EOF) {
		return nil
	}
	return fmt.Errorf("received %v, %w; want EOF", got, err)
}

// mustStream runs all streamingCalls concurrently.
func mustStream(t *testing.T, conn grpc.ClientConnInterface) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	var calls sync.WaitGroup
	for name, call := range streamingCalls {
		calls.Go(func() {
			if err := call(ctx, testpb.NewTestServiceClient(conn)); err != nil {
				t.Errorf("%s: %v", name, err)
			}
		})
	}
	calls.Wait()
}

// callReports records the messages and final statuses that a stream interceptor observes.
type callReports struct {
	mu    sync.Mutex
	calls []*callReport
}

type callReport struct {
	all                  *callReports
	method               string
	received, sent, ends []string
}

func (r *callReports) report(ctx context.Context, c interceptors.CallMeta) (interceptors.Reporter, context.Context) {
	r.mu.Lock()
	defer r.mu.Unlock()
	call := &callReport{all: r, method: c.Method}
	r.calls = append(r.calls, call)
	return call, ctx
}

func (c *callReport) record(to *[]string, message any, err error) {
	c.all.mu.Lock()
	defer c.all.mu.Unlock()
	if err != nil {
		message = err
	}
	*to = append(*to, fmt.Sprintf("%T %v", message, message))
}

func (c *callReport) PostCall(err error, _ time.Duration) { c.record(&c.ends, status.Code(err), nil) }

func (c *callReport) PostMsgSend(message any, err error, _ time.Duration) {
	c.record(&c.sent, message, err)
}

func (c *callReport) PostMsgReceive(message any, err error, _ time.Duration) {
	c.record(&c.received, message, err)
}

// summaries returns a sorted description of each call to the test service.
func (r *callReports) summaries() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	var all []string
	for _, c := range r.calls {
		if strings.HasPrefix(c.method, "Ping") {
			all = append(all, fmt.Sprintf("%s\nreceived %q\nsent %q\nends %v", c.method, c.received, c.sent, c.ends))
		}
	}
	slices.Sort(all)
	return all
}

// Outer client interceptors and inner server interceptors observe the same stream events as in
// plain gRPC. A failover is invisible to the client's interceptors.
func TestStreamInterceptorEventsMatchPlainGRPC(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		reports := map[string]*callReports{}
		report := func(name string) interceptors.CommonReportableFunc {
			reports[name] = new(callReports)
			return reports[name].report
		}
		server := func(name string) grpc.ServerOption {
			return grpc.ChainStreamInterceptor(interceptors.StreamServerInterceptor(report(name)))
		}
		client := func(name string) grpc.DialOption {
			return grpc.WithStreamInterceptor(interceptors.StreamClientInterceptor(report(name)))
		}
		c := startPings(t, nil, understudytest.ServerOptions(server("server")))

		s := grpc.NewServer(server("plain server"))
		testpb.RegisterTestServiceServer(s, new(testpb.TestPingService))
		lis, err := c.Network().Listen("plain")
		if err != nil {
			t.Fatal(err)
		}
		go func() { _ = s.Serve(lis) }()
		t.Cleanup(s.Stop)
		plain, err := grpc.NewClient("passthrough:///plain:1", grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithContextDialer(c.Network().Dialer("client")), client("plain client"))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = plain.Close() })
		mustStream(t, plain)

		mustStream(t, c.Dial("client", client("client")))
		compareReports(t, "client", reports["client"].summaries(), reports["plain client"].summaries())
		compareReports(t, "server", reports["server"].summaries(), reports["plain server"].summaries())

		conn := c.Dial("another", client("failover client"))
		go func() {
			time.Sleep(15 * time.Millisecond)
			c.Crash(0)
		}()
		mustStream(t, conn)
		c.Reap(0)
		compareReports(t, "failover client", reports["failover client"].summaries(),
			reports["plain client"].summaries())
	})
}

func compareReports(t *testing.T, side string, got, want []string) {
	t.Helper()
	if len(got) != len(want) {
		t.Errorf("%s: interceptor observed %d calls, want %d", side, len(got), len(want))
		return
	}
	for i := range want {
		if got[i] != want[i] {
			t.Errorf("%s: interceptor observed\n%s\nwant, as in plain gRPC,\n%s", side, got[i], want[i])
		}
	}
}

// If an inner interceptor rejects a stream or one of its messages, the caller gets that status and
// the handler ends on every replica.
func TestRejectedStreamEndsOnAllReplicas(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		reject grpc.StreamServerInterceptor
		code   codes.Code
	}{
		"a message": {validator.StreamServerInterceptor(), codes.InvalidArgument},
		"the call":  {auth.StreamServerInterceptor(checkToken), codes.Unauthenticated},
		"by panicking": {func(any, grpc.ServerStream, *grpc.StreamServerInfo, grpc.StreamHandler) error {
			panic("refused")
		}, codes.Internal},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := startPings(t, nil, understudytest.ServerOptions(grpc.ChainStreamInterceptor(
					recovery.StreamServerInterceptor(recovery.WithRecoveryHandlerContext(new(counter).recovered)),
					tt.reject)))
				conn := c.Dial("client")
				mustSend(t, conn, "first")
				stream, err := testpb.NewTestServiceClient(conn).PingStream(t.Context())
				if err != nil {
					t.Fatal(err)
				}
				_ = stream.Send(&testpb.PingStreamRequest{Value: "good"})
				if name == "a message" {
					if _, err := stream.Recv(); err != nil {
						t.Fatal(err)
					}
				}
				_ = stream.Send(&testpb.PingStreamRequest{Value: "bad", SleepTimeMs: 1e6})
				_, err = stream.Recv()
				wantStatus(t, "the call", err, tt.code)
				time.Sleep(time.Second) // let the abort reach the backups
				mustSend(t, conn, "second")
				wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "first", "second")
				for i := range 3 {
					if n := c.State(i).(*ping).streams.Load(); n != 0 {
						t.Errorf("replica %d has %d running handlers, want 0", i, n)
					}
				}
			})
		})
	}
}
