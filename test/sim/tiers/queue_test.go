package tiers

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// rejectBad makes the replicas reject the requests for the name "bad", apart from the first
// allowed ones.
func rejectBad(code codes.Code, allowed int32) understudytest.Option {
	var attempts atomic.Int32
	return understudytest.ServerOptions(grpc.ChainUnaryInterceptor(
		func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			if req.(*name).Value == "bad" && attempts.Add(1) > allowed {
				return nil, status.Error(code, "rejected by the test")
			}
			return next(ctx, req)
		}))
}

func TestRejectedRetryDoesNotBlockTheQueue(t *testing.T) {
	const bad = 5 // calls, which share one timeout
	for code, limit := range map[codes.Code]time.Duration{
		codes.Unauthenticated:   time.Second,
		codes.ResourceExhausted: time.Minute, // it may be temporary
	} {
		bubble(t, code.String(), func(t *testing.T) {
			c := release("test", dialWith()).Start(t, 3, rejectBad(code, bad))
			conn := c.Dial("client")
			mustCall(t, conn, "Add", "first")

			c.Network().Partition(simnet.Link{From: "replica0", To: "client"})
			for range bad {
				mustCall(t, conn, "Post", "bad")
			}
			awaitCount(t, c, "bad", bad)
			c.AwaitExecuted()
			c.Kill(0)
			for range 10 {
				mustCall(t, conn, "Post", "later")
			}

			ctx, cancel := context.WithTimeout(t.Context(), limit)
			defer cancel()
			err := transport.Flush(ctx, conn)
			if e, ok := errors.AsType[*transport.FlushError](err); !ok || e.Failed != bad {
				t.Fatalf("Flush = %v, want %d failed calls", err, bad)
			}
			wantMentions(t, err.Error(), "Unknown", "was executed", "rejected by the test")
			awaitCount(t, c, "later", 10)
			awaitCount(t, c, "bad", bad)
		})
	}
}

// The outbox's backoff logs that warning, and ends after 24 hours.
func TestOutboxBacksOffAfterEveryRejection(t *testing.T) {
	for _, code := range []codes.Code{codes.Unavailable, codes.ResourceExhausted, codes.DeadlineExceeded} {
		bubble(t, code.String(), func(t *testing.T) {
			p := newPair(t, 1, dialWith(), rejectBad(code, 1))
			mustCall(t, p.front.Dial("client"), "PostThere", "bad")
			await(t, "a warning", func() bool {
				return strings.Contains(p.log.String(), "outbox call failed temporarily")
			})
		})
	}
}

// An operator would retry a dead letter that claims a rejection, and so repeat the call.
func TestDeadLetterOfAnExecutedCallIsUnknown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t, 3, dialWith(), rejectBad(codes.InvalidArgument, 2))
		conn := p.front.Dial("client")
		mustCall(t, conn, "PostThere", "first")
		await(t, "an empty outbox", func() bool { return p.front.Replica(0).Status().Outbox.Calls == 0 })

		p.front.Network().Partition(simnet.Link{From: "back-replica0", To: "replica0"})
		mustCall(t, conn, "PostThere", "bad")
		awaitCount(t, p.back, "bad", 1)
		p.front.Kill(0)

		await(t, "a dead letter", func() bool { return strings.Contains(p.log.String(), "is a dead letter") })
		wantMentions(t, p.log.String(), "code = Unknown desc = understudy: the call was executed")
	})
}

func TestEmptyReplyDoesNotBlockTheOutbox(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t, 3, dialWith())
		conn := p.front.Dial("client")

		// The calls queue up. If each batch had all of them, their delivery would take minutes.
		p.back.Network().Slow(simnet.Link{From: "replica0", To: "back-replica0"}, 20*time.Millisecond)
		for range 50 {
			mustCall(t, conn, "PostThere", ignored)
			mustCall(t, conn, "PostThere", "a")
		}

		await(t, "an empty outbox", func() bool { return p.front.Replica(0).Status().Outbox.Calls == 0 })
		awaitCount(t, p.back, "a", 50)
		if log := p.log.String(); strings.Contains(log, "outbox call failed") {
			t.Errorf("the outbox has reported a failure:\n%s", log)
		}
	})
}

func TestRequiredIdempotencyKeyCoversOrderedStreams(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t, 2, dialWith(), understudytest.ReplicaOptions(replica.WithRequiredIdempotencyKey()))
		keyed := metadata.AppendToOutgoingContext(t.Context(), "idempotency-key", "1")
		for i, step := range []struct {
			ctx  context.Context
			conn *grpc.ClientConn
			want codes.Code
		}{
			{t.Context(), p.front.DialStock("stock", []int{0}), codes.InvalidArgument},
			{t.Context(), p.front.DialStock("stock", []int{1}), codes.InvalidArgument},
			{keyed, p.front.DialStock("stock", []int{1}), codes.OK},
			{keyed, p.front.DialStock("stock", []int{0}), codes.Aborted},
			{t.Context(), p.front.Dial("library"), codes.OK},
		} {
			if err := upload(step.ctx, step.conn, "a"); status.Code(err) != step.want {
				t.Errorf("upload %d = %v, want %v", i, err, step.want)
			}
		}
		awaitCount(t, p.front, "a", 2)
	})
}
