package replica_test

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/retry"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// arrivals records the sequence number and status code of every attempt, by request value.
type arrivals struct {
	mu      sync.Mutex
	seqNums map[string][]uint64
	codes   map[string][]codes.Code
}

// record is a server interceptor. Chain it before Understudy's to see every attempt.
func (a *arrivals) record(
	ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	var seqNum uint64
	if h := new(wire.Header); h.FromMetadata(metadata.ValueFromIncomingContext(ctx, wire.HeaderKey)) == nil {
		seqNum = uint64(h.SeqNum)
	} else if c, ok := grpc.ServerTransportStreamFromContext(ctx).(interface{ SeqNum() uint64 }); ok {
		seqNum = c.SeqNum() // a multiplexed call has no header in its metadata
	}
	resp, err := handler(ctx, req)
	if r, ok := req.(*testpb.PingRequest); ok {
		a.mu.Lock()
		defer a.mu.Unlock()
		if a.seqNums == nil {
			a.seqNums = map[string][]uint64{}
			a.codes = map[string][]codes.Code{}
		}
		a.seqNums[r.Value] = append(a.seqNums[r.Value], seqNum)
		a.codes[r.Value] = append(a.codes[r.Value], status.Code(err))
	}
	return resp, err
}

// count returns the number of attempts for value, and of distinct sequence numbers among them.
func (a *arrivals) count(value string) (times, seqNums int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	q := slices.Sorted(slices.Values(a.seqNums[value]))
	return len(q), len(slices.Compact(q))
}

// rejecter is a server interceptor that rejects the first few attempts for each value.
type rejecter struct {
	mu    sync.Mutex
	seen  map[string]int
	first int
	code  codes.Code
}

func (r *rejecter) reject(
	ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	if p, ok := req.(*testpb.PingRequest); ok {
		r.mu.Lock()
		if r.seen == nil {
			r.seen = map[string]int{}
		}
		n := r.seen[p.Value]
		r.seen[p.Value]++
		r.mu.Unlock()
		if n < r.first {
			return nil, status.Errorf(r.code, "rejected attempt %d", n+1)
		}
	}
	return handler(ctx, req)
}

// Each case is named for the position of a rejecting server interceptor (before or after
// Understudy's) and of the client's retry middleware (outside, inside or none).
func TestRetryAfterInterceptorRejection(t *testing.T) {
	t.Parallel()
	retries := retry.UnaryClientInterceptor(retryOptions...)
	outside := grpc.WithUnaryInterceptor(retries)
	inside := grpc.WithChainUnaryInterceptor(retries)
	none := grpc.EmptyDialOption{}
	for _, tt := range []struct {
		name    string
		code    codes.Code
		before  bool // the rejecter is chained before Understudy's interceptor
		retries grpc.DialOption
		want    codes.Code
		seqNums int
	}{
		// If an interceptor after Understudy's rejects the call, it is known not to have executed,
		// so the client returns the error.
		{"after, outside", codes.Unavailable, false, outside, codes.OK, 3},
		{"after, outside, exhausted", codes.ResourceExhausted, false, outside, codes.OK, 3},
		{"after, inside", codes.Unavailable, false, inside, codes.OK, 1},
		{"after, none", codes.Unavailable, false, none, codes.Unavailable, 1},
		{"after, none, exhausted", codes.ResourceExhausted, false, none, codes.ResourceExhausted, 1},
		// The same holds for an interceptor before Understudy's.
		{"before, outside", codes.Unavailable, true, outside, codes.OK, 3},
		{"before, outside, exhausted", codes.ResourceExhausted, true, outside, codes.OK, 3},
		{"before, inside", codes.Unavailable, true, inside, codes.OK, 1},
		{"before, none", codes.Unavailable, true, none, codes.Unavailable, 1},
		{"before, none, exhausted", codes.ResourceExhausted, true, none, codes.ResourceExhausted, 1},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				a := new(arrivals)
				r := &rejecter{first: 2, code: tt.code}
				chain := []grpc.ServerOption{grpc.UnaryInterceptor(a.record), grpc.ChainUnaryInterceptor(r.reject)}
				if tt.before {
					chain = []grpc.ServerOption{grpc.UnaryInterceptor(func(ctx context.Context, req any,
						info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
						return a.record(ctx, req, info, func(ctx context.Context, req any) (any, error) {
							return r.reject(ctx, req, info, handler)
						})
					})}
				}
				c := startPings(t, nil, understudytest.ServerOptions(chain...))
				conn := c.Dial("client", tt.retries)
				var values []string
				for i := range 3 {
					v := fmt.Sprint(i)
					_, err := send(t.Context(), conn, v)
					if status.Code(err) != tt.want {
						t.Errorf("got %v, want %v", err, tt.want)
					}
					if tt.want == codes.OK {
						values = append(values, v)
					}
					if _, q := a.count(v); q != tt.seqNums {
						t.Errorf("attempts used %d sequence numbers, want %d", q, tt.seqNums)
					}
				}
				wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), values...)
				c.Kill(c.Primary()) // a failover must not execute the rejected calls
				r.first = 0
				mustSend(t, conn, "at the end")
				p := c.Primary()
				wantExecutedOnce(t, agreedTurns(t, c, p), append(values, "at the end")...)
			})
		})
	}
}

