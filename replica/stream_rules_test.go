package replica_test

import (
	"context"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/retry"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/validator"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/understudy-rpc/understudy/replica"
)

// libraryWays are the keys of bidiWays without an entry replica.
var libraryWays = []string{"plain", "ordered", "read-only"}

func echoRequests(s serverEnd) error {
	for {
		request, err := s.Recv()
		if err != nil {
			return err
		}
		response := &testpb.PingStreamResponse{Value: request.Value}
		response.ProtoReflect().SetUnknown(request.ProtoReflect().GetUnknown())
		if err := s.Send(response); err != nil {
			return err
		}
	}
}

// gRPC applies a send limit to the compressed message, and a receive limit to both forms.
func TestStreamLimitsMeasureCompressedMessages(t *testing.T) {
	t.Parallel()
	const limit = 1000
	noise := make([]byte, limit-10) // grows when it is compressed
	_, _ = rand.NewChaCha8([32]byte{}).Read(noise)
	random := new(testpb.PingStreamRequest)
	random.ProtoReflect().SetUnknown(protowire.AppendBytes(protowire.AppendTag(nil, 15, protowire.BytesType), noise))
	repetitive := &testpb.PingStreamRequest{Value: strings.Repeat("x", 10*limit)}
	for name, tt := range map[string]struct {
		limit   grpc.CallOption
		request *testpb.PingStreamRequest
		want    codes.Code
	}{
		"send repetitive":    {grpc.MaxCallSendMsgSize(limit), repetitive, codes.OK},
		"send random":        {grpc.MaxCallSendMsgSize(limit), random, codes.ResourceExhausted},
		"receive repetitive": {grpc.MaxCallRecvMsgSize(limit), repetitive, codes.ResourceExhausted},
		"receive random":     {grpc.MaxCallRecvMsgSize(limit), random, codes.ResourceExhausted},
	} {
		t.Run(name, func(t *testing.T) {
			call := []grpc.CallOption{tt.limit, grpc.UseCompressor(gzip.Name)}
			bidiCase{handler: echoRequests, call: call, ways: libraryWays}.run(t, func(t *testing.T, s clientEnd) {
				_ = s.Send(tt.request) // Recv returns the error too
				if _, err := s.Recv(); status.Code(err) != tt.want {
					t.Errorf("Recv returned %v, want %v", err, tt.want)
				}
			})
		})
	}
}

func TestReceiveLimitDoesNotApplyToTheHeader(t *testing.T) {
	t.Parallel()
	bidiCase{call: []grpc.CallOption{grpc.MaxCallRecvMsgSize(100)}, handler: func(s serverEnd) error {
		_ = s.SetHeader(metadata.Pairs("large", strings.Repeat("x", 200<<10)))
		return sendResponses(s, 1)
	}}.run(t, func(t *testing.T, s clientEnd) { wantResponses(t, s, 1) })
}

// sendOversized returns a handler that sends responses of the given sizes, and then one above
// gRPC's default limit. It keeps the stream open until it receives a request.
func sendOversized(before ...int) func(serverEnd) error {
	return func(s serverEnd) error {
		if err := sendResponses(s, append(slices.Clone(before), 4<<20)...); err != nil {
			return err
		}

		_, err := s.Recv()
		return err
	}
}

// wantOversized checks that the caller receives n responses, and then the receive limit's error.
func wantOversized(t *testing.T, s clientEnd, n int) {
	t.Helper()
	received, err := countMessages(s.Recv)
	if received != n {
		t.Errorf("received %d responses before the oversized one, want %d", received, n)
	}
	wantStatus(t, "the oversized response", err, codes.ResourceExhausted)
}

// A library client reads ahead, and so does its Header method. Neither may end the stream.
func TestOversizedResponseEndsAStreamWhenItIsRead(t *testing.T) {
	t.Parallel()
	for name, before := range map[string][]int{"first": nil, "third": {1, 1}} {
		t.Run(name, func(t *testing.T) {
			bidiCase{handler: sendOversized(before...)}.run(t, func(t *testing.T, s clientEnd) {
				if header, err := s.Header(); header == nil {
					t.Errorf("Header returned no header, and %v", err)
				}

				time.Sleep(time.Second) // a slow caller, in fake time
				if s.Context().Err() != nil {
					t.Error("the stream has ended before the first Recv")
				}

				wantOversized(t, s, len(before))
				if s.Context().Err() == nil {
					t.Error("the stream is still open after Recv has failed")
				}
			})
		})
	}
}

