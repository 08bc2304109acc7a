package scenario

import (
	"context"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/mover"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

const smallQuota = 64 << 10

var withSmallQuota = eachReplica(replica.WithStateQuota(smallQuota))

// withReserve is like withSmallQuota, and declares methods or timers.
func withReserve(purpose replica.Reserve, names ...string) understudytest.Option {
	return eachReplica(replica.WithStateQuota(smallQuota), replica.WithReserve(purpose, names...))
}

func isQuotaError(err error) bool {
	return status.Code(err) == codes.ResourceExhausted && strings.Contains(err.Error(), "state quota exceeded")
}

func (g *rowGroup) wantQuotaError(method, keys, ops string) {
	g.t.Helper()
	if _, err := g.call(time.Minute, method, keys, ops); !isQuotaError(err) {
		g.t.Errorf("%s(%s, %q) returned %v, want a refusal", method, keys, ops, err)
	}
}

// fillUp runs ops for new keys until the quota refuses it, and returns the number of successes.
func (g *rowGroup) fillUp(method, ops string) (n int) {
	g.t.Helper()
	for ; n < 1000; n++ {
		if _, err := g.call(time.Minute, method, fmt.Sprint("full", n), ops); isQuotaError(err) {
			return n
		} else if err != nil {
			g.t.Fatal(err)
		}
	}
	g.t.Fatal("no call was refused")
	return n
}

func (g *rowGroup) fillQuota() { g.fillUp(rowsRun, "fill:1000") }

// makeRoom deletes some of the rows of fillQuota.
func (g *rowGroup) makeRoom() {
	g.want(rowsRun, "full0,full1,full2,full3,full4,full5,full6,full7,full8,full9", "delete", "")
}

func (g *rowGroup) state() replica.StateStatus { return primaryStatus(g.Cluster).State }

func setStateQuota(t *testing.T, c *understudytest.Cluster, bytes int, replicas ...int) {
	for _, i := range replicas {
		mustSucceed(t, c.Replica(i).SetStateQuota(bytes))
	}
	time.Sleep(time.Second)
}

func TestQuotaRefusesOnlyNewWork(t *testing.T) {
	withRows(t, func(t *testing.T, g *rowGroup) {
		g.want(rowsRun, "a", "add:1", "1")
		g.fillQuota()
		full := g.state()
		if full.Bytes < smallQuota || full.Bytes > smallQuota+2000 || full.Quota != smallQuota || !full.Enforced {
			t.Errorf("refused at %+v", full)
		}
		for _, method := range []string{rowsRun, rowsAll, rowsPrimary} {
			for _, ops := range []string{"add:x", "timerin:1h", "add:x effect", "go:add:x go:effect"} {
				if method != rowsPrimary || !strings.Contains(ops, "go:") { // its goroutines have no order
					g.wantQuotaError(method, "new", ops)
				}
			}
			g.wantQuotaError(method, "a", "add:x")
			g.want(method, "a", "add:x delete add:1", "1")
			_, err := g.call(time.Minute, method, "new", "add:x fail")
			wantStatus(t, err, codes.NotFound)
		}
		g.post("new", "add:x")
		wantFlushError(t, transport.Flush(t.Context(), g.conn), 1, codes.ResourceExhausted)
		g.want(rowsGet, "a,new", "", "1")
		g.wantEffects(0)
		if g.state() != full {
			t.Errorf("refused calls have changed the state from %+v to %+v", full, g.state())
		}
		time.Sleep(2 * time.Second)
		if w := primaryStatus(g.Cluster).LastWarning; !strings.Contains(w.Text, "reached its memory quota") {
			t.Errorf("the last warning is %q", w.Text)
		}
		g.makeRoom()
		g.want(rowsRun, "a", "add:2", "12")
		g.wantNoMismatch()
	}, withSmallQuota)
}

func TestQuotaReserveIsSharedBySideEffectsAndCleanup(t *testing.T) {
	for _, method := range []string{rowsRun, rowsPrimary} {
		t.Run(method, func(t *testing.T) {
			withRows(t, func(t *testing.T, g *rowGroup) {
				g.want(rowsRun, "a", "add:1", "1")
				g.wantEffects(g.fillUp(method, "effect fill:1000")) // no refused call had one
				if s := g.state(); s.Bytes < smallQuota+smallQuota/16 || s.Bytes > smallQuota+smallQuota/8 {
					t.Errorf("side effects stopped at %+v, want 17/16 of the quota", s)
				}
				g.want(rowsAll, "full0", "effect delete", "")
				g.want(method, "full1", "delete effect", "")
				g.want(rowsAll, "a", "delete timerin:1h", "")
				g.wantNoMismatch()
			}, withReserve(replica.ReserveFinishing, rowsAll))
		})
	}
}

func TestQuotaCountsCallsInProgress(t *testing.T) {
	withRows(t, func(t *testing.T, g *rowGroup) {
		const ops = "sleep:1s fill:8000"
		_, err := g.call(time.Minute, rowsPrimary, "first", ops)
		mustSucceed(t, err)
		var calls sync.WaitGroup
		for i := range 100 {
			calls.Go(func() {
				if _, err := g.call(time.Minute, rowsPrimary, fmt.Sprint(i), ops); err != nil && !isQuotaError(err) {
					t.Error(err)
				}
			})
		}
		calls.Wait()
		if g.state().Bytes < smallQuota || g.state().Bytes > smallQuota*5/4 {
			t.Errorf("after concurrent calls: %+v", g.state())
		}
	}, withSmallQuota)
}

// The method's history does not predict the burst.
func TestQuotaBoundsABurstOfLargeWritesAfterSmallOnes(t *testing.T) {
	large := "add:" + strings.Repeat("x", 8000)
	for name, tt := range map[string]struct{ method, ops string }{
		"large requests":               {rowsRun, "hold " + large},
		"large primary-only requests":  {rowsPrimary, "hold " + large},
		"writes before a side effect":  {rowsRun, "fill:8000 hold"},
		"primary-only, before effects": {rowsPrimary, "fill:8000 hold"},
		"primary-only, after a wait":   {rowsPrimary, "block fill:8000"},
	} {
		t.Run(name, func(t *testing.T) {
			withRows(t, func(t *testing.T, g *rowGroup) {
				for range 40 {
					g.want(tt.method, "a", "delete add:1", "1")
				}
				var calls sync.WaitGroup
				for i := range 40 {
					calls.Go(func() {
						_, err := g.call(time.Minute, tt.method, fmt.Sprint(i), tt.ops)
						if err != nil && !isQuotaError(err) {
							t.Error(err)
						}
					})
					time.Sleep(10 * time.Millisecond)
				}
				g.release()
				calls.Wait()
				if g.state().Bytes < smallQuota/2 || g.state().Bytes > smallQuota*3/2 {
					t.Errorf("after the burst: %+v", g.state())
				}
				g.wantNoMismatch()
			}, withSmallQuota)
		})
	}
}

func TestQuotaRefusesAJoinerThatCannotHoldTheState(t *testing.T) {
	limit := smallQuota
	withRows(t, func(t *testing.T, g *rowGroup) {
		g.fillQuota()
		g.Kill(1)
		limit = smallQuota / 2
		g.Start(1)
		time.Sleep(5 * time.Second)
		if s := g.Replica(1).Status(); s.State.Bytes > 0 || !strings.Contains(s.LastWarning.Text, "state quota") {
			t.Errorf("the joiner has %+v, and the last warning %q", s.State, s.LastWarning.Text)
		}
		// The primary holds the state with that quota, and a deletion may need a second replica.
		setStateQuota(t, g.Cluster, limit, 0)
		g.AwaitInSync(2)
	}, understudytest.EachReplica(func(string) []replica.Option {
		return []replica.Option{replica.WithStateQuota(limit)}
	}))
}

func TestQuotaDecisionOfAParkedCallSurvivesAJoinAndAFailover(t *testing.T) {
	for _, method := range []string{rowsRun, rowsPrimary} {
		t.Run(method, func(t *testing.T) {
			withRows(t, func(_ *testing.T, g *rowGroup) {
				early := g.start(method, "a", "add:1 hold add:2", "12")
				g.fillQuota()
				late := g.start(method, "b", "hold add:3", "3")
				g.Kill(1)
				g.Start(1)
				g.AwaitInSync(2)
				g.Kill(0)
				g.Start(0)
				g.AwaitInSync(2)
				g.release()
				early()
				late()
				g.wantQuotaError(method, "new", "add:x")
				g.wantNoMismatch()
			}, withSmallQuota)
		})
	}
}

func TestQuotaIsTheLowestOfTheGroupAndCanBeRaised(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := newRowGroup(t, 3, understudytest.EachReplica(func(host string) []replica.Option {
			if host == "replica2" {
				return []replica.Option{replica.WithStateQuota(smallQuota)}
			}
			return nil
		}))
		g.conn = g.Dial("client")
		g.fillQuota()
		g.Kill(2) // it must still fit when it returns, also under another primary
		time.Sleep(3 * time.Second)
		g.handOver()
		g.wantQuotaError(rowsRun, "a", "add:x")
		g.Start(2)
		g.AwaitInSync(3)
		g.wantQuotaError(rowsRun, "a", "add:x")
		setStateQuota(t, g.Cluster, 2*smallQuota, 2)
		g.want(rowsRun, "a", "add:1", "1")
		g.AwaitExecuted()
		for i := range 3 {
			if s := g.Replica(i).Status(); s.State != g.state() || s.State.Quota != 2*smallQuota || s.Mismatches > 0 {
				t.Errorf("replica %d has %+v and %d mismatches, want %+v", i, s.State, s.Mismatches, g.state())
			}
		}
	})
}

