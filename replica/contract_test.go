package replica_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// understudy.Now and Rand return the same values for a call on the failed primary and on its
// successors, and Now never decreases.
func TestNowAndRandMatchOnAllReplicas(t *testing.T) {
	t.Parallel()
	for _, level := range []understudy.Level{understudy.Reflected, understudy.Direct, understudy.Stable} {
		t.Run(level.String(), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := startPings(t, func(context.Context, string) error {
					time.Sleep(time.Millisecond)
					return nil
				}, understudytest.Level(level))
				first := c.Dial("first")
				second := c.Dial("second")
				var values []string
				var calls sync.WaitGroup
				var accepted sync.Map
				for i := range 20 {
					v := fmt.Sprint(i)
					values = append(values, v)
					calls.Go(func() {
						time.Sleep(time.Duration(i) * 900 * time.Microsecond)
						mustSend(t, []*grpc.ClientConn{first, second}[i%2], v)
						accepted.Store(v, true)
					})
				}
				time.Sleep(10 * time.Millisecond)
				dead := c.Primary()
				var took []turnRecord // calls whose replies reached the client
				for _, p := range c.State(dead).(*ping).history() {
					if _, ok := accepted.Load(p.Value); ok {
						took = append(took, p)
					}
				}
				c.Kill(dead)
				calls.Wait()
				c.Start(dead)
				c.AwaitInSync(3)
				values = append(values, "at the end")
				mustSend(t, first, "at the end")
				turns := agreedTurns(t, c, 0, 1, 2)
				wantExecutedOnce(t, turns, values...)

				if !slices.IsSortedFunc(turns, func(a, b turnRecord) int { return a.Now.Compare(b.Now) }) {
					t.Errorf("Now decreased: %v", turns)
				}
				rands := map[uint64]bool{}
				byValue := map[string]turnRecord{}
				for _, p := range turns {
					rands[p.Rand] = true
					byValue[p.Value] = p
				}
				if len(rands) != len(turns) {
					t.Errorf("%d calls drew only %d distinct random numbers", len(turns), len(rands))
				}
				if len(took) < 3 {
					t.Errorf("%d calls completed before the kill, want at least 3", len(took))
				}
				for _, p := range took {
					if now := byValue[p.Value]; !equalTurns(now, p) {
						t.Errorf("old primary recorded %+v, other replicas recorded %+v", p, now)
					}
				}
			})
		})
	}
}

// A handler that has started ignores the caller's cancellation and deadline. It completes on every
// replica, and its effect survives a failover.
func TestRunningHandlerIgnoresCallerCancellation(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startPings(t, func(ctx context.Context, value string) error {
			time.Sleep(300 * time.Millisecond)
			if _, ok := ctx.Deadline(); ok || ctx.Done() != nil || ctx.Err() != nil {
				t.Errorf("handler context for %q is cancelable (Err = %v)", value, ctx.Err())
			}
			return nil
		})
		conn := c.Dial("client")
		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(100*time.Millisecond, cancel)
		_, err := send(ctx, conn, "cancelled")
		wantStatus(t, "the call", err, codes.Canceled, "the outcome is unknown")
		ctx, cancel = context.WithTimeout(t.Context(), 500*time.Millisecond) // the handler starts after 200 ms
		defer cancel()
		_, err = send(ctx, conn, "expired")
		wantStatus(t, "the call", err, codes.DeadlineExceeded, "the outcome is unknown")
		wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "cancelled", "expired")
		c.Kill(c.Primary())
		mustSend(t, conn, "after")
		wantExecutedOnce(t, agreedTurns(t, c, c.Primary()), "cancelled", "expired", "after")
	})
}

// A call is never executed if it is canceled or times out while it waits for another handler or in
// an interceptor.
func TestCallCanceledWhileQueuedIsNotExecuted(t *testing.T) {
	t.Parallel()
	delay := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
		if p, ok := req.(*testpb.PingRequest); ok && strings.HasPrefix(p.Value, "held up") {
			time.Sleep(200 * time.Millisecond) // deliberately ignores ctx
		}
		return handler(ctx, req)
	}
	synctest.Test(t, func(t *testing.T) {
		c := startPings(t, func(_ context.Context, value string) error {
			if value == "long" {
				time.Sleep(time.Second)
			}
			return nil
		}, understudytest.ServerOptions(grpc.ChainUnaryInterceptor(delay)))
		conn := c.Dial("client")
		abandon := func(value string, cancel bool, after time.Duration) {
			ctx, stop := context.WithTimeout(t.Context(), after)
			defer stop()
			want := codes.DeadlineExceeded
			if cancel {
				ctx, stop = context.WithCancel(t.Context())
				time.AfterFunc(after, stop)
				want = codes.Canceled
			}
			_, err := send(ctx, conn, value)
			wantStatus(t, "the call", err, want)
		}
		mustSend(t, conn, "first")
		var calls sync.WaitGroup
		calls.Go(func() { mustSend(t, conn, "long") })
		time.Sleep(10 * time.Millisecond)
		calls.Go(func() { abandon("queued, cancelled", true, 100*time.Millisecond) })
		calls.Go(func() { abandon("queued, expired", false, 110*time.Millisecond) })
		calls.Wait()
		abandon("held up, cancelled", true, 50*time.Millisecond)
		abandon("held up, expired", false, 60*time.Millisecond)
		time.Sleep(time.Second)
		mustSend(t, conn, "last")
		wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "first", "long", "last")
		c.Kill(c.Primary())
		mustSend(t, conn, "after")
		wantExecutedOnce(t, agreedTurns(t, c, c.Primary()), "first", "long", "last", "after")
	})
}

