package scenario

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// These tests measure when a lease ends that no client renews.

// putWithTTL writes a row whose key is its TTL, such as "10s".
func putWithTTL(ctx context.Context, key understudy.Path) error {
	ttl, err := time.ParseDuration(string(key))
	if err != nil {
		return err
	}
	rowTable.Put(ctx, key, wrapperspb.String("held"), understudy.TTL(ttl))
	return nil
}

// abandon sets a lease for each of the terms, and returns the time.
func (g *rowGroup) abandon(terms ...string) time.Time {
	g.t.Helper()
	for _, term := range terms {
		g.want(funcsRun, term, "put", "held")
	}
	return time.Now()
}

// wantEnd checks that a lease ends at the given time, or up to a failure timeout later.
func (g *rowGroup) wantEnd(term string, at time.Time) {
	g.t.Helper()
	time.Sleep(time.Until(at) - 100*time.Millisecond)
	g.want(funcsRun, term, "", "held")

	time.Sleep(600 * time.Millisecond)
	g.want(funcsRun, term, "", "")
}

// cutPowerFor stops the replicas for d, and returns the time at which the group can write again.
func (g *rowGroup) cutPowerFor(d time.Duration, replicas ...int) time.Time {
	g.t.Helper()
	g.PowerCut(replicas...)
	time.Sleep(d)
	for _, i := range replicas {
		g.Start(i)
	}
	return g.awaitPlainTimer()
}

// awaitPlainTimer returns when the overdue timer of the key "plain" has fired. Unlike a call, that
// does not depend on when the client reconnects.
func (g *rowGroup) awaitPlainTimer() time.Time {
	g.t.Helper()
	g.AwaitInSync(3)
	for range 100 {
		text, _ := g.call(time.Minute, funcsRun, "plain", "") // a failed call is repeated
		if at, err := time.Parse(time.RFC3339Nano, text); err == nil {
			return at
		}
		time.Sleep(50 * time.Millisecond)
	}
	g.t.Fatal("the timer has not fired")
	return time.Time{}
}

func storeNow(ctx context.Context, key understudy.Path) error {
	return appendTo(ctx, key, understudy.Now(ctx).Format(time.RFC3339Nano))
}

var graceFuncs = funcs{"put": putWithTTL, "set": setIn(2 * time.Second), "fire": storeNow}

func TestGracePeriodIsAsLongAsTheOutage(t *testing.T) {
	t.Parallel()
	for name, replicas := range map[string][]int{
		"below the floor": {1, 2}, "replica1 remains": {0, 2}, "replica2 remains": {0, 1},
	} {
		t.Run(name, func(t *testing.T) {
			withFuncs(t, 3, graceFuncs, func(t *testing.T, g *rowGroup) {
				g.want(funcsRun, "plain", "set", "")
				began := g.abandon("2s", "14s", "25s")
				time.Sleep(300 * time.Millisecond)
				failed := time.Now()
				resumed := g.cutPowerFor(8*time.Second, replicas...)

				g.wantEnd("1s", g.abandon("1s").Add(time.Second)) // set after the outage
				g.handOver()                                      // the successor continues the period

				g.wantEnd("14s", resumed.Add(resumed.Sub(failed)))
				g.want(funcsRun, "2s", "", "")
				g.wantEnd("25s", began.Add(25*time.Second))
				g.wantNoMismatch()
			}, withDisks)
		})
	}
}

func TestIdleTimeIsNoOutage(t *testing.T) {
	t.Parallel()
	for name, replace := range map[string]func(*rowGroup){
		"handover": (*rowGroup).handOver,
		"failover": func(g *rowGroup) { g.Kill(g.Primary()) },
	} {
		t.Run(name, func(t *testing.T) {
			withFuncs(t, 3, graceFuncs, func(_ *testing.T, g *rowGroup) {
				began := g.abandon("10.5s", "14s")
				time.Sleep(10 * time.Second)
				replace(g)
				g.want(funcsRun, "other", "", "")

				g.wantEnd("10.5s", time.Now().Add(1400*time.Millisecond))
				g.wantEnd("14s", began.Add(14*time.Second))
			})
		})
	}
}

