package scenario

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/wrapperspb"

	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
)

// These tests stop all replicas at about the same time, as a supervisor does with SIGTERM.

const (
	// stopTimeout is the default of server.Main.
	stopTimeout = 25 * time.Second
	// maxStopTime is what a stop may take if no handler or disk is slow.
	maxStopTime = 6 * time.Second
)

// stopAll stops replica i after delays[i], and waits until all have exited.
func (d *deployment) stopAll(delays []time.Duration) {
	d.t.Helper()
	var stops sync.WaitGroup
	for i, delay := range delays {
		stops.Go(func() {
			time.Sleep(delay)
			ctx, cancel := context.WithTimeout(d.t.Context(), stopTimeout)
			defer cancel()

			began := time.Now()
			_ = d.Replica(i).Stop(ctx) // without journals, the last replica reports the loss of the state
			if took := time.Since(began); took > maxStopTime {
				d.t.Errorf("replica %d took %v to stop", i, took)
			}
		})
	}
	stops.Wait()

	for i := range delays {
		mustSucceed(d.t, d.AwaitExit(i))
	}
}

// addContinuously adds guests from several goroutines, until the returned function is called. That
// function returns the guests whose calls have succeeded.
func (d *deployment) addContinuously(callers int) (stop func() []string) {
	var (
		mu    sync.Mutex
		added []string
		all   sync.WaitGroup
	)
	stopped := make(chan struct{})
	for caller := range callers {
		all.Go(func() {
			for k := 0; ; k++ {
				name := fmt.Sprint("G", caller, ".", k)
				if _, err := d.call("Add", name); err == nil {
					mu.Lock()
					added = append(added, name)
					mu.Unlock()
				}

				select {
				case <-stopped:
					return
				case <-time.After(3 * time.Millisecond):
				}
			}
		})
	}
	return func() []string {
		close(stopped)
		_ = d.conn.Close() // ends the calls in flight
		all.Wait()
		return added
	}
}

// forEachStop runs test with delays that differ by up to a few milliseconds, as signals do, and by
// up to a second, as the stops of pods do.
func forEachStop(t *testing.T, test func(t *testing.T, delays []time.Duration, callers int)) {
	spreads := []time.Duration{1, time.Millisecond, 5 * time.Millisecond, 30 * time.Millisecond, time.Second}
	for seed := range stopSchedules {
		random := rand.New(rand.NewPCG(uint64(seed), 0))
		delays := make([]time.Duration, []int{3, 3, 2, 3, 3, 3, 5}[seed%7])
		for i := range delays {
			delays[i] = time.Duration(random.Int64N(int64(spreads[seed%len(spreads)])))
		}
		callers := []int{4, 0, 1}[seed%3]

		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			t.Logf("delays %v, %d callers", delays, callers)
			synctest.Test(t, func(t *testing.T) { test(t, delays, callers) })
		})
	}
}

const stopSchedules = 35

func TestSimultaneousStopLeavesJournalsForTheNextRelease(t *testing.T) {
	t.Parallel()
	forEachStop(t, func(t *testing.T, delays []time.Duration, callers int) {
		d := newDeployment(t, len(delays), disks.Sync)
		d.Store().SetLatency(time.Millisecond)
		d.add(time.Second, "Ann")
		stopCallers := d.addContinuously(callers)
		time.Sleep(50 * time.Millisecond)
		d.stopAll(delays)
		added := append(stopCallers(), "Ann")

		// This release would store other data if it replayed an entry.
		var all []int
		for i := range delays {
			all = append(all, i)
		}
		d.start(release{"2", "stores"}, all...)
		d.awaitReady(all...)

		d.conn = d.Dial("client")
		list, err := d.call("List", "")
		mustSucceed(t, err)
		guests := strings.Fields(list)
		for _, name := range added {
			if !slices.Contains(guests, name) {
				t.Fatalf("%s is missing from %v", name, guests)
			}
		}
		if distinct := slices.Compact(slices.Sorted(slices.Values(guests))); len(distinct) != len(guests) {
			t.Errorf("a call was executed twice: %s", list)
		}
	})
}

