package scenario

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

func withKey(ctx context.Context, key string) context.Context {
	return metadata.AppendToOutgoingContext(ctx, "idempotency-key", key)
}

// The retry's deadline is too short for the queue in which the first attempt waits.
func TestRetryOfWaitingCallIsNotShed(t *testing.T) {
	withChores(t, func(g *choreGroup) {
		others := g.caller("ada", true, time.Minute)
		for range 2 * choreCapacity {
			g.calls.Go(func() { others.call(choreWork, "hot", choreMs) })
		}
		time.Sleep(10 * time.Millisecond)
		first := others.sibling("idempotency-key", "k")
		retry := first.sibling()
		unrelated := others.sibling("idempotency-key", "other")
		retry.timeout, unrelated.timeout = 500*time.Millisecond, 500*time.Millisecond
		g.calls.Go(func() { first.call(choreWork, "hot", choreMs) })
		time.Sleep(10 * time.Millisecond)
		retry.call(choreWork, "hot", choreMs)
		unrelated.call(choreWork, "hot", choreMs)
		g.wantExecuted(others, first)
		if retry.outcomes[codes.DeadlineExceeded] != 1 || unrelated.outcomes[codes.ResourceExhausted] != 1 {
			g.t.Errorf("the retry got %v, and a call with another key %v", retry.outcomes, unrelated.outcomes)
		}
	})
}

func TestRetryAboveTheShareDoesNotClaimNoEffect(t *testing.T) {
	withShares(t, func(g *shareGroup) {
		library := g.Dial("library")
		atPrimary := g.DialStock("p", []int{0})
		atBackup := g.DialStock("b", []int{1})
		padding := strings.Repeat("x", 256<<10)
		want := func(conn *grpc.ClientConn, key string, code codes.Code) {
			t.Helper()
			var trailer metadata.MD
			err := conn.Invoke(withKey(g.noisy, key), shareHold, &shareRequest{Name: key, Edition: padding},
				new(script), grpc.Trailer(&trailer))
			if status.Code(err) != code || err != nil && trailer["grpc-retry-pushback-ms"] == nil {
				t.Errorf("key %s: got %v with the trailer %v, want %v and a pushback", key, err, trailer, code)
			}
		}
		want(atBackup, "executed", codes.OK)
		for range 40 { // they fill the share at the primary only
			g.hold(g.noisy, atPrimary, "held", padding[:len(padding)/2])
			time.Sleep(time.Millisecond)
		}
		want(atPrimary, "executed", codes.Unavailable)
		want(atBackup, "executed", codes.Unavailable)
		want(library, "executed", codes.Unknown)
		want(atBackup, "new", codes.ResourceExhausted)
	})
}

func TestParkedCallsDoNotOverfillIdempotencyTable(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const quota = 4 << 20 // a quarter is for the table
		user := func(md metadata.MD, _ bool) string { return strings.Join(md["user"], "") }
		g := newRowGroup(t, 2, eachReplica(replica.WithStateQuota(quota),
			replica.WithPrincipal(func(ctx context.Context) string { return user(metadata.FromIncomingContext(ctx)) })),
			understudytest.ClientOptions(transport.WithPrincipal(func(ctx context.Context) string {
				return user(metadata.FromOutgoingContext(ctx))
			})))
		conn := g.Dial("client")
		call := func(user, key, ops string, rows ...string) error {
			ctx, cancel := context.WithTimeout(withKey(asUser(t.Context(), user), key), time.Minute)
			defer cancel()
			return conn.Invoke(ctx, rowsRun, &rowScript{Name: ops, Oneofs: rows}, new(script))
		}
		var calls sync.WaitGroup
		for i := range 100 { // small replies need little of the table, so these calls only take turns
			calls.Go(func() {
				if err := call("noisy", fmt.Sprint("small", i), "sleep:100ms", fmt.Sprint(i)); err != nil {
					t.Error(err)
				}
			})
		}
		calls.Wait()
		for i := range 40 {
			mustSucceed(t, call("noisy", fmt.Sprint("fill", i), "fill:50", fmt.Sprint(i)))
		}
		for i := range 40 {
			calls.Go(func() { // the reply repeats the row
				rows := strings.Fields(strings.Repeat(fmt.Sprint(i, " "), 60))
				if err := call("noisy", fmt.Sprint("large", i), "hold fill:15", rows...); err != nil {
					wantOutcome(t, err, "idempotency key quota exceeded")
				}
			})
		}
		time.Sleep(time.Second)
		mustSucceed(t, call("ada", "before", "effect", "a"))
		g.release()
		calls.Wait()
		mustSucceed(t, call("ada", "after", "effect", "a"))
		if s := g.state(); s.Bytes > quota/3 {
			t.Errorf("state: %+v", s)
		}
	})
}

