package tasks

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

func withLimit(name string, n int) understudytest.Option {
	return understudytest.ReplicaOptions(replica.WithConcurrencyLimit(name, n))
}

// startBatch starts n tasks below root in one call. The request of each is its key.
func (g *group) startBatch(of *task, root string, n int) {
	g.t.Helper()
	g.do(root, func(ctx context.Context) {
		for i := range n {
			key := understudy.Key(root, i)
			of.Start(ctx, key, wrapperspb.String(string(key)))
		}
	})
}

// pause is like time.Sleep, but fails when ctx ends.
func pause(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// hangsFor returns a function run that times out after 10 s for the requests with a prefix, and
// otherwise calls run.
func hangsFor(prefix string, run runFunc) runFunc {
	return func(ctx context.Context, key string, request *text) (*text, error) {
		if strings.HasPrefix(request.Value, prefix) {
			return nil, errors.Join(errors.New("timeout"), pause(ctx, 10*time.Second))
		}
		return run(ctx, key, request)
	}
}

func TestEachTaskHasItsOwnLimitOfRuns(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		const share = 75 // of one root, at the default limit
		slow := newProvider(t, 5*time.Second)
		quick := newProvider(t, 0)
		g := start(t, declare(payout.Handle(slow.run("payout"), nil), mail.Handle(quick.run("mail"), record)))
		g.startBatch(payout, "ann", share+5)
		g.must(g.startTask(mail, "ann/mail"))
		time.Sleep(2 * time.Second)

		slow.wantAttempts(share)
		g.wantRow("ann/mail", "mail ann/mail;")
		if lag := g.timers().Lag; lag != 0 {
			t.Errorf("the tasks that wait for a place count as timers that are %v late", lag)
		}

		// The results wait for the key one at a time, so a call does not queue behind them all.
		time.Sleep(3*time.Second + 20*time.Millisecond)
		g.wantPrompt("a call beside the results", func() { g.do("ann", func(context.Context) {}) })

		time.Sleep(15 * time.Second)
		slow.wantAttempts(share + 5)
		g.wantPending(payout, understudy.Key("ann", share+4), false)
	})
}

// The last task waits for longer than the timeout of an attempt.
func TestWaitingTaskUsesNoAttempt(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		p := newProvider(t, 20*time.Second)
		g := start(t, declare(payout.Handle(p.run("payout"), record)), withLimit("payout", 1))
		g.startBatch(payout, "ann", 5)

		for attempts := 1; attempts <= 5; attempts++ {
			time.Sleep(10 * time.Second)
			p.wantAttempts(attempts)
			if retrying := g.timers().Retrying; retrying != 0 {
				t.Errorf("%d tasks have failed", retrying)
			}
			time.Sleep(11 * time.Second)
		}
		g.wantPending(payout, understudy.Key("ann", 4), false)
	})
}

// Both the first attempts and the retries of the hung root hold places.
func TestHungRootDelaysNoOtherRoot(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		p := newProvider(t, 0)
		g := start(t, declare(mail.Handle(hangsFor("hung", p.run("mail")), record)))
		g.startBatch(mail, "hung", 500)

		for i := range 8 {
			time.Sleep(3 * time.Second)
			key := understudy.Key("ann", i)
			g.must(g.startTask(mail, key))
			time.Sleep(50 * time.Millisecond)
			g.wantRow(key, fmt.Sprintf("mail %s;", key))
		}
	})
}

func TestRunThatIgnoresItsContextKeepsItsPlace(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		var calls atomic.Int64
		answered, answer := context.WithCancel(t.Context())
		run := func(_ context.Context, _ string, request *text) (*text, error) {
			calls.Add(1)
			<-answered.Done()
			return request, nil
		}
		g := start(t, declare(payout.Handle(run, record)), withLimit("payout", 1))
		g.must(g.startTask(payout, "ann/1"))

		time.Sleep(70 * time.Second)
		if retrying := g.timers().Retrying; retrying != 1 || calls.Load() != 1 {
			t.Errorf("%d tasks have failed after %d calls, want 1 and 1", retrying, calls.Load())
		}

		answer()
		time.Sleep(100 * time.Millisecond)
		g.wantRow("ann/1", "ann/1;")
	})
}
