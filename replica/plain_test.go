package replica_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// newClusterAndPlainServer starts a group and, for comparison, an unreplicated server with the same
// service.
func newClusterAndPlainServer(
	t *testing.T, register func(grpc.ServiceRegistrar) replica.Snapshotter, server []grpc.ServerOption,
	opts ...understudytest.Option,
) (c *understudytest.Cluster, plain *grpc.ClientConn) {
	t.Helper()
	c = newReflected(t, 3, register, append(opts, understudytest.ServerOptions(server...))...)
	s := grpc.NewServer(server...)
	register(s)
	lis, err := c.Network().Listen("plain")
	if err != nil {
		t.Fatal(err)
	}
	go func() { _ = s.Serve(lis) }()
	t.Cleanup(s.Stop)
	plain, err = grpc.NewClient("passthrough:///plain:1", grpc.WithContextDialer(c.Network().Dialer("client")),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = plain.Close() })
	return c, plain
}

// scriptDesc describes a service whose handlers execute commands sent by the client.
var scriptDesc = testservice.Describe("test.Script", stringStreamMethod("Both", true, true, (*recorder).runScript),
	stringStreamMethod("Client", true, false, (*recorder).runScript),
	stringStreamMethod("Server", false, true, (*recorder).runScript),
	stringStreamMethod("Reads", true, true, (*recorder).runScript).ReadOnly())

func registerScript(s grpc.ServiceRegistrar) replica.Snapshotter {
	j := registerRecorder(s)
	s.RegisterService(&scriptDesc, j)
	return j
}

func (*recorder) runScript(stream grpc.ServerStream) error {
	stream.SetTrailer(metadata.Pairs("trailer", "t"))
	for {
		line, err := testservice.Receive(stream)
		switch {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return err
		}
		what, text, _ := strings.Cut(line, " ")
		switch what {
		case "header":
			err = stream.SendHeader(metadata.Pairs("header", "h"))
		case "listen":
		case "return":
			return nil
		case "fail":
			failed, _ := status.New(codes.Aborted, "failed").WithDetails(durationpb.New(time.Second))
			return failed.Err()
		case "expire":
			return context.DeadlineExceeded
		case "reply":
			return testservice.Send(stream, text)
		case "large":
			return testservice.Send(stream, strings.Repeat("x", 100_000))
		default:
			err = testservice.Send(stream, line)
		}
		if err != nil {
			return err
		}
	}
}

// runSteps performs a comma-separated list of operations on a stream and returns their results.
func runSteps(t *testing.T, conn *grpc.ClientConn, method, steps string, opts ...grpc.CallOption) (results []string) {
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: method != "Server",
		ServerStreams: method != "Client"}, "/test.Script/"+method, opts...)
	if err != nil {
		t.Fatal(err)
	}
	for step := range strings.SplitSeq(steps, ", ") {
		what, text, _ := strings.Cut(step, " ")
		value := ""
		start := time.Now()
		switch what {
		case "send":
			err = testservice.Send(stream, text)
		case "flood": // send until the stream ends
			for err = nil; err == nil; {
				err = testservice.Send(stream, "listen "+strings.Repeat("x", 1000))
			}
		case "close":
			err = stream.CloseSend()
		case "receive":
			if value, err = testservice.Receive(stream); len(value) > 20 {
				value = fmt.Sprint(len(value), " bytes")
			}
		case "header":
			var md metadata.MD
			md, err = stream.Header()
			value = strings.Join(md.Get("header"), " ")
		case "trailer":
			value = strings.Join(stream.Trailer().Get("trailer"), " ")
		case "sleep":
			time.Sleep(time.Second)
		case "cancel":
			cancel()
			synctest.Wait()
		}
		how := "OK"
		if s, ok := status.FromError(err); !ok {
			how = err.Error()
		} else if err != nil {
			how = fmt.Sprint(s.Code(), " with ", len(s.Details()), " details")
		}
		if time.Since(start) > 5*time.Second {
			how += ", after a long time"
		}
		results = append(results, strings.Join([]string{step, value, how}, ": "))
	}
	return results
}

