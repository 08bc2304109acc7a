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

const streamed = 12 // messages of each streaming call

// streamings are the streaming calls of the middleware's service, by their methods. Each lasts some
// 40 ms, and returns what is wrong with what it has brought.
var streamingCalls = map[string]func(context.Context, testpb.TestServiceClient) error{
	"PingStream": func(ctx context.Context, client testpb.TestServiceClient) error {
		stream, err := client.PingStream(ctx)
		for i := 0; err == nil && i < streamed; i++ {
			want := &testpb.PingStreamResponse{Value: fmt.Sprint("ping ", i), Counter: int32(i)}
			if err = stream.Send(&testpb.PingStreamRequest{Value: want.Value}); err == nil {
				err = expectMessage(want)(stream.Recv())
			}
			time.Sleep(3 * time.Millisecond) // fake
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
			return fmt.Errorf("the call has ended with %w", err)
		}
		return nil
	},
}

// brings checks what a call has brought.
func expectMessage[M proto.Message](want M) func(M, error) error {
	return func(got M, err error) error {
		if err == nil && !proto.Equal(got, want) {
			err = fmt.Errorf("%v has come instead of %v", got, want)
		}
		return err
	}
}

// isOver checks that nothing more comes.
func expectEOF[M proto.Message](got M, err error) error {
	if errors.Is(err, io.EOF) {
		return nil
	}
	return fmt.Errorf("%v has come after the last message, and the error %w", got, err)
}

// mustStream makes the streaming calls at once.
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

// accounts are what an interceptor is told of streaming calls: what has come, what was sent, and
// how each has ended.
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

// of returns what was said of the calls of the service, sorted.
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

// TestChainsSeeStreamsAsInPlainGRPC: interceptors of the client before ours, and of the server
// after ours, are told of a streaming call what they are told without us. A failover changes
// nothing for the client's.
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
		c := newPingCluster(t, nil, understudytest.ServerOptions(server("server")))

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

		conn := c.Dial("another", client("client that sees a death"))
		go func() {
			time.Sleep(15 * time.Millisecond)
			c.Crash(0)
		}()
		mustStream(t, conn)
		c.Reap(0)
		compareReports(t, "client that sees a death", reports["client that sees a death"].summaries(), reports["plain client"].summaries())
	})
}

func compareReports(t *testing.T, side string, got, want []string) {
	t.Helper()
	if len(got) != len(want) {
		t.Errorf("the %s's interceptor has seen %d calls, want %d", side, len(got), len(want))
		return
	}
	for i := range want {
		if got[i] != want[i] {
			t.Errorf("the %s's interceptor was told\n%s\nwhere plain gRPC tells\n%s", side, got[i], want[i])
		}
	}
}

// TestRefusedStreamsEndEverywhere: an interceptor after ours refuses a streaming call, or a message
// of one. The caller has its status, and no replica's handler goes on.
func TestRejectedStreamEndsOnAllReplicas(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		refuses grpc.StreamServerInterceptor
		code    codes.Code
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
				c := newPingCluster(t, nil, understudytest.ServerOptions(grpc.ChainStreamInterceptor(
					recovery.StreamServerInterceptor(recovery.WithRecoveryHandlerContext(new(counter).recovered)),
					tt.refuses)))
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
				time.Sleep(time.Second) // fake: until the replicas were told
				mustSend(t, conn, "second")
				wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "first", "second")
				for i := range 3 {
					if n := c.State(i).(*ping).streams.Load(); n != 0 {
						t.Errorf("replica %d has %d handlers that run", i, n)
					}
				}
			})
		})
	}
}
