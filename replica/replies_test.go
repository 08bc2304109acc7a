package replica_test

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

const large = "/test.Large/Get"

// largeDesc describes a method that returns a reply of the requested size.
var largeDesc = testservice.Describe("test.Large", testservice.Unary("Get",
	func(_ any, _ context.Context, bytes *wrapperspb.Int64Value) (*wrapperspb.BytesValue, error) {
		return wrapperspb.Bytes(make([]byte, bytes.GetValue())), nil
	}))

func registerLarge(s grpc.ServiceRegistrar) replica.Snapshotter {
	j := registerRecorder(s)
	s.RegisterService(&largeDesc, j)
	return j
}

// wantReplyBytes checks the size of each replica's reply log.
func wantReplyBytes(t *testing.T, when string, c *understudytest.Cluster, lo, hi int) {
	t.Helper()
	c.AwaitExecuted()
	for i := range 3 {
		if n := c.Replica(i).Status().Memory.Replies; n < lo || n > hi {
			t.Errorf("%s: replica %d stores %d bytes of replies, want %d to %d", when, i, n, lo, hi)
		}
	}
}

func header(t *testing.T, h *pb.Header) string {
	t.Helper()
	v, err := marshalHeader(h)
	if err != nil {
		t.Fatal(err)
	}
	return v
}

// Once a client's unacknowledged replies reach its quota, its calls are rejected before execution.
// Other clients are unaffected.
func TestUnacknowledgedRepliesAreLimitedByQuota(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnvWith(t, registerLarge)
		s.method = large
		const quota = 18 << 20 // a quarter of the share
		var err error
		calls := uint64(0)
		for ; err == nil && calls < 100; calls++ {
			h := s.header(calls + 1)
			h.Outstanding = calls + 1
			h.HeldUpTo = 1 << 62
			_, err = s.callRaw(0, []byte{0x08, 0x80, 0x80, 0x40}, header(t, h)) // 1 MiB
		}
		wantStatus(t, "over quota", err, codes.ResourceExhausted, "bytes of unacknowledged replies",
			"make fewer concurrent calls")
		wantReplyBytes(t, "over quota", s.c, quota, quota+2<<20)
		s.checkServing()
		// The session works again once it acknowledges its replies.
		h := s.header(calls + 1)
		h.HeldUpTo = 1 << 62
		if _, err := s.callRaw(0, []byte{0x08, 0x01}, header(t, h)); err != nil {
			t.Errorf("call after acknowledging replies: %v", err)
		}
		wantReplyBytes(t, "after acknowledging", s.c, 1, 1<<10)
	})
}

// Delivered replies are freed even if the client goes idle or an earlier call is still pending.
func TestDeliveredRepliesAreFreed(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		held := make(chan struct{})
		c := newReflected(t, 3, registerLarge, understudytest.ServerOptions(grpc.ChainUnaryInterceptor(
			func(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
				if info.FullMethod == write {
					<-held
				}
				return next(ctx, req)
			})))
		conn := c.Dial("client", grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(64<<20)))
		get := func(bytes int64) {
			out := new(wrapperspb.BytesValue)
			if err := conn.Invoke(t.Context(), large, wrapperspb.Int64(bytes), out); err != nil ||
				len(out.Value) != int(bytes) {
				t.Errorf("requested a reply of %d bytes, got %d, %v", bytes, len(out.GetValue()), err)
			}
		}
		get(100 << 10)
		wantReplyBytes(t, "after a call", c, 100<<10, 101<<10)
		time.Sleep(2 * time.Second)
		wantReplyBytes(t, "without another call", c, 0, 1<<10)

		var slow sync.WaitGroup
		slow.Go(func() {
			if err := conn.Invoke(t.Context(), write, wrapperspb.String("slow"),
				new(wrapperspb.Int64Value)); err != nil {
				t.Errorf("the slow call: %v", err)
			}
		})
		time.Sleep(time.Second)
		for range 40 {
			get(1 << 20)
		}
		time.Sleep(2 * time.Second)
		wantReplyBytes(t, "during a slow call", c, 0, 10<<10)

		// A joining replica must not receive the freed replies.
		c.Kill(2)
		c.Start(2)
		time.Sleep(5 * time.Second)
		wantReplyBytes(t, "after a join", c, 0, 10<<10)
		close(held)
		slow.Wait()

		// Concurrent large calls wait for earlier replies to be acknowledged instead of failing.
		var many sync.WaitGroup
		for range 64 {
			many.Go(func() { get(1 << 20) })
		}
		many.Wait()
		c.Kill(0) // the new primary must not consider the quota exhausted
		get(1)
	})
}

// The replies fill their quota several times over, so most calls wait until the client has reported
// earlier ones as completed. No replica may leave those reports for its periodic update.
func TestBurstAboveTheReplyQuotaWaitsForNoTimer(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerLarge, understudytest.ReplicaOptions(replica.WithMemoryLimit(16<<20)))
		conn := c.Dial("client")
		get := func() {
			err := conn.Invoke(t.Context(), large, wrapperspb.Int64(64<<10), new(wrapperspb.BytesValue))
			if err != nil {
				t.Error(err)
			}
		}
		get() // opens the session

		began := time.Now()
		var calls sync.WaitGroup
		for range 160 {
			calls.Go(get)
		}
		calls.Wait()

		if took := time.Since(began); took > 50*time.Millisecond {
			t.Errorf("the burst took %v of fake time", took)
		}

		time.Sleep(5 * time.Millisecond) // in fake time; the client batches for 3 ms what it sends to backups
		wantReplyBytes(t, "after the burst", c, 0, 1<<20)
	})
}

// A connection does not limit its concurrent calls, because slow calls would delay the others. The
// burst fits its share of the memory, so every call succeeds.
func TestBurstOfCallsRunsConcurrently(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex
		inside := 0
		most := 0
		c := newReflected(t, 2, registerLarge, understudytest.ServerOptions(grpc.ChainUnaryInterceptor(
			func(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
				mu.Lock()
				inside++
				most = max(most, inside)
				mu.Unlock()
				time.Sleep(time.Second)
				mu.Lock()
				inside--
				mu.Unlock()
				return next(ctx, req)
			})))
		conn := c.Dial("client")
		var all sync.WaitGroup
		for range 2500 {
			all.Go(func() {
				if err := conn.Invoke(t.Context(), write, wrapperspb.String("x"),
					new(wrapperspb.Int64Value)); err != nil {
					t.Errorf("a call: %v", err)
				}
			})
		}
		all.Wait()
		if most != 2500 {
			t.Errorf("peak of %d concurrent RPCs, want 2500", most)
		}
	})
}
