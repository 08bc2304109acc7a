package scenario

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	journals "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestOneWayCallsOfShortLivedClientAreDelivered(t *testing.T) {
	for _, callers := range []int{1, 50} {
		synctest.Test(t, func(t *testing.T) {
			r := newOneWayRig(t)
			var wg sync.WaitGroup
			for i := range callers {
				wg.Go(func() {
					if err := addOneWay(t.Context(), r.conn, fmt.Sprint(i)); err != nil {
						t.Error(err)
					}
				})
			}
			wg.Wait()
			_ = r.conn.Close()
			wantExecutedOnce(t, r.State(0).(*ledger), callers)
		})
	}
}

func TestOneWayCallsBeforeCloseAreDeliveredAfterFailover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newOneWayRig(t)
		r.send(1)
		r.check()
		r.Crash(0)
		r.send(1)
		r.Reap(0)
		r.check()
		r.send(20)
		_ = r.conn.Close()
		wantExecutedOnce(t, r.State(r.Primary()).(*ledger), 22)
	})
}

func TestOneWayCallsWaitForFirstSessionOnlyOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newOneWayRig(t)
		r.Store().SetDown(true)
		defer r.Store().SetDown(false)
		start := time.Now()
		for range 5 {
			if err := addOneWay(t.Context(), r.conn, "x"); err != nil {
				t.Fatal(err)
			}
		}
		if took := time.Since(start); took > time.Second {
			t.Errorf("five one-way calls took %v, want at most 1s in total", took)
		}
	})
}

func TestStopCheckpointsAfterSlowTurnWithinDeadline(t *testing.T) {
	for _, n := range []int{1, 2} {
		synctest.Test(t, func(t *testing.T) {
			runs := make(chan struct{}, 10)
			c := newReflected(t, n, registerHooked(func(h *hooked) {
				h.handle = func(context.Context, string) (int64, error) {
					runs <- struct{}{}
					time.Sleep(3 * time.Second)
					return 0, nil
				}
			}), understudytest.Journals(journals.Sync), understudytest.Logger(verbose))
			if err := addOneWay(t.Context(), c.Dial("client"), "slow"); err != nil {
				t.Fatal(err)
			}
			for range n {
				<-runs
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			if err := c.Replica(n - 1).Stop(ctx); err != nil {
				t.Fatal(err)
			}
			c.Kill(n - 1)
			c.Start(n - 1)
			time.Sleep(8 * time.Second)
			if len(runs) > 0 {
				t.Errorf("group of %d: the restart replayed the call, want Stop to have checkpointed it", n)
			}
		})
	}
}

func TestImmediateStopEndsGracefulStop(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDeployment(t, 1, journals.Sync)
		d.startSlowEffect()
		time.Sleep(400 * time.Millisecond) // the effect would end before the handover times out
		d.Crash(0)                         // closes the listener, which begins a graceful stop
		synctest.Wait()
		d.Reap(0)
		if d.effects.Load() != 0 {
			t.Error("the replica ran until its side effect had completed")
		}
	})
}