func TestQuotaAbortsAStreamThatGrows(t *testing.T) {
	withRows(t, func(_ *testing.T, g *rowGroup) {
		s := g.open(g.conn, rowsEdit, "a").send("add:1").want("1")
		g.fillQuota()
		s.send("delete add:2").want("2").send("add:3").wantCode(codes.ResourceExhausted)
		g.want(rowsGet, "a", "", "2") // the handler's cleanup would grow the row too
		g.wantNoMismatch()
	}, withSmallQuota)
}

func TestQuotaRefusalIsNotStoredUnderAnIdempotencyKey(t *testing.T) {
	withRows(t, func(t *testing.T, g *rowGroup) {
		g.fillQuota()
		call := func(method string) error {
			ctx := metadata.AppendToOutgoingContext(t.Context(), "idempotency-key", method)
			return g.conn.Invoke(ctx, method, &rowScript{Name: "add:1 effect", Oneofs: []string{"a"}}, new(script))
		}
		wantStatus(t, call(rowsRun), codes.ResourceExhausted)
		wantStatus(t, call(rowsPrimary), codes.ResourceExhausted)
		g.makeRoom()
		for range 2 {
			mustSucceed(t, call(rowsRun))
			mustSucceed(t, call(rowsPrimary))
		}
		g.want(rowsGet, "a", "", "11")
	}, withSmallQuota)
}

