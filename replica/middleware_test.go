package replica_test

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/auth"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/logging"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/recovery"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/retry"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/selector"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/timeout"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/validator"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/understudy-rpc/understudy/understudytest"
)

// token is a bearer token used as per-RPC credentials.
type token string

func (k token) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "bearer " + string(k)}, nil
}
func (token) RequireTransportSecurity() bool { return false }

// checkToken is an auth.AuthFunc that accepts only the token "good".
func checkToken(ctx context.Context) (context.Context, error) {
	k, err := auth.AuthFromMD(ctx, "bearer")
	if err == nil && k != "good" {
		err = status.Error(codes.Unauthenticated, "a bad token")
	}
	return ctx, err
}

// counter counts all middleware invocations, and separately those for session streams.
type counter struct{ n, sessions atomic.Int64 }

func (c *counter) count(method string) {
	c.n.Add(1)
	if strings.HasSuffix(method, "Attach") {
		c.sessions.Add(1)
	}
}

func (c *counter) auth(ctx context.Context) (context.Context, error) {
	method, _ := grpc.Method(ctx)
	c.count(method)
	return checkToken(ctx)
}

// log formats its arguments as a real logger would, and counts the call.
func (c *counter) log(_ context.Context, _ logging.Level, msg string, fields ...any) {
	_ = fmt.Sprintf("%s %+v", msg, fields)
	for i, f := range fields {
		if f == logging.MethodFieldKey {
			c.count(fields[i+1].(string))
		}
		if m, ok := f.(proto.Message); ok {
			_, _ = protojson.Marshal(m)
		}
	}
}

func (c *counter) recovered(context.Context, any) error {
	return status.Error(codes.Internal, "recovered")
}

var (
	events = logging.WithLogOnEvents(logging.StartCall, logging.FinishCall, logging.PayloadReceived,
		logging.PayloadSent)

	// duplexEvents is for the positions where Understudy sends while it receives. There, StartCall
	// causes a data race in go-grpc-middleware 2.3.4, whose logging interceptor remembers without a
	// lock that a send or a receive has logged the start.
	duplexEvents = logging.WithLogOnEvents(logging.FinishCall, logging.PayloadReceived, logging.PayloadSent)

	always       = selector.MatchFunc(func(context.Context, interceptors.CallMeta) bool { return true })
	retryOptions = []retry.CallOption{retry.WithMax(4), retry.WithBackoff(retry.BackoffLinear(10 * time.Millisecond))}
)

// serverSide returns two options for each go-grpc-middleware server interceptor. They install it
// before (outer) and after (inner) Understudy's; gRPC always runs the unchained interceptor first.
func serverSide(c *counter) map[string][2]grpc.ServerOption {
	unary := map[string]grpc.UnaryServerInterceptor{
		"auth":      auth.UnaryServerInterceptor(c.auth),
		"logging":   logging.UnaryServerInterceptor(logging.LoggerFunc(c.log), events),
		"recovery":  recovery.UnaryServerInterceptor(recovery.WithRecoveryHandlerContext(c.recovered)),
		"selector":  selector.UnaryServerInterceptor(auth.UnaryServerInterceptor(c.auth), always),
		"validator": validator.UnaryServerInterceptor(),
	}
	stream := map[string]grpc.StreamServerInterceptor{
		"auth stream":      auth.StreamServerInterceptor(c.auth),
		"logging stream":   logging.StreamServerInterceptor(logging.LoggerFunc(c.log), duplexEvents),
		"recovery stream":  recovery.StreamServerInterceptor(recovery.WithRecoveryHandlerContext(c.recovered)),
		"selector stream":  selector.StreamServerInterceptor(auth.StreamServerInterceptor(c.auth), always),
		"validator stream": validator.StreamServerInterceptor(),
	}
	sides := map[string][2]grpc.ServerOption{}
	for name, i := range unary {
		sides[name] = [2]grpc.ServerOption{grpc.UnaryInterceptor(i), grpc.ChainUnaryInterceptor(i)}
	}
	for name, i := range stream {
		sides[name] = [2]grpc.ServerOption{grpc.StreamInterceptor(i), grpc.ChainStreamInterceptor(i)}
	}
	return sides
}