// Neither the handler's later responses nor its success may hide that a response is missing.
func TestOversizedResponseFailsAStreamWhoseHandlerSucceeds(t *testing.T) {
	t.Parallel()
	finished := make(chan error, 1)
	bidiCase{
		handler: func(s serverEnd) error { return sendResponses(s, 1, 2000, 1) },
		call:    []grpc.CallOption{grpc.MaxCallRecvMsgSize(1000), grpc.OnFinish(func(err error) { finished <- err })},
	}.run(t, func(t *testing.T, s clientEnd) {
		time.Sleep(time.Second) // a slow caller, in fake time
		wantOversized(t, s, 1)
		wantStatus(t, "OnFinish", <-finished, codes.ResourceExhausted)
	})
}

// Once Recv has failed, the caller may read what options such as grpc.Trailer have stored.
func TestStreamHasFinishedWhenRecvRejectsAResponse(t *testing.T) {
	t.Parallel()
	var hasFinished atomic.Bool
	onFinish := grpc.OnFinish(func(error) { hasFinished.Store(true) })

	bidiCase{handler: sendOversized(), call: []grpc.CallOption{onFinish}}.run(t, func(t *testing.T, s clientEnd) {
		hasFinished.Store(false)
		wantOversized(t, s, 0)
		if !hasFinished.Load() {
			t.Error("Recv has returned before OnFinish")
		}
	})
}

// Stats handlers and inner interceptors see only the RPC, and must not count the call as a success.
func TestRPCWithAnOversizedResponseFails(t *testing.T) {
	t.Parallel()
	returns := func(s serverEnd) error { return sendResponses(s, 4<<20) }
	for want, handler := range map[codes.Code]func(serverEnd) error{
		codes.ResourceExhausted: returns,
		codes.Canceled:          sendOversized(),
	} {
		for _, declare := range []func(...string) replica.Option{replica.WithOrdered, replica.WithReadOnly} {
			synctest.Test(t, func(t *testing.T) {
				finished := make(chan error, 1)
				onFinish := withInnerOption(grpc.OnFinish(func(err error) { finished <- err }))
				conn := bidiCase{handler: handler}.start(t, declare).Dial("client", onFinish)
				s, err := testpb.NewTestServiceClient(conn).PingStream(t.Context())
				if err != nil {
					t.Fatal(err)
				}

				time.Sleep(time.Second) // a slow caller, in fake time
				wantOversized(t, s, 0)
				wantStatus(t, "the RPC", <-finished, want)
			})
		}
	}
}

// withInnerOption returns an interceptor that adds option to each attempt of PingStream.
func withInnerOption(option grpc.CallOption) grpc.DialOption {
	return grpc.WithChainStreamInterceptor(func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn,
		method string, streamer grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
		if method == testpb.TestService_PingStream_FullMethodName {
			opts = append(slices.Clone(opts), option)
		}
		return streamer(ctx, desc, conn, method, opts...)
	})
}

func TestInnerInterceptorCannotRaiseTheReceiveLimitOfAStream(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := bidiCase{handler: sendOversized()}.start(t, replica.WithOrdered)
		conn := c.Dial("client", withInnerOption(grpc.MaxCallRecvMsgSize(8<<20)))

		_, err := echoOnce(t, conn, "x")
		wantStatus(t, "the call", err, codes.ResourceExhausted, "the receive limit is 4194304")
	})
}

func TestUnreadOversizedResponseSurvivesAFailover(t *testing.T) {
	t.Parallel()
	for name, declare := range map[string]func(...string) replica.Option{
		"ordered":   replica.WithOrdered,
		"read-only": replica.WithReadOnly,
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := bidiCase{handler: sendOversized(1, 1)}.start(t, declare)
				s, err := testpb.NewTestServiceClient(c.Dial("client")).PingStream(t.Context())
				if err != nil {
					t.Fatal(err)
				}

				time.Sleep(time.Second) // the caller is slow before and after the failover, in fake time
				c.Kill(c.Primary())
				time.Sleep(5 * time.Second)

				canResume := name == "ordered" // the handler does not call LastDelivered
				if isOpen := s.Context().Err() == nil; isOpen != canResume {
					t.Errorf("the stream is open after the failover: %t, want %t", isOpen, canResume)
				}
				wantOversized(t, s, 2)
			})
		})
	}
}