// Nothing predicts the writes, because they follow the side effects.
func TestQuotaDelaysCallsThatGrowAfterTheirSideEffects(t *testing.T) {
	const quota, burst = 1 << 20, 200
	for _, method := range []string{rowsRun, rowsPrimary} {
		t.Run(method, func(t *testing.T) {
			withRows(t, func(t *testing.T, g *rowGroup) {
				var calls sync.WaitGroup
				for i := range burst {
					calls.Go(func() {
						if _, err := g.call(time.Minute, method, fmt.Sprint(i), "hold fill:8000"); err != nil {
							t.Error(err)
						}
					})
				}
				time.Sleep(time.Second)
				g.release()
				time.Sleep(2 * time.Second)
				if s := g.state(); s.Bytes < quota || s.Bytes > quota*3/2 {
					t.Errorf("after the burst: %+v", s)
				}
				g.want(method, "a", "delete", "")
				g.wantNoMismatch()
				mustSucceed(t, g.Replica(0).Handover(t.Context(), ""))
				time.Sleep(2 * time.Second)
				if s := g.state(); s.Bytes > quota*3/2 {
					t.Errorf("after a handover: %+v", s)
				}
				setStateQuota(t, g.Cluster, 4*quota, 0, 1)
				calls.Wait()
				g.wantEffects(burst)
				g.wantNoMismatch()
			}, eachReplica(replica.WithStateQuota(quota)))
		})
	}
}

// The deletion needs the keys of the delayed calls, and nothing else can free space.
func TestDelayedCallsDoNotBlockDeletions(t *testing.T) {
	const quota, burst = 1 << 20, 40
	for _, method := range []string{rowsRun, rowsAll} {
		t.Run(method, func(t *testing.T) {
			withRows(t, func(t *testing.T, g *rowGroup) {
				var calls sync.WaitGroup
				defer calls.Wait()
				var keys []string
				for i := range burst {
					keys = append(keys, fmt.Sprint(i))
					calls.Go(func() {
						if _, err := g.call(time.Minute, rowsRun, fmt.Sprint(i), "hold fill:50000"); err != nil {
							wantLateQuotaError(t, err, codes.Unknown) // together they need two quotas
						}
					})
				}
				time.Sleep(time.Second)
				g.release()
				time.Sleep(2 * time.Second)
				if s := g.state(); s.Bytes > burst*50000 {
					t.Errorf("no call is delayed: %+v", s)
				}
				g.want(method, strings.Join(keys, ","), "delete", "")
				g.want(rowsRun, "a", "effect add:x", "x")
				g.wantNoMismatch()
			}, eachReplica(replica.WithStateQuota(quota)))
		})
	}
}

// With the smallest memory limit, a principal's share holds about 1,100 calls.
func TestBurstAboveTheShareWaitsInTheClient(t *testing.T) {
	withChores(t, func(g *choreGroup) {
		c := g.caller("ada", false, time.Minute)
		c.call(choreWork, "hot", 0)
		for range 1300 {
			g.calls.Go(func() { c.call(choreWork, "hot", 1) })
		}
		g.wantExecuted(c)
		c.wantSuccess(1400 * time.Millisecond)
		if n := g.Replica(0).Status().Rejections.Share; n == 0 || n > 400 {
			g.t.Errorf("the primary has rejected %d attempts", n)
		}
	}, eachReplica(replica.WithMemoryLimit(16<<20)), understudytest.Load(fakeload.Busy))
}