// clientSide is like serverSide, for client interceptors.
func clientSide(c *counter) map[string][2]grpc.DialOption {
	unary := map[string]grpc.UnaryClientInterceptor{
		"retry":     retry.UnaryClientInterceptor(retryOptions...),
		"logging":   logging.UnaryClientInterceptor(logging.LoggerFunc(c.log), events),
		"selector":  selector.UnaryClientInterceptor(retry.UnaryClientInterceptor(retryOptions...), always),
		"timeout":   timeout.UnaryClientInterceptor(10 * time.Second),
		"validator": validator.UnaryClientInterceptor(),
	}
	sides := map[string][2]grpc.DialOption{}
	for name, i := range unary {
		sides[name] = [2]grpc.DialOption{grpc.WithUnaryInterceptor(i), grpc.WithChainUnaryInterceptor(i)}
	}
	outer := logging.StreamClientInterceptor(logging.LoggerFunc(c.log), events)
	inner := logging.StreamClientInterceptor(logging.LoggerFunc(c.log), duplexEvents)
	for name, i := range map[string][2]grpc.StreamClientInterceptor{
		"logging stream": {outer, inner},
		"selector stream": {
			selector.StreamClientInterceptor(outer, always),
			selector.StreamClientInterceptor(inner, always),
		},
	} {
		sides[name] = [2]grpc.DialOption{grpc.WithStreamInterceptor(i[0]), grpc.WithChainStreamInterceptor(i[1])}
	}
	return sides
}

var positions = [2]string{"before", "after"}

func TestServerMiddlewareWorksInEitherChainPosition(t *testing.T) {
	t.Parallel()
	for name := range serverSide(new(counter)) {
		for pos, where := range positions {
			t.Run(name+"/"+where, func(t *testing.T) {
				t.Parallel()
				synctest.Test(t, func(t *testing.T) {
					c := new(counter)
					runFailoverScenario(t, understudytest.ServerOptions(serverSide(c)[name][pos]),
						grpc.WithPerRPCCredentials(token("good")))
					counts := !strings.HasPrefix(name, "recovery") && !strings.HasPrefix(name, "validator")
					if counts && c.n.Load() == 0 {
						t.Error("the interceptor was never called")
					}
					seesSessions := counts && where == "before" && strings.HasSuffix(name, "stream")
					if n := c.sessions.Load(); (n > 0) != seesSessions {
						t.Errorf("saw %d session streams; only outer stream interceptors should see any", n)
					}
				})
			})
		}
	}
}

func TestClientMiddlewareWorksInEitherChainPosition(t *testing.T) {
	t.Parallel()
	for name := range clientSide(new(counter)) {
		for pos, where := range positions {
			t.Run(name+"/"+where, func(t *testing.T) {
				t.Parallel()
				synctest.Test(t, func(t *testing.T) {
					runFailoverScenario(t, func(*understudytest.Cluster) {}, clientSide(new(counter))[name][pos])
				})
			})
		}
	}
}

// messageCounts is an interceptor's state for one stream. It has no lock, because gRPC's contract
// allows only one send and one receive at a time.
type messageCounts struct {
	interceptors.NoopReporter
	sent     int
	received int
}

func (m *messageCounts) PostMsgSend(any, error, time.Duration)    { m.sent++ }
func (m *messageCounts) PostMsgReceive(any, error, time.Duration) { m.received++ }

// Several of Understudy's goroutines use each stream. The race detector fails this test if two of
// them send, or two of them receive, without synchronization.
func TestStreamInterceptorsNeedNoLockForOneDirection(t *testing.T) {
	t.Parallel()
	count := interceptors.CommonReportableFunc(
		func(ctx context.Context, _ interceptors.CallMeta) (interceptors.Reporter, context.Context) {
			return new(messageCounts), ctx
		})
	server := interceptors.StreamServerInterceptor(count)
	client := interceptors.StreamClientInterceptor(count)
	synctest.Test(t, func(t *testing.T) {
		runFailoverScenario(t,
			understudytest.ServerOptions(grpc.StreamInterceptor(server), grpc.ChainStreamInterceptor(server)),
			grpc.WithStreamInterceptor(client), grpc.WithChainStreamInterceptor(client))
	})
}