// An Unavailable error from the handler is an ordinary reply. Outer retry middleware makes a new
// call, while inner retry middleware gets the same error from the reply log.
func TestHandlerUnavailableIsRecordedAsReply(t *testing.T) {
	t.Parallel()
	for where, want := range map[string]struct {
		code  codes.Code
		turns int
	}{"outside": {codes.OK, 3}, "inside": {codes.Unavailable, 1}} {
		t.Run(where, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				retries := retry.UnaryClientInterceptor(retryOptions...)
				option := grpc.WithUnaryInterceptor(retries)
				if where == "inside" {
					option = grpc.WithChainUnaryInterceptor(retries)
				}
				a := new(arrivals)
				c := newReflected(t, 3, func(s grpc.ServiceRegistrar) replica.Snapshotter {
					r := &flakyPing{ping: &ping{}}
					testpb.RegisterTestServiceServer(testservice.UnaryOnly(s), r)
					return r.ping
				}, understudytest.ServerOptions(grpc.UnaryInterceptor(a.record)))
				conn := c.Dial("client", option)
				_, err := send(t.Context(), conn, "x")
				if status.Code(err) != want.code {
					t.Errorf("got %v, want %v", err, want.code)
				}
				if n := countByValue(agreedTurns(t, c, 0, 1, 2))["x"]; n != want.turns {
					t.Errorf("executed %d times, want %d", n, want.turns)
				}
				if _, q := a.count("x"); q != want.turns {
					t.Errorf("attempts used %d sequence numbers, want %d", q, want.turns)
				}
			})
		})
	}
}

// flakyPing fails the first two executions of each value with Unavailable.
type flakyPing struct{ *ping }

func (r *flakyPing) Ping(ctx context.Context, req *testpb.PingRequest) (*testpb.PingResponse, error) {
	resp, err := r.ping.Ping(ctx, req)
	if countByValue(r.history())[req.Value] < 3 {
		return nil, status.Error(codes.Unavailable, "not yet")
	}
	return resp, err
}

// Inner retry middleware times out each attempt before the handler finishes. The handler runs once,
// and a later attempt receives its reply.
func TestRetryWaitsForRunningExecution(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		a := new(arrivals)
		c := startPings(t, func(context.Context, string) error {
			time.Sleep(200 * time.Millisecond)
			return nil
		}, understudytest.ServerOptions(grpc.UnaryInterceptor(a.record)))
		conn := c.Dial("client", grpc.WithChainUnaryInterceptor(retry.UnaryClientInterceptor(
			retry.WithMax(10), retry.WithPerRetryTimeout(50*time.Millisecond),
			retry.WithBackoff(retry.BackoffLinear(time.Millisecond)))))
		mustSend(t, conn, "slow")
		if times, q := a.count("slow"); times < 4 || q != 1 {
			t.Errorf("got %d attempts with %d sequence numbers, want at least 4 with 1", times, q)
		}
		wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "slow")
	})
}