func TestClientStreamsMatchPlainGRPC(t *testing.T) {
	t.Parallel()
	for name, opts := range map[string][]understudytest.Option{
		"one RPC per call": nil,
		"multiplexed":      {understudytest.Load(fakeload.Busy)},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c, plain := newClusterAndPlainServer(t, registerScript, nil, opts...)
				replicated := c.Dial("client")
				mustWrite(t, replicated, "x")
				small := []grpc.CallOption{grpc.MaxCallRecvMsgSize(80_000)}
				for _, tt := range []struct {
					method, steps string
					opts          []grpc.CallOption
				}{
					{method: "Both", steps: "send a, receive, close, receive, receive, trailer, header"},
					{method: "Both", steps: "send header, header, send a, receive, close, receive, trailer"},
					{method: "Both", steps: "send a, header, receive, close, receive"},
					{method: "Both", steps: "send fail, header, receive, receive, trailer, header, send a, close"},
					{method: "Both", steps: "send header, send fail, receive, header, trailer"},
					{method: "Both", steps: "send expire, receive"},
					{method: "Both", steps: "send return, header, receive, receive, trailer"},
					{method: "Both", steps: "send return, flood, receive, trailer"},
					{method: "Both", steps: "send a, cancel, receive, receive"},
					{method: "Both", steps: "send large, receive", opts: small},
					{method: "Client", steps: "send reply a, close, receive, receive, trailer"},
					{method: "Client", steps: "send return, flood, receive, trailer"},
					{method: "Client", steps: "send reply a, flood, receive, receive, trailer"},
					{method: "Client", steps: "send fail, flood, receive, receive, trailer"},
					{method: "Server", steps: "send a, close, receive, receive, trailer"},
					{method: "Server", steps: "send fail, close, receive, trailer"},
					{method: "Server", steps: "send large, close, receive", opts: small},
					{method: "Server", steps: "close, receive"},
				} {
					want := runSteps(t, plain, tt.method, tt.steps, tt.opts...)
					methods := []string{tt.method}
					if tt.method == "Both" {
						methods = append(methods, "Reads")
					}
					for _, method := range methods {
						if got := runSteps(t, replicated, method, tt.steps, tt.opts...); !slices.Equal(got, want) {
							t.Errorf("%s:\n%q, want, as in plain gRPC,\n%q", method, got, want)
						}
					}
				}
			})
		})
	}
}

// Header returns while another goroutine is blocked in Recv. OnFinish runs once, and the trailer is
// set, before Recv returns EOF.
func TestHeaderAndOnFinishTimingMatchesPlainGRPC(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, plain := newClusterAndPlainServer(t, registerScript, nil)
		for name, conn := range map[string]*grpc.ClientConn{"plain gRPC": plain, "a group": c.Dial("client")} {
			var trailer metadata.MD
			var finished atomic.Int32
			stream,
				err := conn.NewStream(t.Context(), &scriptDesc.Streams[0], "/test.Script/Both", grpc.Trailer(&trailer),
				grpc.OnFinish(func(error) {
					finished.Add(1)
					_ = conn.Close()
				}))
			if err != nil {
				t.Fatal(err)
			}
			received := make(chan error, 1)
			go func() {
				_, err := testservice.Receive(stream)
				received <- err
			}()
			if err := testservice.Send(stream, "header"); err != nil {
				t.Error(err)
			}
			if header, err := stream.Header(); err != nil || len(header.Get("header")) != 1 {
				t.Errorf("%s: Header = %v, %v; want the handler's header", name, header, err)
			}
			_ = stream.CloseSend()
			err = <-received
			if n := finished.Load(); !errors.Is(err, io.EOF) || n != 1 || len(trailer.Get("trailer")) != 1 {
				t.Errorf("%s: got %v, %d OnFinish calls, trailer %v; want EOF, 1 and a trailer", name, err, n, trailer)
			}
		}
	})
}

// This test covers three cases: grpc.Header is set if the call ends before the first Recv; messages
// are delivered before an interceptor's final error; and handlers that send too many replies do not
// leak streams.
func TestStreamTerminationMatchesPlainGRPC(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		failing := grpc.ChainStreamInterceptor(func(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo,
			handler grpc.StreamHandler) error {
			if err := handler(srv, ss); err != nil || info.FullMethod != "/test.Script/Both" {
				return err
			}
			return status.Error(codes.ResourceExhausted, "quota")
		})
		c, plain := newClusterAndPlainServer(t, registerScript, []grpc.ServerOption{failing},
			understudytest.Load(fakeload.Busy))
		replicated := c.Dial("client")
		mustWrite(t, replicated, "x")
		for name, conn := range map[string]*grpc.ClientConn{"plain gRPC": plain, "a group": replicated} {
			var header metadata.MD
			got := runSteps(t, conn, "Both", "send header, send reply a, sleep, receive, receive", grpc.Header(&header))
			if len(header.Get("header")) != 1 || got[3] != "receive: a: OK" {
				t.Errorf("%s: got results %q and header %v, want reply a and the handler's header", name, got, header)
			}
			for range 100 {
				got := runSteps(t, conn, "Both", "send a, send b, send reply c, receive, receive, receive, receive")
				if got[5] != "receive: c: OK" || got[6] != "receive: : ResourceExhausted with 0 details" {
					t.Fatalf("%s: got results %q, want all messages and then ResourceExhausted", name, got)
				}
			}
			for i := range wire.MaxStreams + 10 {
				stream, err := conn.NewStream(t.Context(), &grpc.StreamDesc{ClientStreams: true}, "/test.Script/Client")
				if err == nil {
					err = errors.Join(testservice.Send(stream, "a"), testservice.Send(stream, "b"))
				}
				if err == nil {
					_, err = testservice.Receive(stream)
				}
				if status.Code(err) != codes.Internal {
					t.Fatalf("%s: call %d with two replies = %v, want Internal", name, i, err)
				}
			}
		}
	})
}