// A handler panic yields the same Internal error on every replica, and keeps the state changes made
// before it.
func TestHandlerPanicGivesSameErrorOnAllReplicas(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := &replyLoss{value: "lost", kill: true}
		l.c = startPings(t, func(ctx context.Context, value string) error {
			_ = l.hook(ctx, value)
			if value == "bad" || value == "lost" {
				panic(fmt.Sprintf("at %p", &value)) // the panic value differs between replicas
			}
			return nil
		}, understudytest.Level(understudy.Direct))
		c := l.c
		conn := c.Dial("client")
		mustSend(t, conn, "first")
		_, bad := send(t.Context(), conn, "bad")
		wantStatus(t, "first call", bad, codes.Internal, "Ping panicked")
		_, lost := send(t.Context(), conn, "lost") // answered from the new primary's reply log
		wantStatus(t, "retried call", lost, codes.Internal, "Ping panicked")
		l.dead.Wait()
		if bad.Error() != lost.Error() {
			t.Errorf("old primary returned %q, new primary returned %q; want equal errors", bad, lost)
		}
		mustSend(t, conn, "last")
		wantExecutedOnce(t, agreedTurns(t, c, 1, 2), "first", "bad", "lost", "last")
		if d := c.Replica(c.Primary()).Status().Duplicates; d == 0 {
			t.Error("Duplicates = 0, want the retry answered from the reply log")
		}
	})
}

// Headers and trailers reach the caller from the first execution, from the primary's reply log, and
// from a new primary's reply log.
func TestReplyMetadataSurvivesRetryAndFailover(t *testing.T) {
	t.Parallel()
	for name, l := range map[string]*replyLoss{
		"first attempt":           {},
		"from the reply log":      {value: "hello"},
		"after failover":          {value: "hello", kill: true},
		"failing, first attempt":  {},
		"failing, after failover": {value: "hello", kill: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				*l = replyLoss{value: l.value, kill: l.kill}
				l.c = startPings(t, func(ctx context.Context, value string) error {
					if err := grpc.SetHeader(ctx, metadata.Pairs("first", value, "bytes-bin", "\x00\xff")); err != nil {
						t.Errorf("SetHeader: %v", err)
					}
					if err := grpc.SendHeader(ctx, metadata.Pairs("first", "and second")); err != nil {
						t.Errorf("SendHeader: %v", err)
					}
					if err := grpc.SetTrailer(ctx,
						metadata.Pairs("last", value, "last", fmt.Sprint(understudy.Rand(ctx).Uint64()))); err != nil {
						t.Errorf("SetTrailer: %v", err)
					}
					if m, ok := grpc.Method(ctx); !ok || m == "" {
						t.Error("grpc.Method returned no method name")
					}
					return l.hook(ctx, value)
				}, understudytest.Level(understudy.Direct))
				c := l.c
				conn := c.Dial("client")
				mustSend(t, conn, "first")
				var header, trailer metadata.MD
				if strings.HasPrefix(name, "failing") {
					_, err := testpb.NewTestServiceClient(conn).PingError(t.Context(),
						&testpb.PingErrorRequest{Value: "hello",
							ErrorCodeReturned: uint32(codes.AlreadyExists)}, grpc.Header(&header),
						grpc.Trailer(&trailer))
					checkPingError(t, err)
				} else if resp, err := send(
					t.Context(), conn, "hello", grpc.Header(&header), grpc.Trailer(&trailer),
				); err != nil || resp.GetValue() != "hello" || resp.GetCounter() != 2 {
					t.Errorf("Ping = %v, %v; want hello with counter 2", resp, err)
				}
				l.dead.Wait()
				if got := header.Get("first"); !slices.Equal(got, []string{"hello", "and second"}) {
					t.Errorf("unexpected header %q", got)
				}
				if got := header.Get("bytes-bin"); !slices.Equal(got, []string{"\x00\xff"}) {
					t.Errorf("unexpected binary header %q", got)
				}
				if got := trailer.Get("last"); len(got) != 2 || got[0] != "hello" {
					t.Errorf("unexpected trailer %q", got)
				}
				if (c.Replica(c.Primary()).Status().Duplicates > 0) != (l.value != "") {
					t.Errorf("want Duplicates > 0 only if a reply was dropped; status: %+v",
						c.Replica(c.Primary()).Status())
				}
				wantExecutedOnce(t, agreedTurns(t, c, 1, 2), "first", "hello")
			})
		})
	}
}

