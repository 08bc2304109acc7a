package replica_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/auth"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// valueOfSize returns a value that makes a PingStreamRequest exactly n bytes long.
func valueOfSize(n int) string {
	framing := proto.Size(&testpb.PingStreamRequest{Value: strings.Repeat("m", n-5)}) - (n - 5)
	return strings.Repeat("m", n-framing)
}

// echoOnce opens a stream, sends one message and returns the reply.
func echoOnce(
	t *testing.T, conn *grpc.ClientConn, value string, opts ...grpc.CallOption,
) (*testpb.PingStreamResponse, error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	stream, err := testpb.NewTestServiceClient(conn).PingStream(ctx, opts...)
	if err != nil {
		return nil, err
	}
	if err := stream.Send(&testpb.PingStreamRequest{Value: value}); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	return stream.Recv()
}

// For every way of setting a size limit, a message at the limit passes and one byte more fails.
func TestStreamMessageSizeLimitsAreExact(t *testing.T) {
	t.Parallel()
	const mega = 1 << 20 // the lowest server limit that Serve accepts
	config := func(limit string) understudytest.Option {
		return understudytest.ClientOptions(transport.WithServiceConfig(
			fmt.Sprintf(`{"methodConfig": [{"name": [{}], %s}]}`, limit)))
	}
	for name, tt := range map[string]struct {
		limit int
		group understudytest.Option
		calls grpc.CallOption
	}{
		"gRPC default":                 {limit: 4 * mega},
		"client send limit":            {limit: 18, calls: grpc.MaxCallSendMsgSize(18)},
		"client receive limit":         {limit: 18, calls: grpc.MaxCallRecvMsgSize(18)},
		"client receive limit 64 KiB":  {limit: 64 << 10, calls: grpc.MaxCallRecvMsgSize(64 << 10)},
		"the service config's request": {limit: 4000, group: config(`"maxRequestMessageBytes": 4000`)},
		"the service config's reply":   {limit: 4000, group: config(`"maxResponseMessageBytes": 4000`)},
		"server receive limit":         {limit: mega, group: understudytest.ServerOptions(grpc.MaxRecvMsgSize(mega))},
		"server send limit":            {limit: mega, group: understudytest.ServerOptions(grpc.MaxSendMsgSize(mega))},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				if tt.group == nil {
					tt.group = func(*understudytest.Cluster) {}
				}
				if tt.calls == nil {
					tt.calls = grpc.EmptyCallOption{}
				}
				c := startPings(t, nil, tt.group)
				conn := c.Dial("client")
				value := valueOfSize(tt.limit)
				if r, err := echoOnce(t, conn, value, tt.calls); err != nil || r.Value != value {
					t.Errorf("a message at the limit: %v", err)
				}
				_, err := echoOnce(t, conn, value+"x", tt.calls)
				wantStatus(t, "a message above the limit", err, codes.ResourceExhausted)
				if r, err := echoOnce(t, conn, "x", tt.calls); err != nil || r.Value != "x" {
					t.Errorf("the next call: %v", err)
				}
			})
		})
	}
}

// oneTimeCreds returns a new token for every RPC.
type oneTimeCreds struct{ given atomic.Int64 }

func (k *oneTimeCreds) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": fmt.Sprint("bearer ", k.given.Add(1))}, nil
}
func (*oneTimeCreds) RequireTransportSecurity() bool { return false }

// A stream that resumes on a new primary authenticates with fresh credentials.
func TestStreamsRenewTheirCredentials(t *testing.T) {
	t.Parallel()
	for name, of := range map[string]func(*oneTimeCreds) (grpc.DialOption, grpc.CallOption){
		"dial option": func(k *oneTimeCreds) (grpc.DialOption, grpc.CallOption) {
			return grpc.WithPerRPCCredentials(k), grpc.EmptyCallOption{}
		},
		"call option": func(k *oneTimeCreds) (grpc.DialOption, grpc.CallOption) {
			return grpc.EmptyDialOption{}, grpc.PerRPCCredentials(k)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				var seen sync.Map
				var calls atomic.Int64
				checkOnce := func(ctx context.Context) (context.Context, error) {
					k, err := auth.AuthFromMD(ctx, "bearer")
					if _, twice := seen.LoadOrStore(k, true); err == nil && twice {
						err = status.Error(codes.Unauthenticated, "used before")
					}
					calls.Add(1)
					return ctx, err
				}
				c := startPings(t, nil, understudytest.ServerOptions(
					grpc.ChainStreamInterceptor(auth.StreamServerInterceptor(checkOnce))))
				dial, call := of(new(oneTimeCreds))
				streamAcrossFailover(t, c, c.Dial("client", dial), call)
				if n := calls.Load(); n != 2 {
					t.Errorf("credentials were checked %d times, want 2", n)
				}
			})
		})
	}
}

