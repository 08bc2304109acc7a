package ordinary

import (
	"context"
	"crypto/rand"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
)

// payInASideEffect ignores the effect's error, and so tests that the library fails the call.
func payInASideEffect(payments *atomic.Int32) handler {
	return func(ctx context.Context) (string, error) {
		put(ctx, "ann", "paid")
		_, _ = understudy.SideEffect(ctx, "pay", func(ctx context.Context) ([]byte, error) {
			defer func() { _ = recover() }()
			_ = understudy.IdempotencyKey(ctx)
			payments.Add(1)
			return nil, nil
		})
		return "", nil
	}
}

func TestSideEffectGetsNoIdempotencyKey(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{}.start(t)
		var payments atomic.Int32
		_, err := g.call(write, "ann", payInASideEffect(&payments))

		g.wantCode(err, codes.FailedPrecondition)
		if err == nil || !strings.Contains(err.Error(), "understudy.Task") || payments.Load() != 0 {
			t.Errorf("got %v after %d payments", err, payments.Load())
		}
		g.wantRow("ann", "")
	})
}

func TestSideEffectMayRead(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{}.start(t)
		g.write("ann", func(ctx context.Context) (string, error) {
			rate, err := understudy.SideEffect(ctx, "rate", func(context.Context) ([]byte, error) {
				time.Sleep(time.Second)
				return []byte("1.5"), nil
			})
			put(ctx, "ann", string(rate))
			return "", err
		})
		g.wantRow("ann", "1.5")
		g.wantEqualReplicas()
	})
}

func callLedger(method string, h handler) handler {
	req := request("ann", h) // the same at every replica
	return func(ctx context.Context) (string, error) {
		reply := new(text)
		err := running(ctx).ledger.Invoke(ctx, method, req, reply)
		return reply.GetValue(), err
	}
}

func TestCallToAnotherGroupMayOnlyRead(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		front, ledger := build{}.startWithLedger(t)
		ledger.write("ann", appendTo("ann", "balance"))

		balance := front.write("ann", callLedger(read, func(ctx context.Context) (string, error) {
			return get(ctx, "ann"), nil
		}))
		if balance != "balance" {
			t.Errorf("the handler has read %q", balance)
		}

		_, err := front.call(write, "ann", callLedger(write, appendTo("ann", ";debit")))
		front.wantCode(err, codes.FailedPrecondition)
		ledger.wantRow("ann", "balance")

		// Nothing would deduplicate this one either. If it were sent, it would be Unimplemented.
		_, err = front.call(write, "ann", callLedger("/ordinary.Unreplicated/Pay", nil))
		front.wantCode(err, codes.FailedPrecondition)
	})
}

func TestDeterministicHandlerMayPayAndWrite(t *testing.T) {
	forEach(t, map[string]string{"method": write, "service": "ordinary.Service"}, func(t *testing.T, name string) {
		front, ledger := build{options: []replica.Option{replica.WithDeterministic(name)}}.startWithLedger(t)
		var payments atomic.Int32
		front.write("ann", payInASideEffect(&payments))
		front.write("ann", callLedger(write, appendTo("ann", "debit")))

		if n := payments.Load(); n != 1 {
			t.Errorf("got %d payments", n)
		}
		ledger.wantRow("ann", "debit")
		front.wantEqualReplicas()
	})
}

// A provider stands for a payment service. It executes each idempotency key once.
type provider struct{ keys sync.Map }

func (p *provider) task() understudy.Declaration {
	return payout.Handle(func(_ context.Context, key string, request *text) (*text, error) {
		p.keys.Store(key, true)
		return request, nil
	}, nil)
}

func (p *provider) payments() (n int) {
	for range p.keys.Range {
		n++
	}
	return n
}

// payAndPost starts a task under a key that no other run has, and makes a one-way call.
func payAndPost(ctx context.Context) (string, error) {
	payout.Start(ctx, understudy.Key("ann", rand.Text()), new(text))
	return postToLedger(appendTo("ann", "posted;"))(ctx)
}

func TestDiscardedRunNeitherPaysNorPosts(t *testing.T) {
	forEach(t, map[string]func(*group){
		"kill":     func(g *group) { g.Kill(g.Primary()) },
		"reset":    func(g *group) { g.Network().Reset("test client", g.status().Name) },
		"handover": func(g *group) { g.must(g.Replica(g.Primary()).Handover(g.t.Context(), "")) },
	}, func(t *testing.T, interrupt func(*group)) {
		p := new(provider)
		front, ledger := build{declared: []understudy.Declaration{p.task()}}.startWithLedger(t)

		var runs atomic.Int32
		done := front.begin("ann", func(ctx context.Context) (string, error) {
			_, err := payAndPost(ctx)
			if runs.Add(1) == 1 {
				<-ctx.Done()
			}
			return "", err
		})
		time.Sleep(time.Second)
		interrupt(front)
		front.must(<-done)
		time.Sleep(time.Minute)

		if runs.Load() != 2 || p.payments() != 1 {
			t.Errorf("got %d runs and %d payments, want 2 and 1", runs.Load(), p.payments())
		}
		ledger.wantRow("ann", "posted;")
	})
}

func TestFailedHandlerNeitherPaysNorPosts(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		p := new(provider)
		front, ledger := build{declared: []understudy.Declaration{p.task()}}.startWithLedger(t)
		_, err := front.call(write, "ann", func(ctx context.Context) (string, error) {
			_, err := payAndPost(ctx)
			return "", errors.Join(err, errors.New("injected"))
		})
		front.wantCode(err, codes.Unknown)
		time.Sleep(time.Minute)

		if n := p.payments(); n != 0 {
			t.Errorf("got %d payments", n)
		}
		ledger.wantRow("ann", "")
	})
}

// The timer fires before the restore and again after it. The library cannot tell which parts of the
// second run repeat the first, so they wait for an operator.
func TestRestoredTimerNeitherPaysNorPostsAgain(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		p := new(provider)
		front, ledger := build{declared: []understudy.Declaration{p.task()}, remind: payAndPost}.startWithLedger(t)
		front.remindIn("ann", 2*time.Second)
		snapshot := front.snapshot()
		time.Sleep(15 * time.Second)

		front.restore(snapshot)
		time.Sleep(time.Minute)
		if n := p.payments(); n != 1 {
			t.Errorf("got %d payments", n)
		}
		ledger.wantRow("ann", "posted;")
		if s := front.status(); s.Timers.Dead != 1 || s.Outbox.Dead != 1 {
			t.Errorf("got %+v and %+v, want a dead letter in each", s.Timers, s.Outbox)
		}

		front.remindIn("ann", time.Second) // this one repeats nothing
		time.Sleep(time.Minute)
		if n := p.payments(); n != 2 {
			t.Errorf("got %d payments, want 2", n)
		}
		front.wantEqualReplicas()
	})
}

func TestDoneOfATaskIsOrdinary(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		var runs atomic.Int32
		run := func(_ context.Context, _ string, request *text) (*text, error) { return request, nil }
		done := func(ctx context.Context, key understudy.Path, _, _ *text) error {
			runs.Add(1)
			put(ctx, key, rand.Text())
			return nil
		}
		g := build{declared: []understudy.Declaration{payout.Handle(run, done)}}.start(t)
		g.write("ann", func(ctx context.Context) (string, error) {
			payout.Start(ctx, "ann/1", new(text))
			return "", nil
		})
		time.Sleep(time.Second)

		if g.row("ann/1") == "" || runs.Load() != 1 {
			t.Errorf("done has run %d times, and has written %q", runs.Load(), g.row("ann/1"))
		}
		g.wantEqualReplicas()
	})
}
