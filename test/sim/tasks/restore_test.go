package tasks

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// The handler runs before the restore and again after it, when Rand returns other numbers.
func TestRestoreHoldsBackATaskWithARandomKey(t *testing.T) {
	t.Parallel()
	first := newTask("first")
	reminder := understudy.NewTimer("reminder")
	pay := func(ctx context.Context, key understudy.Path) error {
		payout.Start(ctx, understudy.Key(key, "named"), wrapperspb.String("named"))
		payout.Start(ctx, understudy.Key(key, understudy.Rand(ctx).Uint64()), wrapperspb.String("random"))
		return nil
	}
	done := func(ctx context.Context, key understudy.Path, _, _ *text) error { return pay(ctx, key) }

	for name, begin := range map[string]func(context.Context){
		"done":  func(ctx context.Context) { first.Start(ctx, "ann/1", new(text)) },
		"timer": func(ctx context.Context) { reminder.Set(ctx, "ann/1", understudy.Now(ctx).Add(2*time.Second)) },
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T) {
				p := newProvider(t, 0)
				slow := newProvider(t, 2*time.Second)
				g := start(t, declare(payout.Handle(p.run("payout"), nil), first.Handle(slow.run("first"), done),
					reminder.Handle(pay)))
				g.do("ann", begin)
				snapshot, err := g.SaveSnapshot()
				g.must(err)
				time.Sleep(15 * time.Second)

				g.restore(snapshot)
				time.Sleep(15 * time.Second)
				p.wantExecuted("payout named", "payout random")
				if got := g.timers(); got.Dead != 1 {
					t.Errorf("the timers are %+v, want one dead letter", got)
				}

				if l := g.wantOperated(1, retryDead, "", "ann")[0]; !strings.HasPrefix(l.GetError(), "not attempted") {
					t.Errorf("the dead letter is %v", l)
				}
				time.Sleep(time.Second)
				p.wantExecuted("payout named", "payout random", "payout random")
				wantEqualReplicas(t, g.Cluster)
			})
		})
	}
}

// The snapshot has a dead letter, which the operator retries before the restore and again after it.
func TestRetryOfARestoredDeadLetterHoldsBackATaskWithARandomKey(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		var isRepaired atomic.Bool
		reminder := understudy.NewTimer("reminder")
		pay := func(ctx context.Context, key understudy.Path) error {
			if !isRepaired.Load() {
				return errors.New("broken")
			}
			payout.Start(ctx, understudy.Key(key, "named"), wrapperspb.String("named"))
			payout.Start(ctx, understudy.Key(key, understudy.Rand(ctx).Uint64()), wrapperspb.String("random"))
			return nil
		}

		p := newProvider(t, 0)
		s := new(service)
		declared := declare(payout.Handle(p.run("payout"), nil), reminder.Handle(pay))
		u := s.release(declared...).StartUnit(t)
		g := &group{Cluster: u.Cluster, service: s, t: t, conn: u.Dial("client")}
		g.do("ann", func(ctx context.Context) { reminder.Set(ctx, "ann/1", understudy.Now(ctx)) })
		_ = u.Advance(17 * time.Hour) // all attempts fail
		snapshot, err := g.SaveSnapshot()
		g.must(err)

		isRepaired.Store(true)
		g.wantOperated(1, retryDead, "", "ann")
		time.Sleep(time.Second)
		p.wantExecuted("payout named", "payout random")

		g = start(t, declared)
		g.restore(snapshot)
		g.wantOperated(1, retryDead, "", "ann")
		time.Sleep(15 * time.Second)
		p.wantExecuted("payout named", "payout random")
		if l := g.wantOperated(1, retryDead, "", "ann")[0]; !strings.HasPrefix(l.GetError(), "not attempted") {
			t.Errorf("the dead letter is %v", l)
		}
		time.Sleep(time.Second)
		p.wantExecuted("payout named", "payout random", "payout random")
		wantEqualReplicas(t, g.Cluster)
	})
}

// An Env has a sequence of its own, which differs after a restore too.
func TestRestoreHoldsBackATaskWithAKeyFromAnEnv(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		var env atomic.Pointer[replica.Env] // of the only replica's current process
		reminder := understudy.NewTimer("reminder")
		pay := func(ctx context.Context, key understudy.Path) error {
			payout.Start(ctx, understudy.Key(key, "named"), wrapperspb.String("named"))
			id := make([]byte, 8)
			_, err := env.Load().Read(id)
			payout.Start(ctx, understudy.Key(key, fmt.Sprintf("%x", id)), wrapperspb.String("random"))
			return err
		}

		p := newProvider(t, 0)
		g := &group{service: new(service), t: t}
		release := g.release(payout.Handle(p.run("payout"), nil), reminder.Handle(pay))
		release.Options = nil // an Env excludes keys
		release.Register = func(r grpc.ServiceRegistrar) {
			r.RegisterService(&serviceDesc, g.service)
			env.Store(replica.NewEnv(r))
		}
		g.Cluster = release.Start(t, 1, understudytest.Journals(journal.Sync))
		g.conn = g.Dial("client")

		g.do("ann", func(ctx context.Context) { reminder.Set(ctx, "ann/1", understudy.Now(ctx).Add(2*time.Second)) })
		snapshot, err := g.SaveSnapshot()
		g.must(err)
		time.Sleep(15 * time.Second)

		g.PowerCut(0)
		g.LoseDisk(0)
		g.must(g.RestoreSnapshot(0, snapshot)())
		time.Sleep(15 * time.Second)
		p.wantExecuted("payout named", "payout random")
		if got := g.timers(); got.Dead != 1 {
			t.Errorf("the timers are %+v, want one dead letter", got)
		}
	})
}