func TestQuotaIsNotFilledByIdempotencyRecords(t *testing.T) {
	withRows(t, func(t *testing.T, g *rowGroup) {
		g.want(rowsRun, "a", "fill:2000", strings.Repeat("x", 2000))
		for i := range 60 { // their replies need twice the quota
			if i%5 == 0 {
				time.Sleep(125 * time.Second)
			}
			ctx := metadata.AppendToOutgoingContext(t.Context(), "idempotency-key", fmt.Sprint(i))
			mustSucceed(t, g.conn.Invoke(ctx, rowsRun, &rowScript{Oneofs: []string{"a"}}, new(script)))
		}
		if s := g.state(); s.Bytes < 8000 || s.Bytes > smallQuota/2 {
			t.Errorf("state: %+v", s)
		}
		mustSucceed(t, g.Compare())
	}, withSmallQuota)
}

func TestQuotaLimitsYoungIdempotencyRecords(t *testing.T) {
	withRows(t, func(t *testing.T, g *rowGroup) {
		var err error
		for i := 0; err == nil && i < 1000; i++ {
			ctx := metadata.AppendToOutgoingContext(t.Context(), "idempotency-key", fmt.Sprint(i))
			err = g.conn.Invoke(ctx, rowsRun, &rowScript{Oneofs: []string{"a"}}, new(script))
		}
		wantOutcome(t, err, "idempotency key quota exceeded")
		g.want(rowsRun, "a", "add:1", "1")
	}, withSmallQuota)
}