func TestOnFinishRunsIfAStreamCannotConnect(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		conn := startPings(t, nil).Dial("client")
		_ = conn.Close()
		synctest.Wait()

		var finished []error
		onFinish := grpc.OnFinish(func(err error) { finished = append(finished, err) })
		_, err := conn.NewStream(t.Context(), &grpc.StreamDesc{ServerStreams: true}, "/a.B/C", onFinish)
		if err == nil || len(finished) != 1 || finished[0] == nil {
			t.Errorf("NewStream = %v, OnFinish received %v; want an error, reported once", err, finished)
		}
	})
}

func TestOnFinishRunsOnceAcrossRetries(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startPings(t, func(context.Context, string) error {
			time.Sleep(100 * time.Millisecond) // the primary crashes during this sleep
			return nil
		})
		conn := c.Dial("client")
		mustSend(t, conn, "first")
		time.AfterFunc(50*time.Millisecond, func() { c.Crash(0) })
		var finished []error
		_, err := send(t.Context(), conn, "second", grpc.OnFinish(func(err error) { finished = append(finished, err) }))
		if err != nil || len(finished) != 1 || finished[0] != nil {
			t.Errorf("Ping = %v, OnFinish received %v; want success, reported once", err, finished)
		}
		c.Reap(0)
	})
}

// A call without a deadline that keeps failing with Unavailable is retried until the service
// config's timeout, or for 30 s if there is none.
func TestCallsWithoutDeadlineTimeOut(t *testing.T) {
	t.Parallel()
	for config, want := range map[string]struct {
		code codes.Code
		took time.Duration
	}{
		`{}`: {codes.Unknown, 30 * time.Second},
		`{"methodConfig":[{"name":[{}],"timeout":"120s"}]}`: {codes.DeadlineExceeded, 2 * time.Minute},
	} {
		synctest.Test(t, func(t *testing.T) {
			away := status.Error(codes.Unavailable, "away")
			c := newReflected(t, 3, registerScript,
				understudytest.ClientOptions(transport.WithServiceConfig(config)),
				understudytest.ServerOptions(
					// The error of an interceptor would reach the caller, as in plain gRPC.
					grpc.InTapHandle(func(ctx context.Context, info *tap.Info) (context.Context, error) {
						if info.FullMethodName == write || strings.HasPrefix(info.FullMethodName, "/test.Script/") {
							return nil, away
						}
						return ctx, nil
					})))
			conn := c.Dial("client")
			for name, calls := range map[string]func() error{
				"unary": func() error {
					return conn.Invoke(t.Context(), write, wrapperspb.String("x"), new(wrapperspb.Int64Value))
				},
				"streaming": func() error {
					stream, err := conn.NewStream(t.Context(), &scriptDesc.Streams[0], "/test.Script/Both")
					if err == nil {
						_, err = testservice.Receive(stream)
					}
					return err
				},
			} {
				start := time.Now()
				err := calls()
				if took := time.Since(start); status.Code(err) != want.code || took.Round(time.Second) != want.took {
					t.Errorf("%s, %s: %v after %v, want %v after %v", config, name, err, took, want.code, want.took)
				}
			}
		})
	}
}

// A nil request must also work when the caller's metadata is replicated with it.
func TestNilRequestIsSentAsEmptyMessage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerScript,
			understudytest.ReplicaOptions(replica.WithIncomingMetadata("user")))
		conn := c.Dial("client")
		ctx := metadata.AppendToOutgoingContext(t.Context(), "user", "me")
		for range 2 {
			if err := conn.Invoke(ctx, write, nil, new(wrapperspb.Int64Value)); err != nil {
				t.Error(err)
			}
		}
	})
}

// An inner client interceptor runs in a background goroutine, so its Goexit must surface as an
// error.
func TestClientInterceptorGoexitFailsStream(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		conn := newReflected(t, 3, registerScript).Dial("client", grpc.WithChainStreamInterceptor(
			func(ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string,
				streamer grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
				if method == "/test.Script/Both" {
					runtime.Goexit()
				}
				return streamer(ctx, desc, cc, method, opts...)
			}))
		stream, err := conn.NewStream(t.Context(), &scriptDesc.Streams[0], "/test.Script/Both")
		if err != nil {
			t.Fatal(err)
		}
		_, err = testservice.Receive(stream)
		wantStatus(t, "the call", err, codes.Internal, "an interceptor called runtime.Goexit")
		mustWrite(t, conn, "x")
	})
}