// streamAcrossFailover makes a streaming call and kills the primary halfway through.
func streamAcrossFailover(t *testing.T, c *understudytest.Cluster, conn *grpc.ClientConn, opts ...grpc.CallOption) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	stream, err := testpb.NewTestServiceClient(conn).PingStream(ctx, opts...)
	if err != nil {
		t.Fatal(err)
	}
	for i := range 4 {
		value := strings.Repeat(fmt.Sprint(i), 30_000)
		if err := stream.Send(&testpb.PingStreamRequest{Value: value}); err != nil {
			t.Fatal(err)
		}
		if r, err := stream.Recv(); err != nil || r.Value != value || r.Counter != int32(i) {
			t.Fatalf("message %d: %v", i, err)
		}
		if i == 1 {
			c.Kill(c.Primary())
		}
	}
	if err := stream.CloseSend(); err != nil {
		t.Error(err)
	}
	if err := expectEOF(stream.Recv()); err != nil {
		t.Error(err)
	}
}

// payloads is a stats.Handler that counts outgoing stream bytes before and after compression.
type payloads struct{ bytes, sent atomic.Int64 }

func (p *payloads) TagRPC(ctx context.Context, i *stats.RPCTagInfo) context.Context {
	return context.WithValue(ctx, p, i.FullMethodName)
}

func (p *payloads) HandleRPC(ctx context.Context, s stats.RPCStats) {
	if o, ok := s.(*stats.OutPayload); ok && ctx.Value(p) == testpb.TestService_PingStream_FullMethodName {
		p.bytes.Add(int64(o.Length))
		p.sent.Add(int64(o.CompressedLength))
	}
}
func (*payloads) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (*payloads) HandleConn(context.Context, stats.ConnStats)                       {}

// grpc.UseCompressor applies in both directions, also after a failover.
func TestStreamsAreCompressed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		client := new(payloads)
		server := new(payloads)
		c := startPings(t, nil, understudytest.ServerOptions(grpc.StatsHandler(server)))
		streamAcrossFailover(t, c, c.Dial("client", grpc.WithStatsHandler(client)), grpc.UseCompressor(gzip.Name))
		for side, p := range map[string]*payloads{"client": client, "server": server} {
			if bytes, sent := p.bytes.Load(), p.sent.Load(); bytes < 120_000 || sent > bytes/10 {
				t.Errorf("%s compressed %d bytes to %d, want at least 120000 bytes and a ratio of 10", side, bytes,
					sent)
			}
		}
	})
}

// The service config's timeout covers a whole streaming call, even the connection's first. Its
// retry policy does not duplicate a call.
func TestServiceConfigAppliesToStreams(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startPings(t, nil, understudytest.ClientOptions(transport.WithServiceConfig(`{
			"methodConfig": [{"name": [{}],
			"timeout": "2s", "retryPolicy": {"maxAttempts": 4, "initialBackoff": "0.01s", "maxBackoff": "0.1s",
			"backoffMultiplier": 2, "retryableStatusCodes": ["UNAVAILABLE", "ALREADY_EXISTS"]}}]}`)))
		conn := c.Dial("client")
		start := time.Now()
		stream, err := testpb.NewTestServiceClient(conn).PingStream(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		_, err = stream.Recv()
		wantStatus(t, "idle stream", err, codes.DeadlineExceeded)
		if took := time.Since(start); took > 2100*time.Millisecond {
			t.Errorf("call took %v, want about 2s", took)
		}
		streamAcrossFailover(t, c, conn)
		mustStream(t, conn)
		list, err := testpb.NewTestServiceClient(conn).PingList(t.Context(),
			&testpb.PingListRequest{ErrorCodeReturned: uint32(codes.AlreadyExists)})
		if err == nil {
			_, err = list.Recv()
		}
		wantStatus(t, "a call that fails", err, codes.AlreadyExists, "foobar")
	})
}

// filteredStream is a client stream whose filter can reject outgoing messages.
type filteredStream struct {
	grpc.ClientStream
	filter func(any) error
}

func (s *filteredStream) SendMsg(m any) error {
	if err := s.filter(m); err != nil {
		return err
	}
	return s.ClientStream.SendMsg(m)
}

// An error from a client interceptor's SendMsg ends the call with that error, in either chain
// position.
func TestClientInterceptorSendErrorFailsStream(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		reject := func(ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string,
			streamer grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
			stream, err := streamer(ctx, desc, cc, method, opts...)
			return &filteredStream{stream, func(m any) error {
				if m, ok := m.(proto.Message); ok && method == testpb.TestService_PingStream_FullMethodName &&
					proto.Size(m) > 1000 {
					return status.Error(codes.PermissionDenied, "not this one")
				}
				return nil
			}}, err
		}
		c := startPings(t, nil)
		for pos, option := range []grpc.DialOption{
			grpc.WithStreamInterceptor(reject), grpc.WithChainStreamInterceptor(reject),
		} {
			conn := c.Dial(positions[pos], option)
			if _, err := echoOnce(t, conn, "x"); err != nil {
				t.Error(err)
			}
			_, err := echoOnce(t, conn, strings.Repeat("x", 1000))
			wantStatus(t, "the call", err, codes.PermissionDenied, "not this one")
		}
	})
}
