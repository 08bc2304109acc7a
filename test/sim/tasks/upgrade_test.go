package tasks

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// The primary dies after it has logged a failed attempt, and before it has sent the checksum.
func TestFailedAttemptQuarantinesNoBackupOfTheNextRelease(t *testing.T) {
	t.Parallel()
	const attemptTime = 50 * time.Millisecond
	fail := func(context.Context, string, *text) (*text, error) {
		time.Sleep(attemptTime)
		return nil, errors.New("the receiver is down")
	}

	for name, options := range map[string][]replica.Option{
		"active": nil, "warm": {replica.WithPassive(replica.Warm)}, "cold": {replica.WithPassive(replica.Cold)},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T) {
				declared := declare(payout.Handle(fail, nil))
				g := start(t, declared, understudytest.ReplicaOptions(options...))
				next := g.release(declared...)
				next.Version = "2"
				primary := g.Primary()
				g.must(g.Deploy(next, (primary+1)%3, (primary+2)%3))

				g.must(g.startTask(payout, "ann/1"))
				time.Sleep(attemptTime + 5*time.Millisecond)
				g.Kill(primary)
				g.wantPending(payout, "ann/1", true)
			})
		})
	}
}