func growRow(ctx context.Context, key understudy.Path) error {
	return appendTo(ctx, key, strings.Repeat("x", smallQuota/4))
}

func TestQuotaPostponesTimersWithoutUsingAttemptsAndLetsRowsExpire(t *testing.T) {
	t.Parallel()
	withFuncs(t, 2, funcs{"fire": growRow, "set": setIn(time.Second),
		"fill": func(ctx context.Context, key understudy.Path) error {
			rowTable.Put(ctx, key, wrapperspb.String(strings.Repeat("x", 1000)), understudy.TTL(4*time.Minute))
			return nil
		},
	}, func(t *testing.T, g *rowGroup) {
		g.want(funcsRun, "a", "set", "")
		rows := g.fillUp(funcsRun, "fill")
		time.Sleep(230 * time.Second) // more refusals than a timer has attempts
		g.wantTimers(rows+1, 0)
		time.Sleep(30 * time.Second)
		g.wantTimers(0, 0)
		g.want(funcsRun, "a", "", strings.Repeat("x", smallQuota/4))
		g.wantNoMismatch()
	}, withSmallQuota)
}

func TestQuotaBoundsTheOutboxAndDelaysDeliveries(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		callee := newRowGroup(t, 2, withReserve(replica.ReserveClaiming, rowsPost), understudytest.Name("callee"))
		callee.conn = callee.Dial("client")
		callee.fillQuota()
		setStateQuota(t, callee.Cluster, smallQuota/2, 0, 1) // deliveries may use the reserve
		conn := callee.Dial("caller")
		g := newFuncs(t, 2, func() funcs {
			return funcs{"post": func(ctx context.Context, _ understudy.Path) error {
				return conn.Invoke(ctx, rowsPost, &rowScript{Name: "add:x", Oneofs: []string{"a"}}, new(emptypb.Empty))
			}}
		}, eachReplica(replica.WithCallees(conn), replica.WithStateQuota(8<<10)))
		posted := g.fillUp(funcsRun, "post")
		g.wantQuotaError(funcsPrimary, "a", "post")
		time.Sleep(5 * time.Second)
		if s := primaryStatus(g.Cluster); s.Outbox.Calls != posted || s.Outbox.Dead > 0 || s.State.Bytes > 9<<10 {
			t.Errorf("after %d calls: %+v, %+v", posted, s.Outbox, s.State)
		}
		setStateQuota(t, callee.Cluster, smallQuota, 0, 1)
		time.Sleep(15 * time.Second)
		callee.want(rowsGet, "a", "", strings.Repeat("x", posted))
		if g.state().Bytes != 0 {
			t.Errorf("after the deliveries: %+v", g.state())
		}
	})
}

func TestQuotaPausesAMigrationThatGrows(t *testing.T) {
	withWallets(t, func(t *testing.T, g *wallets) {
		r := g.v(2, nil)
		r.Tables[3] = dollars.Migrate(toCents,
			func(ctx context.Context, key understudy.Path, n *wrapperspb.Int64Value) error {
				cents.Put(ctx, key, wrapperspb.Int64(100*n.Value))
				return nil
			})
		r.Options = append(r.Options, replica.WithStateQuota(primaryStatus(g.Cluster).State.Bytes+1))
		mustSucceed(t, g.Deploy(r))
		awaitMigration(t, g.Cluster, 0, func(m replica.MigrationStatus) bool {
			return strings.Contains(m.Blocked, "quota")
		})
		setStateQuota(t, g.Cluster, 1<<20, 0, 1, 2)
		g.checkConverted(walletRows)
	})
}