func TestLeaseGetsItsTermAfterARestartOfAllReplicas(t *testing.T) {
	t.Parallel()
	withFuncs(t, 3, graceFuncs, func(_ *testing.T, g *rowGroup) {
		g.want(funcsRun, "plain", "set", "")
		g.abandon("10s")
		resumed := g.cutPowerFor(3*time.Second, 0, 1, 2)
		g.handOver()
		g.wantEnd("10s", resumed.Add(10*time.Second))
	}, withDisks)
}

func TestLeaseGetsItsTermAfterAMove(t *testing.T) {
	t.Parallel()
	withFuncs(t, 1, graceFuncs, func(t *testing.T, g *rowGroup) {
		g.InitShards()
		target := &rowGroup{Cluster: g.AddShard("s2", 2), t: t}
		g.abandon("10s")
		time.Sleep(5 * time.Second)
		target.TakeKeys("10s")
		moved := time.Now()
		target.handOver()
		g.wantEnd("10s", moved.Add(10*time.Second))
	})
}

func TestStepOfTheTimeShortensNoLease(t *testing.T) {
	t.Parallel()
	handOverTo := func(g *rowGroup, host string) {
		mustSucceed(g.t, g.Replica(g.Primary()).Handover(g.t.Context(), host))
	}
	for name, step := range map[string]func(*rowGroup, *wallClocks){
		"the successor is ahead": func(g *rowGroup, w *wallClocks) {
			w.set(4*time.Second, "replica1")
			handOverTo(g, "replica1")
		},
		"two successors are ahead": func(g *rowGroup, w *wallClocks) {
			w.set(2*time.Second, "replica1")
			w.set(4*time.Second, "replica2")
			handOverTo(g, "replica1")
			handOverTo(g, "replica2")
		},
		"the primary's clock jumps": func(_ *rowGroup, w *wallClocks) { w.set(4*time.Second, "replica0") },
	} {
		t.Run(name, func(t *testing.T) {
			w := new(wallClocks)
			withFuncs(t, 3, graceFuncs, func(_ *testing.T, g *rowGroup) {
				began := g.abandon("3s", "40s")
				step(g, w)
				stepped := g.abandon("6s")

				g.wantEnd("3s", began.Add(3*time.Second))
				g.wantEnd("6s", stepped.Add(6*time.Second))
				g.wantEnd("40s", began.Add(40*time.Second))
				g.wantNoMismatch()
			}, understudytest.WallClocks(w.of))
		})
	}
}

// Every second handover steps the time forward. Those steps must not outrun the lease.
func TestAlternatingClocksDoNotKeepALease(t *testing.T) {
	t.Parallel()
	w := new(wallClocks)
	w.set(4*time.Second, "replica1")
	withFuncs(t, 2, graceFuncs, func(_ *testing.T, g *rowGroup) {
		began := g.abandon("10s")
		for time.Since(began) < 25*time.Second {
			g.handOver()
			time.Sleep(700 * time.Millisecond)
		}
		g.want(funcsRun, "10s", "", "")
	}, understudytest.WallClocks(w.of))
}

func TestReplicasWarnIfTheirClocksDiffer(t *testing.T) {
	t.Parallel()
	for offset, want := range map[time.Duration]int64{-time.Second: 1, 100 * time.Millisecond: 0, time.Second: 1} {
		t.Run(offset.String(), func(t *testing.T) {
			w := &wallClocks{Handler: verbose.Handler()}
			withFuncs(t, 2, graceFuncs, func(t *testing.T, _ *rowGroup) {
				w.set(offset, "replica1")
				time.Sleep(3 * time.Second)
				if got := w.warnings.Load(); got != want {
					t.Errorf("%d warnings, want %d", got, want)
				}
			}, understudytest.WallClocks(w.of), understudytest.Logger(slog.New(w)))
		})
	}
}