// Each in-sync journal that has a log refuses a release with other method options.
func TestSimultaneousStopCheckpointsEveryInSyncJournal(t *testing.T) {
	t.Parallel()
	forEachStop(t, func(t *testing.T, delays []time.Duration, callers int) {
		d := newDeployment(t, len(delays), disks.Sync)
		d.Store().SetLatency(time.Millisecond)
		d.add(time.Second, "Ann")
		stopCallers := d.addContinuously(callers)
		time.Sleep(50 * time.Millisecond)
		d.stopAll(delays)
		stopCallers()

		d.options = []replica.Option{replica.WithReadOnly("/guests.List/Do")}
		for i := range delays {
			d.start(release1, i)
		}
		for i := range delays {
			d.awaitReady(i)
		}
	})
}

func TestRefusedJournalNamesARemedyThatWorks(t *testing.T) {
	t.Parallel()
	for _, order := range [][]int{{0, 1, 2}, {2, 1, 0}, {1, 0, 2}} {
		synctest.Test(t, func(t *testing.T) {
			changed := []replica.Option{replica.WithReadOnly("/guests.List/Do")}
			d := newDeployment(t, 3, disks.Sync)
			d.add(time.Second, "Ann")
			d.PowerCut(0, 1, 2)
			time.Sleep(5 * time.Second) // the registrations expire

			d.options = changed
			d.start(release1, 0, 1, 2)
			time.Sleep(time.Second)
			for i := range 3 {
				s := d.Replica(i).Status()
				wantCause(t, s.NotReadyReason, "/guests.List/Do", "start the old release, stop one replica at a time")
				if s.Restart == nil || s.Restart.Phase != replica.RestartRefused {
					t.Errorf("replica %d reports the restart %+v", i, s.Restart)
				}
			}
			for i := range 3 {
				wantCause(t, d.AwaitExit(i), "start the old release, stop one replica at a time")
			}

			// The remedy works although the clients keep calling.
			d.options = nil
			d.start(release1, 0, 1, 2)
			d.awaitReady(0, 1, 2)
			stopCallers := d.addContinuously(4)
			for _, i := range order {
				time.Sleep(time.Second)
				d.stop(i)
			}
			stopCallers()

			d.options = changed
			d.start(release1, 0, 1, 2)
			d.awaitReady(0, 1, 2)
		})
	}
}

// A side effect's result, or the reply to a stock client, never arrives once the peers have left.
func TestSimultaneousStopWaitsForNoStuckCall(t *testing.T) {
	t.Parallel()
	stock := []replica.Option{replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)}
	forEachStop(t, func(t *testing.T, delays []time.Duration, callers int) {
		d := newDeployment(t, len(delays), disks.Sync, stock...)
		d.Store().SetLatency(time.Millisecond)
		d.add(time.Second, "Ann")

		ctx, cancel := context.WithCancel(t.Context())
		var calls sync.WaitGroup
		defer calls.Wait()
		defer cancel()
		for i := range delays {
			conn := d.DialStock("stock", []int{i})
			guest := wrapperspb.String([]string{"Bob", "Vip"}[callers%2]) // the second has a side effect
			calls.Go(func() {
				for ctx.Err() == nil {
					_ = conn.Invoke(ctx, "/guests.Add/Do", guest, new(wrapperspb.StringValue)) // the stop fails some
					time.Sleep(10 * time.Millisecond)
				}
			})
		}
		time.Sleep(100 * time.Millisecond)
		d.stopAll(delays)
	})
}

func TestSimultaneousStopNeverHangs(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		durability disks.Durability
		options    []replica.Option
	}{
		"memory":  {durability: disks.InMemory},
		"passive": {disks.Sync, []replica.Option{replica.WithPassive(replica.Warm)}},
	} {
		t.Run(name, func(t *testing.T) {
			forEachStop(t, func(t *testing.T, delays []time.Duration, callers int) {
				d := newDeployment(t, len(delays), c.durability, c.options...)
				d.Store().SetLatency(time.Millisecond)
				d.add(time.Second, "Ann")
				defer d.addContinuously(callers)()
				time.Sleep(50 * time.Millisecond)
				d.stopAll(delays)
			})
		})
	}
}
