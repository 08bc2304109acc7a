package tasks

import (
	"context"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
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
