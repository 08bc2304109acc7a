package replica_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

type (
	serverEnd = testpb.TestService_PingStreamServer
	clientEnd = testpb.TestService_PingStreamClient
)

// bidiCase is a bidirectional call that must behave alike on plain gRPC and on a group.
type bidiCase struct {
	testpb.UnimplementedTestServiceServer
	handler func(serverEnd) error
	server  []grpc.ServerOption
	call    []grpc.CallOption
	ways    []string // the keys of bidiWays to run; nil means all
}

func (b bidiCase) PingStream(s serverEnd) error { return b.handler(s) }

// bidiWays has a function for each way to reach the handler of a bidiCase.
var bidiWays = map[string]func(bidiCase, *testing.T) *grpc.ClientConn{
	"plain": bidiCase.dialPlain,
	"ordered": func(b bidiCase, t *testing.T) *grpc.ClientConn {
		return b.start(t, replica.WithOrdered).Dial("client")
	},
	"read-only": func(b bidiCase, t *testing.T) *grpc.ClientConn {
		return b.start(t, replica.WithReadOnly).Dial("client")
	},
	"stock ordered": func(b bidiCase, t *testing.T) *grpc.ClientConn {
		return b.start(t, replica.WithOrdered).DialStock("client", []int{1}, defaultWindow)
	},
	"stock read-only": func(b bidiCase, t *testing.T) *grpc.ClientConn {
		return b.start(t, replica.WithReadOnly).DialStock("client", []int{1}, defaultWindow)
	},
}

// defaultWindow keeps gRPC from growing its initial window.
var defaultWindow = grpc.WithStaticStreamWindowSize(64 << 10)

func (b bidiCase) dialPlain(t *testing.T) *grpc.ClientConn {
	network := simnet.New()
	lis, err := network.Listen("server")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer(append(slices.Clone(b.server), grpc.StaticStreamWindowSize(64<<10))...)
	testpb.RegisterTestServiceServer(server, b)
	go func() { _ = server.Serve(lis) }()
	conn, err := grpc.NewClient("passthrough:///"+lis.Addr().String(), defaultWindow,
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithContextDialer(network.Dialer("client")))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = conn.Close()
		server.Stop()
		time.Sleep(time.Minute) // lets the network's goroutines exit
	})
	return conn
}

func (b bidiCase) start(t *testing.T, declare func(...string) replica.Option) *understudytest.Cluster {
	return understudytest.New(t, 2, func(r grpc.ServiceRegistrar) {
		testpb.RegisterTestServiceServer(r, b)
	}, understudytest.Stateless(), understudytest.ServerOptions(b.server...), understudytest.ReplicaOptions(
		replica.WithStockClients(),
		replica.WithPrincipal(replica.Anonymous), declare(testpb.TestService_PingStream_FullMethodName,
			testpb.TestService_PingList_FullMethodName, testpb.TestService_PingClientStream_FullMethodName)))
}

// run opens the call in each way, on an established connection, and passes it to client.
func (b bidiCase) run(t *testing.T, client func(*testing.T, clientEnd)) {
	for name, dial := range bidiWays {
		if b.ways != nil && !slices.Contains(b.ways, name) {
			continue
		}
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				stub := testpb.NewTestServiceClient(dial(b, t))
				ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
				defer cancel()
				_, _ = stub.PingEmpty(ctx, new(testpb.PingEmptyRequest)) // connects
				stream, err := stub.PingStream(ctx, b.call...)
				if err != nil {
					t.Fatal(err)
				}
				client(t, stream)
			})
		})
	}
}

func sendRequests(s clientEnd, sizes ...int) error {
	for i, size := range sizes {
		if err := s.Send(&testpb.PingStreamRequest{Value: strings.Repeat("x", size)}); err != nil {
			return fmt.Errorf("request %d: %w", i, err)
		}
	}
	return nil
}

func sendResponses(s serverEnd, sizes ...int) error {
	for _, size := range sizes {
		if err := s.Send(&testpb.PingStreamResponse{Value: strings.Repeat("x", size)}); err != nil {
			return err
		}
	}
	return nil
}

// countMessages calls recv until it fails. It returns a nil error for io.EOF.
func countMessages[M any](recv func() (M, error)) (int, error) {
	for n := 0; ; n++ {
		_, err := recv()
		if errors.Is(err, io.EOF) {
			return n, nil
		}
		if err != nil {
			return n, err
		}
	}
}