func TestReceiveLimitMeasuresTheCompressionThatTheServerChose(t *testing.T) {
	t.Parallel()
	compress := func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
		_ = grpc.SetSendCompressor(s.Context(), gzip.Name)
		return next(srv, s)
	}
	bidiCase{
		handler: func(s serverEnd) error { return sendResponses(s, 1) }, // gzip adds more than 20 bytes
		server:  []grpc.ServerOption{grpc.ChainStreamInterceptor(compress)},
		call:    []grpc.CallOption{grpc.MaxCallRecvMsgSize(10)},
		ways:    []string{"plain", "ordered", "read-only", "stock ordered"},
	}.run(t, func(t *testing.T, s clientEnd) {
		_, err := s.Recv()
		wantStatus(t, "the response", err, codes.ResourceExhausted)
	})
}

// A compressor would apply to the connection between the replicas, and not to the client's.
func TestInterceptorOfAForwardedReadCannotSelectACompressor(t *testing.T) {
	t.Parallel()
	compress := func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
		if grpc.SetSendCompressor(s.Context(), gzip.Name) == nil {
			t.Error("SetSendCompressor has succeeded")
		}
		return next(srv, s)
	}
	bidiCase{
		handler: func(s serverEnd) error { return sendResponses(s, 1) },
		server:  []grpc.ServerOption{grpc.ChainStreamInterceptor(compress)},
		ways:    []string{"stock read-only"},
	}.run(t, func(t *testing.T, s clientEnd) { wantResponses(t, s, 1) })
}

// The handler's status arrives together with a response that gRPC rejects. The primary sends that
// response because it does not know the limit, which an inner interceptor has lowered.
func TestReceiveErrorOfAStreamIsNotRetried(t *testing.T) {
	t.Parallel()
	for _, code := range []codes.Code{codes.NotFound, codes.ResourceExhausted} {
		late := func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string,
			streamer grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
			stream, err := streamer(ctx, desc, conn, method, opts...)
			return lateReader{stream}, err
		}
		synctest.Test(t, func(t *testing.T) {
			c := bidiCase{handler: func(s serverEnd) error {
				_ = sendResponses(s, 4<<20)
				return status.Error(code, "from the handler")
			}}.start(t, replica.WithOrdered)
			largeWindow := []grpc.DialOption{
				grpc.WithStaticStreamWindowSize(8 << 20), grpc.WithStaticConnWindowSize(8 << 20),
			}
			lowerLimit := withInnerOption(grpc.MaxCallRecvMsgSize(4 << 20))
			conn := c.Dial("client", append(largeWindow, lowerLimit, grpc.WithChainStreamInterceptor(late))...)
			_, err := echoOnce(t, conn, "x", grpc.MaxCallRecvMsgSize(8<<20))
			wantStatus(t, "the call", err, codes.ResourceExhausted, "larger than max")
		})
	}
}

// lateReader waits before each receive, as a busy client may.
type lateReader struct{ grpc.ClientStream }

func (r lateReader) RecvMsg(m any) error {
	time.Sleep(10 * time.Millisecond)
	return r.ClientStream.RecvMsg(m)
}

// The limit takes effect when the handler receives the request, and ends the call whatever the
// handler returns.
func TestOversizedRequestFailsTheHandlersRecv(t *testing.T) {
	t.Parallel()
	const limit = 1 << 20
	results := make(map[codes.Code]int)
	var mu sync.Mutex
	bidiCase{ways: libraryWays, server: []grpc.ServerOption{grpc.MaxRecvMsgSize(limit)},
		handler: func(s serverEnd) error {
			err := echoRequests(s)
			mu.Lock()
			defer mu.Unlock()
			results[status.Code(err)]++
			return nil
		},
	}.run(t, func(t *testing.T, s clientEnd) {
		_ = sendRequests(s, 1, 2, limit)
		n, err := countMessages(s.Recv)
		if n != 2 || status.Code(err) != codes.ResourceExhausted {
			t.Errorf("received %d responses and %v, want 2 and ResourceExhausted", n, err)
		}
		time.Sleep(time.Second)
	})
	if len(results) != 1 || results[codes.ResourceExhausted] == 0 {
		t.Errorf("the handlers received %v, want only ResourceExhausted", results)
	}
}