// overlapStream records whether a send starts while a receive is in progress.
type overlapStream struct {
	grpc.ClientStream
	receiving  atomic.Bool
	overlapped *atomic.Bool
}

func (s *overlapStream) RecvMsg(m any) error {
	s.receiving.Store(true)
	defer s.receiving.Store(false)
	return s.ClientStream.RecvMsg(m)
}

func (s *overlapStream) SendMsg(m any) error {
	if s.receiving.Load() {
		s.overlapped.Store(true)
	}
	return s.ClientStream.SendMsg(m)
}

// The middleware guide warns that the two directions overlap even for a caller with one goroutine.
func TestClientReadsAheadWhileTheCallerSends(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var overlapped atomic.Bool
		observe := func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string,
			streamer grpc.Streamer, opts ...grpc.CallOption,
		) (grpc.ClientStream, error) {
			stream, err := streamer(ctx, desc, conn, method, opts...)
			if err != nil || !strings.HasSuffix(method, "/PingStream") {
				return stream, err
			}
			return &overlapStream{ClientStream: stream, overlapped: &overlapped}, nil
		}
		c := startPings(t, func(context.Context, string) error { return nil })
		conn := c.Dial("client", grpc.WithChainStreamInterceptor(observe))
		stream, err := testpb.NewTestServiceClient(conn).PingStream(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		for range 2 {
			if err := stream.Send(&testpb.PingStreamRequest{Value: "ping"}); err != nil {
				t.Fatal(err)
			}
			if _, err := stream.Recv(); err != nil {
				t.Fatal(err)
			}
			synctest.Wait()
		}
		if !overlapped.Load() {
			t.Error("no send started during a receive")
		}
	})
}

// runFailoverScenario kills the primary during unary and streaming calls. It checks replies and
// errors, and that every replica executes each call once.
func runFailoverScenario(t *testing.T, opt understudytest.Option, dial ...grpc.DialOption) {
	c := startPings(t, func(context.Context, string) error {
		time.Sleep(3 * time.Millisecond) // so that calls are in flight at any moment
		return nil
	}, opt)
	conn := c.Dial("client", dial...)
	client := testpb.NewTestServiceClient(conn)
	var values []string
	for i := range 3 {
		values = append(values, fmt.Sprint("sequential ", i))
		mustSend(t, conn, values[i])
	}
	_, err := client.PingError(t.Context(),
		&testpb.PingErrorRequest{Value: "failing", ErrorCodeReturned: uint32(codes.AlreadyExists)})
	checkPingError(t, err)
	values = append(values, "failing")

	primary := c.Primary()
	var calls sync.WaitGroup
	for i := range 12 {
		v := fmt.Sprint("concurrent ", i)
		values = append(values, v)
		calls.Go(func() {
			time.Sleep(time.Duration(i) * time.Millisecond)
			mustSend(t, conn, v)
		})
	}
	calls.Go(func() {
		time.Sleep(8 * time.Millisecond)
		_, err := client.PingError(t.Context(),
			&testpb.PingErrorRequest{Value: "failing during failover", ErrorCodeReturned: uint32(codes.AlreadyExists)})
		checkPingError(t, err)
	})
	values = append(values, "failing during failover")
	calls.Go(func() { mustStream(t, conn) })
	time.Sleep(15 * time.Millisecond)
	c.Kill(primary)
	calls.Wait()

	c.Start(primary)
	c.AwaitInSync(3)
	values = append(values, "at the end")
	mustSend(t, conn, "at the end")
	wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), values...)
}

// checkPingError checks the code, message and details of an error from PingError.
func checkPingError(t *testing.T, err error) {
	t.Helper()
	wantStatus(t, "the call", err, codes.AlreadyExists, "Userspace error")
	details := status.Convert(err).Details()
	if len(details) != 1 || !proto.Equal(details[0].(proto.Message), durationpb.New(42*time.Second)) {
		t.Errorf("error details = %v, want one duration of 42s", details)
	}
}