// wantResponses half-closes the stream, and checks that n responses and success follow.
func wantResponses(t *testing.T, s clientEnd, n int) {
	t.Helper()
	_ = s.CloseSend() // never fails
	if got, err := countMessages(s.Recv); got != n || err != nil {
		t.Errorf("received %d responses and %v, want %d and success", got, err, n)
	}
}

func TestStreamDeliversAnySizesWithoutWaitingForATimer(t *testing.T) {
	t.Parallel()
	for name, sizes := range map[string][]int{
		"small and large": {0, 64 << 10, 10, 160 << 10, 32<<10 - 10, 1 << 20, 0, 3 << 20, 1},
		"below a credit":  slices.Repeat([]int{31 << 10, 130 << 10}, 3),
		"tiny":            slices.Repeat([]int{0, 400}, 500),
	} {
		t.Run(name, func(t *testing.T) {
			bidiCase{handler: func(s serverEnd) error {
				if n, err := countMessages(s.Recv); n != len(sizes) {
					return errors.Join(fmt.Errorf("received %d requests", n), err)
				}
				return sendResponses(s, sizes...)
			}}.run(t, func(t *testing.T, s clientEnd) {
				start := time.Now()
				if err := sendRequests(s, sizes...); err != nil {
					t.Fatal(err)
				}
				wantResponses(t, s, len(sizes))
				if took := time.Since(start); took > 200*time.Millisecond {
					t.Errorf("the call took %v", took)
				}
			})
		})
	}
}

// gRPC accepts a message while less than 128 KiB are unread, whatever the header's size.
func TestBothEndsMaySendAsMuchAsInGRPCBeforeTheyRead(t *testing.T) {
	t.Parallel()
	for name, sizes := range map[string][]int{
		"large": {60 << 10, 60 << 10, 2 << 20},
		"empty": make([]int, 3000),
	} {
		t.Run(name, func(t *testing.T) {
			bidiCase{handler: func(s serverEnd) error {
				_ = s.SendHeader(metadata.Pairs("large", strings.Repeat("x", 200<<10)))
				if err := sendResponses(s, sizes...); err != nil {
					return err
				}
				_, err := countMessages(s.Recv)
				return err
			}}.run(t, func(t *testing.T, s clientEnd) {
				if err := sendRequests(s, slices.Concat(sizes, []int{1 << 20, 1})...); err != nil {
					t.Fatal(err)
				}
				wantResponses(t, s, len(sizes))
			})
		})
	}
}

func TestSlowReaderOnlyBlocksTheSender(t *testing.T) {
	t.Parallel()
	const responses = 100
	var sent atomic.Int32 // by the handler that ran last
	bidiCase{handler: func(s serverEnd) error {
		defer understudy.Go(s.Context(), func(context.Context) {
			for i := range int32(responses) {
				sent.Store(i)
				_ = sendResponses(s, 40<<10)
			}
		})()
		_, err := countMessages(s.Recv)
		return err
	}}.run(t, func(t *testing.T, s clientEnd) {
		if err := sendRequests(s, slices.Repeat([]int{20 << 10}, 50)...); err != nil {
			t.Fatal(err)
		}
		time.Sleep(3 * time.Second) // longer than a lease
		if n := sent.Load(); n > 12 {
			t.Errorf("the handler sent %d responses that were not read", n)
		}
		wantResponses(t, s, responses)
	})
}

// responseFilter passes on what its function returns for a response, unless that is nil.
type responseFilter struct {
	grpc.ServerStream
	filter func() any
}

func (s responseFilter) SendMsg(any) error {
	if m := s.filter(); m != nil {
		return s.ServerStream.SendMsg(m)
	}
	return nil
}

func TestFilteredResponsesFreeTheWindow(t *testing.T) {
	t.Parallel()
	const responses = 20
	for want, replacement := range map[int]any{responses: new(testpb.PingStreamResponse), 0: nil} {
		filter := func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			return next(srv, responseFilter{s, func() any { return replacement }})
		}
		bidiCase{
			handler: func(s serverEnd) error { return sendResponses(s, slices.Repeat([]int{40 << 10}, responses)...) },
			server:  []grpc.ServerOption{grpc.ChainStreamInterceptor(filter)},
		}.run(t, func(t *testing.T, s clientEnd) { wantResponses(t, s, want) })
	}
}

// responseRepeater sends each response twice, and ignores errors.
type responseRepeater struct{ grpc.ServerStream }