// A slow call delays the renewal, but does not hold the key of the lease.
func TestLeaseWaitsForABlockedRenewal(t *testing.T) {
	t.Parallel()
	f := funcs{
		"acquire": acquireLease,
		"renew": func(ctx context.Context, _ understudy.Path) error {
			return leaseFuncs["renew"](ctx, "ada/session")
		},
		"hold": func(ctx context.Context, _ understudy.Path) error { return sleepInEffect(ctx, 4*leaseTerm) },
	}
	for name, c := range map[string]struct {
		method, keys, held string
		opts               []replica.Option
	}{
		"wider key":   {funcsRun, "ada", "ada/photo", nil},
		"second key":  {funcsRun, "ada/session,bob", "bob", nil},
		"no keys":     {funcsAll, "ada", "bob", nil},
		"call permit": {funcsRun, "ada", "bob", []replica.Option{replica.WithConcurrencyLimit(funcsRun, 1)}},
	} {
		for _, timeout := range []time.Duration{100 * time.Millisecond, time.Minute} {
			t.Run(fmt.Sprint(name, "/", timeout), func(t *testing.T) {
				withFuncs(t, 1, f, func(t *testing.T, g *rowGroup) {
					g.want(funcsRun, "ada/session", "acquire", "held")
					defer g.start(funcsRun, c.held, "hold", "")()
					time.Sleep(leaseTerm / 2)

					_, err := g.call(timeout, c.method, c.keys, "renew")
					for status.Code(err) == codes.DeadlineExceeded {
						time.Sleep(time.Second)
						_, err = g.call(timeout, c.method, c.keys, "renew")
					}
					mustSucceed(t, err)
					g.wantEnd("ada/session", time.Now().Add(leaseTerm))
				}, eachReplica(c.opts...))
			})
		}
	}
}

// The lease stops waiting for its renewal after 30 s, but the outage has not ended by then.
func TestLeaseGetsGracePeriodsWhileItsRenewalStaysBlocked(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		blocked time.Duration
		want    string
	}{{40 * time.Second, "held"}, {190 * time.Second, ""}} {
		f := funcs{
			"acquire": acquireLease,
			"hold":    func(ctx context.Context, _ understudy.Path) error { return sleepInEffect(ctx, c.blocked) },
		}
		withFuncs(t, 1, f, func(t *testing.T, g *rowGroup) {
			g.want(funcsRun, "ada/session", "acquire", "held")
			_, err := g.call(time.Second, funcsRun, "ada/photo", "hold")
			wantStatus(t, err, codes.DeadlineExceeded)

			for status.Code(err) == codes.DeadlineExceeded {
				time.Sleep(time.Second)
				_, err = g.call(100*time.Millisecond, funcsRun, "ada", "")
			}
			mustSucceed(t, err)
			g.want(funcsRun, "ada/session", "", c.want)
		})
	}
}

func TestEarlierStepDoesNotDelayTheRetryOfADeadLease(t *testing.T) {
	t.Parallel()
	die := func(ctx context.Context, _ understudy.Path) error { // two side effects with one name allow no retry
		return errors.Join(sleepInEffect(ctx, 0), sleepInEffect(ctx, time.Millisecond), errInjected)
	}
	w := new(wallClocks)
	withFuncs(t, 1, leaseFuncs, func(t *testing.T, g *rowGroup) {
		g.want(funcsRun, "timer", "acquire", "held")
		time.Sleep(leaseTerm + time.Second)
		g.wantTimers(0, 1)

		w.set(4*time.Second, "replica0")
		time.Sleep(time.Second)
		deadLetters(t, g.Cluster, retryAction, "")
		time.Sleep(time.Second)
		g.wantTimers(0, 1) // it has fired, and failed again
	}, understudytest.WallClocks(w.of), understudytest.Tables(rowTable, leaseTimer.Handle(die)))
}
