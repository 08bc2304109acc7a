package executor

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/understudy-rpc/understudy/internal/turn"
)

// quotaOnlyLog is the log for a speculative side effect whose result is never ordered.
type quotaOnlyLog struct{ EffectLog }

func (quotaOnlyLog) EffectQuota() int { return 1 }

func blockInUserCode(ctx context.Context) error {
	<-ctx.Done()
	return nil
}

// HandlerStacks matches function names, so the compiler does not notice if one is renamed.
func TestHandlerStacksIncludeAllUserCode(t *testing.T) {
	for name, start := range map[string]func(context.Context, *Machine){
		"unary handler": func(_ context.Context, m *Machine) {
			entries := []Entry{request(t, 1, "a")}
			m.Replay(context.Background(), &entries, func([]Entry) {})
		},
		"streaming handler": func(ctx context.Context, m *Machine) {
			var err error
			m.app.protect(nil, &err, func() { err = blockInUserCode(ctx) })
		},
		"condition": func(ctx context.Context, _ *Machine) {
			c := &coroutine{cond: func() bool { return blockInUserCode(ctx) == nil }}
			c.poll()
		},
		"side effect": func(ctx context.Context, m *Machine) {
			m.log = quotaOnlyLog{}
			p := &pendingEffect{Effect: &turn.Effect{Speculative: true}}
			p.Do = func(context.Context, turn.EffectInfo) turn.EffectResult {
				return turn.EffectResult{Err: blockInUserCode(ctx)}
			}
			attempt{t: m.newTurn(scopeKeys), p: p}.run(ctx)
		},
		"isolated callback": func(ctx context.Context, m *Machine) {
			_ = m.app.RunIsolated(ctx, "ApplyWrite", func() error { return blockInUserCode(ctx) }) // ends with ctx
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ctx, cancel := context.WithCancel(t.Context())
				m := newKeyedMachine(t, func(context.Context, string) error { return blockInUserCode(ctx) })
				go start(ctx, m)
				synctest.Wait()

				if stacks := HandlerStacks(); !strings.Contains(stacks, "blockInUserCode") {
					t.Errorf("HandlerStacks lacks the blocked function:\n%s", stacks)
				}
				cancel()
				synctest.Wait()
			})
		})
	}
}