func TestQuotaRefusesAMoveBeforehand(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		_, err := g.call(time.Minute, rowsRun, "a", "fill:60000")
		mustSucceed(t, err)
		g.wantQuotaError(rowsRun, "a/new", "add:x")
		move := func() error { return g.newMover().Run(t.Context(), mover.To("test.b", []int{int(slot.Of("a"))})) }
		wantOutcome(t, move(), "left of its state quota")
		if s := primaryStatus(a.Cluster).Shard; s.Ceded > 0 {
			t.Errorf("the source has released slots: %+v", s)
		}
		setStateQuota(t, b.Cluster, 2*smallQuota, 0, 1)
		mustSucceed(t, move())
		if a.state().Bytes != 0 { // a full group lets its slots go
			t.Errorf("the source has %+v", a.state())
		}
	}, withSmallQuota)
}

func TestQuotaRefusesARestoreBeforehand(t *testing.T) {
	withRows(t, func(t *testing.T, g *rowGroup) {
		g.fillUp(rowsRun, "effect fill:1000") // above the quota
		file, err := saveSnapshot(t, g.Cluster, false)
		mustSucceed(t, err)
		g.Kill(0)
		g.Kill(1)
		time.Sleep(3 * time.Second)
		g.Start(0)
		g.Start(1)
		setStateQuota(t, g.Cluster, smallQuota/2, 0)
		wantOutcome(t, restoreSnapshot(t, g.Cluster, file), "this replica's state quota")
		setStateQuota(t, g.Cluster, smallQuota, 0)
		mustSucceed(t, restoreSnapshot(t, g.Cluster, file))
	}, withSmallQuota)
}

func TestQuotaOnlyWarnsAServiceWithItsOwnState(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 1, func(r grpc.ServiceRegistrar) {
			r.RegisterService(&interpreterDesc, appender(nil))
		}, understudytest.Stateless(), understudytest.Logger(verbose), eachReplica(replica.WithStateQuota(1)))
		runtime.GC() // measures the live heap
		time.Sleep(2 * time.Second)
		if s := primaryStatus(c); s.State.Enforced || s.State.Bytes == 0 ||
			!strings.Contains(s.LastWarning.Text, "approaching its memory quota") {
			t.Errorf("state %+v, last warning %q", s.State, s.LastWarning.Text)
		}
	})
}

// The request is synced long before the refusal. A recovery that found only the request would
// decide again.
func TestQuotaRefusalSurvivesPowerCutWithAsyncJournals(t *testing.T) {
	for _, level := range []understudy.Level{understudy.Reflected, understudy.Stable} {
		for _, method := range []string{rowsRun, rowsPrimary} {
			t.Run(level.String()+method, func(t *testing.T) {
				limit := smallQuota
				withRows(t, func(t *testing.T, g *rowGroup) {
					ctx := metadata.AppendToOutgoingContext(t.Context(), "idempotency-key", "1")
					request := &rowScript{Name: "sleep:1s fill:200000", Oneofs: []string{"a"}}
					err := g.conn.Invoke(ctx, method, request, new(script))
					wantStatus(t, err, codes.Unavailable)

					g.PowerCut(0, 1)
					limit = 100 * smallQuota
					g.Start(0)
					g.Start(1)
					g.AwaitInSync(2)
					time.Sleep(5 * time.Second)
					g.conn = g.Dial("another")
					if got, err := g.call(time.Minute, rowsRun, "a", ""); got != "" || err != nil {
						t.Errorf("the refused call's row has %d bytes (error %v), want none", len(got), err)
					}
				}, understudytest.Level(level), understudytest.Journals(journal.Async),
					understudytest.EachReplica(func(string) []replica.Option {
						return []replica.Option{replica.WithStateQuota(limit)}
					}))
			})
		}
	}
}
