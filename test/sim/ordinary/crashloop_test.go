package ordinary

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// A supervisor restarts the replicas of a group that a handler crashes.
type supervisor struct {
	g       atomic.Pointer[group]
	hang    func()
	crashed [3]atomic.Bool
}

// crash is a handler that kills its process.
func (s *supervisor) crash(ctx context.Context) (string, error) {
	host := running(ctx).host
	i := int(host[len(host)-1] - '0')
	s.g.Load().Crash(i)
	s.crashed[i].Store(true)
	s.hang()
	return "", nil
}

// skipPoison restarts replicas until one names the execution that crashes it, and skips that.
func (s *supervisor) skipPoison(kind string) {
	g := s.g.Load()
	g.t.Helper()
	var poison replica.PoisonEntry
	for deadline := time.Now().Add(5 * time.Minute); poison.ID == ""; time.Sleep(100 * time.Millisecond) {
		if time.Now().After(deadline) {
			g.t.Fatal("no replica reports the crash loop")
		}
		for i := range s.crashed {
			if s.crashed[i].Swap(false) {
				g.Reap(i)
				g.Start(i)
			}
			if p := g.Replica(i).Status().Poison; p.ID != "" {
				poison = p
			}
		}
	}

	if !strings.HasPrefix(poison.ID, kind+"-") {
		g.t.Errorf("the replica reports %+v, want a %s", poison, kind)
	}
	g.must(g.Store().Client(g.Group()).Skip(g.t.Context(), poison.ID, true))
	time.Sleep(10 * time.Second)
}

func TestOperatorSkipsATimerThatCrashesEveryPrimary(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		s := &supervisor{hang: hangUntilTheEnd(t)}
		g := build{remind: s.crash}.start(t)
		s.g.Store(g)

		g.remindIn("ann", time.Second)
		s.skipPoison("timer")
		g.write("ann", appendTo("ann", "next"))
		g.wantEqualReplicas()
	})
}

// The group calls itself, so no sender survives that could count the crashes and give up.
func TestOperatorSkipsAOneWayCallThatCrashesEveryPrimary(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		s := &supervisor{hang: hangUntilTheEnd(t)}
		g := build{callsLedger: true}.start(t, understudytest.Name("ledger"))
		s.g.Store(g)

		g.write("ann", postToLedger(s.crash, appendTo("ann", "next")))
		s.skipPoison("delivery")
		g.wantRow("ann", "next")
		g.wantEqualReplicas()
	})
}