func (s responseRepeater) SendMsg(m any) error {
	_ = s.ServerStream.SendMsg(m)
	_ = s.ServerStream.SendMsg(m)
	return nil
}

// The client would discard such a response, so the call must not succeed.
func TestResponseThatAnInterceptorAddsFailsTheCall(t *testing.T) {
	t.Parallel()
	for name, add := range map[string]grpc.StreamServerInterceptor{
		"before": func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			_ = s.SendMsg(new(testpb.PingStreamResponse))
			return next(srv, s)
		},
		"during": func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			return next(srv, responseRepeater{s})
		},
		"after": func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			err := next(srv, s)
			_ = s.SendMsg(new(testpb.PingStreamResponse))
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			bidiCase{
				handler: func(s serverEnd) error { return sendResponses(s, 1, 2) },
				server:  []grpc.ServerOption{grpc.ChainStreamInterceptor(add)},
				ways:    []string{"ordered", "read-only"},
			}.run(t, func(t *testing.T, s clientEnd) {
				_, err := countMessages(s.Recv)
				wantStatus(t, "the call", err, codes.Internal, "a server interceptor added a response")
			})
		})
	}
}

// lateFailer reports an error for each response, after it has forwarded it.
type lateFailer struct{ grpc.ServerStream }

func (s lateFailer) SendMsg(m any) error {
	_ = s.ServerStream.SendMsg(m)
	return errors.New("the audit log is full")
}

func TestReadOnlyStreamLosesNoResponseAfterAnInterceptorsError(t *testing.T) {
	t.Parallel()
	failLate := func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
		return next(srv, lateFailer{s})
	}
	bidiCase{
		handler: func(s serverEnd) error {
			for range 3 {
				_ = sendResponses(s, 10)
			}
			return nil
		},
		server: []grpc.ServerOption{grpc.ChainStreamInterceptor(failLate)},
		ways:   []string{"read-only"},
	}.run(t, func(t *testing.T, s clientEnd) {
		if n, err := countMessages(s.Recv); n != 3 || err != nil {
			t.Errorf("received %d of 3 responses, and then %v", n, err)
		}
	})
}

// The handler treats any error as io.EOF, and replies with the number of requests.
func TestRequestAboveTheMemoryLimitFailsAReadOnlyStream(t *testing.T) {
	t.Parallel()
	desc := testservice.Describe("test.Lists", testservice.Streaming[*recorder, *structpb.ListValue,
		*wrapperspb.Int64Value]("Count", true, false, func(_ *recorder, s grpc.ServerStream) error {
		var n int64
		for s.RecvMsg(new(structpb.ListValue)) == nil {
			n++
		}
		return s.SendMsg(wrapperspb.Int64(n))
	}).ReadOnly())
	large := new(structpb.ListValue) // of many empty values
	large.ProtoReflect().SetUnknown(slices.Repeat([]byte("\x0a\x00"), 400_000))
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 2, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			state := registerRecorder(r)
			r.RegisterService(&desc, state)
			return state
		}, understudytest.ReplicaOptions(replica.WithMemoryLimit(16<<20)))
		s, err := c.Dial("client").NewStream(t.Context(), &grpc.StreamDesc{ClientStreams: true}, "/test.Lists/Count")
		if err != nil {
			t.Fatal(err)
		}
		_ = s.SendMsg(large) // RecvMsg returns the status
		_ = s.CloseSend()
		wantStatus(t, "the call", s.RecvMsg(new(wrapperspb.Int64Value)), codes.ResourceExhausted, "decoded request")
	})
}

func TestReadOnlyStreamResumesAfterAnEmptyMessage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := bidiCase{handler: func(s serverEnd) error {
			if understudy.LastDelivered(s.Context(), new(testpb.PingStreamResponse)) {
				return sendResponses(s, slices.Repeat([]int{40 << 10}, 10)...)
			}
			_ = sendResponses(s, 0)
			<-s.Context().Done()
			return s.Context().Err()
		}}.start(t, replica.WithReadOnly)
		s, err := testpb.NewTestServiceClient(c.Dial("client")).PingStream(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if _, err := s.Recv(); err != nil {
			t.Fatal(err)
		}
		if err := c.Replica(c.Primary()).Handover(t.Context(), ""); err != nil {
			t.Fatal(err)
		}
		if n, err := countMessages(s.Recv); n != 10 || err != nil {
			t.Errorf("received %d responses and %v from the new primary, want 10 and success", n, err)
		}
	})
}
