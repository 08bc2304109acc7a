package stock

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/understudytest"
)

// enlargeReply pads the reply to the request "pad" in the outermost interceptor.
func enlargeReply(size int) grpc.ServerOption {
	return grpc.UnaryInterceptor(
		func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			reply, err := next(ctx, req)
			if in, _ := req.(text); err == nil && in.GetValue() == "pad" {
				return wrapperspb.String(strings.Repeat("x", size)), nil
			}
			return reply, err
		})
}

// The primary executes a write that it cannot replicate, and crashes.
func TestWriteWithOversizedReplySurvives(t *testing.T) {
	for name, tc := range map[string]struct {
		request string
		server  []grpc.ServerOption
		call    []grpc.CallOption
	}{
		"default limit": {request: "pad", server: []grpc.ServerOption{enlargeReply(5 << 20)}},
		"call's limit":  {request: "large", call: []grpc.CallOption{grpc.MaxCallRecvMsgSize(65 << 10)}},
		"limit of 0":    {request: "b", call: []grpc.CallOption{grpc.MaxCallRecvMsgSize(0)}},
		"send limit": {
			request: "pad", server: []grpc.ServerOption{enlargeReply(1 << 20), grpc.MaxSendMsgSize(1 << 20)},
		},
	} {
		for _, level := range []understudy.Level{understudy.Reflected, understudy.Stable} {
			t.Run(fmt.Sprint(name, " at ", level), func(t *testing.T) {
				run(t, func(t *testing.T) {
					c := newBareLedgers(t, understudytest.Level(level), understudytest.ServerOptions(tc.server...))
					conn := c.Dial("client")
					expect(t, call(conn, "Add", "a"), "1")
					time.Sleep(200 * time.Millisecond)

					isolate(c, "replica0", "replica1", "replica2")
					write := async(func() string {
						return invoke(t.Context(), conn, "/stock.Ledger/Add", wrapperspb.String(tc.request), tc.call...)
					})
					time.Sleep(20 * time.Millisecond)
					c.Kill(0)
					expect(t, <-write, "ResourceExhausted")
					expect(t, call(conn, "Add", "c"), "3")
				})
			})
		}
	}
}

// The reply of a write is lost, an interceptor rejects the retry, and the primary crashes before it
// has replicated the write.
func TestRejectedRetryReportsOnlyAStableExecution(t *testing.T) {
	run(t, func(t *testing.T) {
		var attempts atomic.Int32
		once := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			if in, _ := req.(text); in.GetValue() != "once" {
				return next(ctx, req)
			}
			if attempts.Add(1) > 1 {
				return nil, status.Error(codes.Unauthenticated, "the token was already used")
			}
			defer func() { <-ctx.Done() }()
			return next(ctx, req)
		}
		c := newBareLedgers(t, understudytest.Level(understudy.Stable),
			understudytest.ServerOptions(grpc.ChainUnaryInterceptor(once)))
		conn := c.Dial("client")
		expect(t, call(conn, "Add", "a"), "1")
		time.Sleep(200 * time.Millisecond)

		isolate(c, "replica0", "replica1", "replica2")
		write := async(func() string {
			return fmt.Sprint(conn.Invoke(t.Context(), "/stock.Ledger/Add", wrapperspb.String("once"), nil))
		})
		time.Sleep(10 * time.Millisecond)
		c.Network().Reset("client", "replica0")
		time.Sleep(300 * time.Millisecond)
		expect(t, fmt.Sprint(attempts.Load(), " attempts"), "2 attempts")
		c.Kill(0)

		result := <-write
		if lines := call(conn, "Add", "c"); lines != "3" && strings.Contains(result, "was executed") {
			t.Errorf("the write is lost, although it returned %q", result)
		}
	})
}

func TestReadOfADetachedSessionRunsOnce(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t)
		isolate(c, "client", "replica2")
		expect(t, call(c.Dial("client"), "Count", ""), "0//")
		expect(t, fmt.Sprint(c.Replica(0).Status().Reads, " run"), "1 run")
	})
}

// A backup could take over without this client, so a valid lease does not suffice for an answer.
func TestReadStreamOfADetachedSessionNeedsTheBackups(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t)
		isolate(c, "client", "replica1", "replica2")
		reads := open(t, c.Dial("client"), "/stock.Ledger/CountEach")
		expect(t, exchange(reads, ""), "0//")

		c.Link(0).Partition()
		isolate(c, "replica0", "replica1", "replica2")
		if got := exchange(reads, ""); got == "0//" {
			t.Error("the primary answered, although no backup had confirmed it")
		}
		c.Kill(0)
	})
}
