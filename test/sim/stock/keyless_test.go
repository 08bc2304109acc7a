package stock

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

var withIdempotentAdd = withOptions(replica.WithIdempotent("/stock.Ledger/Add", "/stock.Ledger/AddEach"))

func TestRetryPolicyRepeatsOnlyAnIdempotentWriteWithoutAKey(t *testing.T) {
	for name, tt := range map[string]struct {
		opts           []understudytest.Option
		outcome, lines string
	}{
		"default":    {nil, "Unknown", ":a"},
		"idempotent": {[]understudytest.Option{withIdempotentAdd}, "2", ":a :a"},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T) {
				c := newLedgers(t, tt.opts...)
				conn := c.DialStock("client", []int{1, 0}, withRetries)
				expect(t, call(conn, "Count", ""), "0//")

				// The entry replica dies after it has forwarded the call, and its reply is lost.
				c.Network().Partition(simnet.Link{From: "replica1", To: "client"})
				result := async(func() string { return call(conn, "Add", "a") })
				time.Sleep(100 * time.Millisecond)
				c.Kill(1)

				expect(t, <-result, tt.outcome)
				expect(t, linesAt(c, 0), tt.lines)
			})
		})
	}
}

// Subscribers reopen a stream only after Unavailable, which is what they get without a policy.
func TestRefusedRetryOfAStreamLetsItsClientReopenIt(t *testing.T) {
	run(t, func(t *testing.T) {
		var arrivals atomic.Int32
		count := func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			if len(metadata.ValueFromIncomingContext(s.Context(), wire.PreviousAttemptsKey)) > 0 {
				arrivals.Add(1)
			}
			return next(srv, s)
		}
		c := newLedgers(t, understudytest.ServerOptions(grpc.ChainStreamInterceptor(count)))
		conn := c.DialStock("client", []int{1, 0}, withRetries)
		expect(t, call(conn, "Count", ""), "0//")

		// The entry replica dies after it has forwarded the message, and its reply is lost.
		c.Network().Partition(simnet.Link{From: "replica1", To: "client"})
		stream := open(t, conn, "/stock.Ledger/AddEach")
		result := async(func() string { return exchange(stream, "a") })
		time.Sleep(100 * time.Millisecond)
		c.Kill(1)

		expect(t, <-result, "Unavailable")
		if n := arrivals.Load(); n != 1 {
			t.Errorf("%d retries have arrived, want none after the refused one", n)
		}
		expect(t, exchange(open(t, conn, "/stock.Ledger/AddEach"), "b"), "2")
		expect(t, linesAt(c, 0), ":a :b")
	})
}

func TestMarkedCallsNeedAKeyUnlessTheyAreSafeToRepeat(t *testing.T) {
	for mark, refusal := range map[string]struct{ unary, stream string }{
		wire.PreviousAttemptsKey:   {"Unknown", "Unavailable"},
		wire.RequireIdempotencyKey: {"InvalidArgument", "InvalidArgument"},
	} {
		t.Run(mark, func(t *testing.T) {
			run(t, func(t *testing.T) {
				c := newLedgers(t)
				for entry := range 2 {
					conn := c.DialStock("stock", []int{entry})
					expect(t, call(conn, "Add", "refused", mark, "1"), refusal.unary)
					expect(t, exchange(open(t, conn, "/stock.Ledger/AddEach", mark, "1"), "refused"), refusal.stream)
					expect(t, call(conn, "Add", "key", mark, "1", key, "k"), "1")
					expect(t, call(conn, "Count", "", mark, "1"), "1//")
				}

				// A library client's session detects its retries.
				expect(t, call(c.Dial("library"), "Add", "session", mark, "1"), "2")
				expect(t, linesAt(c, 0), ":key :session")
			})
		})
	}
}

func TestIdempotentMethodNeedsNoKeyButHonorsOne(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t, withIdempotentAdd, withOptions(replica.WithRequiredIdempotencyKey()))
		conn := c.DialStock("stock", []int{1})
		marks := []string{wire.PreviousAttemptsKey, "1", wire.RequireIdempotencyKey, "1"}

		expect(t, call(conn, "Add", "a", marks...), "1")
		expect(t, exchange(open(t, conn, "/stock.Ledger/AddEach", marks...), "b"), "2")
		expect(t, call(conn, "Add", "c", key, "k"), "3")
		expect(t, call(conn, "Add", "c", key, "k"), "3")
	})
}

func TestInterceptorCannotHideTheMarkOfARetry(t *testing.T) {
	run(t, func(t *testing.T) {
		forget := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			return next(metadata.NewIncomingContext(ctx, metadata.MD{}), req)
		}
		c := newLedgers(t, understudytest.ServerOptions(grpc.ChainUnaryInterceptor(forget)))
		conn := c.DialStock("stock", []int{1})

		expect(t, call(conn, "Add", "retry", wire.PreviousAttemptsKey, "1"), "Unknown")
		expect(t, call(conn, "Add", "first"), "1")
	})
}
