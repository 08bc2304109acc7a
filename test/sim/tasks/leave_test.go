package tasks

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

func (g *group) handOver() { g.must(g.Replica(g.Primary()).Handover(g.t.Context(), "")) }

func (g *group) stopPrimary() { g.Stop(g.Primary()) }

// wantDuration fails the test unless f takes want, or up to 500 ms more.
func (g *group) wantDuration(what string, want time.Duration, f func()) {
	g.t.Helper()
	began := time.Now()
	f()
	if took := time.Since(began); took < want || took > want+500*time.Millisecond {
		g.t.Errorf("%s took %v, want %v", what, took, want)
	}
}

func TestPlannedChangeRepeatsNoAttempt(t *testing.T) {
	t.Parallel()
	for name, leave := range map[string]func(*group){"handover": (*group).handOver, "stop": (*group).stopPrimary} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T) {
				const mails = 20
				p := newProvider(t, 500*time.Millisecond)
				g := start(t, declare(mail.Handle(p.run("mail"), record)))

				var load sync.WaitGroup
				load.Go(func() {
					for i := range mails {
						g.wantPrompt("a call", func() { g.must(g.startTask(mail, understudy.Key("ann", i))) })
						time.Sleep(100 * time.Millisecond)
					}
				})
				time.Sleep(time.Second)
				g.wantDuration(name, 300*time.Millisecond, func() { leave(g) })

				// The successor counts no failure for the tasks that have waited meanwhile.
				time.Sleep(200 * time.Millisecond)
				if retrying := g.timers().Retrying; retrying != 0 {
					t.Errorf("%d tasks have failed", retrying)
				}

				load.Wait()
				time.Sleep(time.Second)
				p.wantAttempts(mails)
				g.wantPending(mail, understudy.Key("ann", mails-1), false)
			})
		})
	}
}

// startBesideHungTask starts a group in which one task of mail hangs.
func startBesideHungTask(t *testing.T, opts ...understudytest.Option) *group {
	g := start(t, declare(mail.Handle(hangsFor("hung", newProvider(t, 0).run("mail")), record)), opts...)
	g.must(g.startTask(mail, "hung/1"))
	time.Sleep(100 * time.Millisecond)
	return g
}

func TestHandoverBesideAHungTask(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		to                    string
		deadline, cancelAfter time.Duration
		takes                 time.Duration
		succeeds              bool
	}{
		"waits for 5 s":             {"", time.Hour, time.Hour, 5 * time.Second, true},
		"leaves half of a deadline": {"", 2 * time.Second, time.Hour, time.Second, true},
		"is canceled":               {"", time.Hour, time.Second, time.Second, false},
		"refuses a name at once":    {"unknown", time.Hour, time.Hour, 0, false},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T) {
				g := startBesideHungTask(t)
				ctx, cancel := context.WithTimeout(t.Context(), c.deadline)
				defer cancel()
				time.AfterFunc(c.cancelAfter, cancel)

				before := g.Primary()
				var err error
				g.wantDuration("the handover", c.takes, func() { err = g.Replica(before).Handover(ctx, c.to) })
				if (err == nil) != c.succeeds || (g.Primary() != before) != c.succeeds {
					t.Errorf("the primary was %d and is %d: %v", before, g.Primary(), err)
				}

				g.must(g.startTask(mail, "ann/1"))
				time.Sleep(100 * time.Millisecond)
				g.wantRow("ann/1", "mail ann/1;")
			})
		})
	}
}

func TestStopBesideAHungTask(t *testing.T) {
	t.Parallel()
	stopWithin := func(deadline time.Duration) func(*group) {
		return func(g *group) {
			ctx, cancel := context.WithTimeout(g.t.Context(), deadline)
			defer cancel()
			g.must(g.Replica(g.Primary()).Stop(ctx))
		}
	}

	for name, c := range map[string]struct {
		stop  func(*group)
		takes time.Duration
	}{
		"waits for 5 s":             {stopWithin(time.Minute), 5 * time.Second},
		"leaves half of a deadline": {stopWithin(6 * time.Second), 2 * time.Second},
		"is cut short": {func(g *group) {
			primary := g.Replica(g.Primary())
			ended, cancel := context.WithCancel(g.t.Context())
			cancel()
			time.AfterFunc(time.Second, func() { _ = primary.Stop(ended) }) // it reports the cancellation
			g.must(primary.Stop(g.t.Context()))
		}, time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T) {
				g := startBesideHungTask(t, understudytest.ReplicaOptions(replica.WithDrainDelay(0)))
				g.wantDuration("the stop", c.takes, func() { c.stop(g) })
			})
		})
	}
}

// A supervisor restarts each replica after a second. At the limit of 1, the fatal task is not the
// first of the backlog that its successor finds.
func TestRunThatKillsItsProcessBacksOff(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ limit, backlog int }{{100, 0}, {100, 500}, {1, 50}} {
		t.Run(fmt.Sprintf("%+v", c), func(t *testing.T) {
			inBubble(t, func(t *testing.T) { checkFatalRun(t, c.limit, c.backlog) })
		})
	}
}

func checkFatalRun(t *testing.T, limit, backlog int) {
	crashes := make(chan struct{}, 100)
	run := func(ctx context.Context, _ string, request *text) (*text, error) {
		if request.Value != "fatal/1" {
			return request, pause(ctx, 2*time.Second)
		}
		crashes <- struct{}{}
		<-ctx.Done()
		return nil, ctx.Err()
	}
	g := start(t, declare(payout.Handle(run, record)), withLimit("payout", limit))
	g.startBatch(payout, "bob", backlog)

	var load sync.WaitGroup
	load.Go(func() { g.must(g.startTask(payout, "fatal/1")) })
	load.Go(func() {
		for range 60 {
			began := time.Now()
			err := g.try(keyed, "cy", func(context.Context) {})
			if took := time.Since(began); err != nil || took > time.Second {
				t.Errorf("a call with another key took %v: %v", took, err)
			}
			time.Sleep(500 * time.Millisecond)
		}
	})

	// The delays are at least 1, 2, 4, 8 and 16 s.
	deaths := 0
	for end := time.After(30 * time.Second); end != nil; {
		select {
		case <-crashes:
			primary := g.Primary()
			g.Kill(primary)
			deaths++
			time.Sleep(time.Second)
			g.Start(primary)
		case <-end:
			end = nil
		}
	}

	load.Wait()
	if deaths < 1 || deaths > 5 {
		t.Errorf("the task has killed %d primaries", deaths)
	}
}