// A reply is dropped, and then every replica that executed the call is replaced. The retry must be
// answered from a reply log that was transferred in a snapshot.
func TestReplyLogSurvivesStateTransfer(t *testing.T) {
	t.Parallel()
	for _, failing := range []bool{false, true} {
		t.Run(fmt.Sprint("failing: ", failing), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				var c *understudytest.Cluster
				var executing sync.Once // only the first execution, on the primary
				c = startPings(t, func(ctx context.Context, value string) error {
					if value == "hello" {
						executing.Do(func() { c.Network().Partition(simnet.Link{From: "replica0", To: "client"}) })
					}
					_ = grpc.SetTrailer(ctx, metadata.Pairs("last", value))
					return grpc.SetHeader(ctx, metadata.Pairs("first", value, "bytes-bin", "\x00\xff"))
				}, understudytest.Level(understudy.Direct))
				conn := c.Dial("client")
				mustSend(t, conn, "first")
				var call sync.WaitGroup
				var header, trailer metadata.MD
				call.Go(func() {
					if failing {
						_, err := testpb.NewTestServiceClient(conn).PingError(t.Context(),
							&testpb.PingErrorRequest{Value: "hello",
								ErrorCodeReturned: uint32(codes.AlreadyExists)}, grpc.Header(&header),
							grpc.Trailer(&trailer))
						checkPingError(t, err)
					} else if resp, err := send(
						t.Context(), conn, "hello", grpc.Header(&header), grpc.Trailer(&trailer),
					); err != nil || resp.GetValue() != "hello" || resp.GetCounter() != 2 {
						t.Errorf("Ping = %v, %v; want hello with counter 2", resp, err)
					}
				})
				time.Sleep(100 * time.Millisecond)
				for _, i := range []int{1, 2, 0} {
					c.Kill(i)
					c.AwaitInSync(2)
					c.Start(i)
					c.AwaitInSync(3)
				}
				c.Network().Heal(simnet.Link{From: "replica0", To: "client"})
				call.Wait()
				if got := append(header.Get("first"), trailer.Get("last")...); !slices.Equal(got,
					[]string{"hello", "hello"}) {
					t.Errorf("unexpected header and trailer %q", got)
				}
				if got := header.Get("bytes-bin"); !slices.Equal(got, []string{"\x00\xff"}) {
					t.Errorf("unexpected binary header %q", got)
				}
				wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "first", "hello")
			})
		})
	}
}

// Handler errors are converted to statuses as in plain gRPC, also when served from the reply log.
func TestHandlerErrorsMatchPlainGRPC(t *testing.T) {
	t.Parallel()
	failures := map[string]error{
		"plain":      fmt.Errorf("plain"),
		"wrapped":    fmt.Errorf("wrapped: %w", status.Error(codes.NotFound, "inner")),
		"cancelled":  context.Canceled,
		"expired":    fmt.Errorf("it: %w", context.DeadlineExceeded),
		"exhausted":  status.Error(codes.ResourceExhausted, "too much"),
		"aborted":    status.Error(codes.Aborted, "again"),
		"unknown 99": status.Error(codes.Code(99), "no such code"),
		"lost":       fmt.Errorf("wrapped: %w", status.Error(codes.DataLoss, "inner")),
	}
	want := map[string]codes.Code{"plain": codes.Unknown, "wrapped": codes.NotFound, "cancelled": codes.Canceled,
		"expired":   codes.DeadlineExceeded,
		"exhausted": codes.ResourceExhausted, "aborted": codes.Aborted, "unknown 99": 99, "lost": codes.DataLoss}
	synctest.Test(t, func(t *testing.T) {
		l := &replyLoss{value: "lost", kill: true}
		l.c = startPings(t, func(ctx context.Context, value string) error {
			_ = l.hook(ctx, value)
			return failures[value]
		}, understudytest.Level(understudy.Direct))
		conn := l.c.Dial("client")
		var values []string
		for v := range failures {
			if v != "lost" {
				values = append(values, v)
			}
		}
		values = append(values, "lost")
		for _, v := range values {
			_, err := send(t.Context(), conn, v)
			wantStatus(t, "the call", err, want[v])
			if text := status.Convert(err).Message(); text != failures[v].Error() &&
				text != status.Convert(failures[v]).Message() {
				t.Errorf("%s: status message %q differs from the handler's error", v, text)
			}
		}
		l.dead.Wait()
		wantExecutedOnce(t, agreedTurns(t, l.c, 1, 2), values...)
	})
}