func TestStreamHeaderFollowsTheRulesOfGRPC(t *testing.T) {
	t.Parallel()
	pair := func(value string) metadata.MD { return metadata.Pairs("key", value) }
	bidiCase{handler: func(s serverEnd) error {
		ctx := s.Context()
		for _, err := range []error{
			s.SetHeader(pair("set")), grpc.SendHeader(ctx, pair("sent")), s.SetHeader(nil), grpc.SetHeader(ctx, nil),
			s.SendHeader(nil), s.SetHeader(pair("late")), grpc.SendHeader(ctx, nil), grpc.SetHeader(ctx, pair("late")),
		} {
			s.SetTrailer(pair(status.Code(err).String()))
		}
		_, err := countMessages(s.Recv)
		return err
	}}.run(t, func(t *testing.T, s clientEnd) {
		for range 2 {
			header, _ := s.Header()
			if got := header["key"]; !slices.Equal(got, []string{"set", "sent"}) {
				t.Errorf("the header has %q, want set and sent", got)
			}
			clear(header)
		}
		wantResponses(t, s, 0)
		want := []string{"OK", "OK", "OK", "OK", "Internal", "Internal", "Internal", "Internal"}
		if got := s.Trailer()["key"]; !slices.Equal(got, want) {
			t.Errorf("the handler got %v, want %v", got, want)
		}
		wantStatus(t, "Send after CloseSend", s.Send(new(testpb.PingStreamRequest)), codes.Internal)
	})
}

func TestStreamWithOnlyTrailersHasNoHeader(t *testing.T) {
	t.Parallel()
	bidiCase{handler: func(serverEnd) error { return nil }}.run(t, func(t *testing.T, s clientEnd) {
		if header, err := s.Header(); header != nil || err != nil {
			t.Errorf("Header() = %v, %v; want nil, nil", header, err)
		}
	})
}

func TestHeaderOfAnInterceptorArrivesBeforeAnyResponse(t *testing.T) {
	t.Parallel()
	greet := func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
		_ = s.SendHeader(metadata.Pairs("key", "value"))
		return next(srv, s)
	}
	server := []grpc.ServerOption{grpc.ChainStreamInterceptor(greet)}
	bidiCase{handler: echoRequests, server: server}.run(t, func(t *testing.T, s clientEnd) {
		header, _ := s.Header()
		delete(header, "content-type")
		if len(header) != 1 || header["key"] == nil || s.Context().Err() != nil {
			t.Errorf("Header() = %v with context error %v, want the key at once", header, s.Context().Err())
		}
	})
}

// gRPC runs the interceptor of grpc.StreamInterceptor before all chained ones, and so before ours.
func TestStreamCheckAppliesInEitherChainPosition(t *testing.T) {
	t.Parallel()
	check := validator.StreamServerInterceptor()
	for i, option := range []grpc.ServerOption{grpc.StreamInterceptor(check), grpc.ChainStreamInterceptor(check)} {
		t.Run(positions[i], func(t *testing.T) {
			server := []grpc.ServerOption{option}
			bidiCase{handler: echoRequests, server: server}.run(t, func(t *testing.T, s clientEnd) {
				_ = s.Send(&testpb.PingStreamRequest{SleepTimeMs: 1e6})
				_, err := s.Recv()
				wantStatus(t, "an invalid request", err, codes.InvalidArgument)
			})
		})
	}
}

// The interceptor refuses bidirectional streams, which the library uses for sessions and attempts.
func TestStreamRetryInterceptorWorksInEitherChainPosition(t *testing.T) {
	t.Parallel()
	retries := retry.StreamClientInterceptor(retry.WithMax(3))
	for _, option := range []grpc.DialOption{
		grpc.WithStreamInterceptor(retries), grpc.WithChainStreamInterceptor(retries),
	} {
		synctest.Test(t, func(t *testing.T) {
			conn := startPings(t, nil).Dial("client", option)
			mustSend(t, conn, "unary")
			if err := streamingCalls["PingList"](t.Context(), testpb.NewTestServiceClient(conn)); err != nil {
				t.Error(err)
			}
		})
	}
}

func TestInterceptorThatRefusesSessionStreamsFailsCallsAtOnce(t *testing.T) {
	t.Parallel()
	refuse := func(context.Context, *grpc.StreamDesc, *grpc.ClientConn, string, grpc.Streamer, ...grpc.CallOption) (
		grpc.ClientStream, error,
	) {
		return nil, status.Error(codes.Unimplemented, "no bidirectional streams")
	}
	synctest.Test(t, func(t *testing.T) {
		conn := startPings(t, nil).Dial("client", grpc.WithStreamInterceptor(refuse))
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := testpb.NewTestServiceClient(conn).PingEmpty(ctx, new(testpb.PingEmptyRequest))
		wantStatus(t, "the call", err, codes.FailedPrecondition, "understudy.v1.Connection")
	})
}
