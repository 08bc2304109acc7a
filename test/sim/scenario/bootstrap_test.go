package scenario

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// laggingWatch is an election store whose Watch delivers each update after a delay.
type laggingWatch struct {
	election.Election
	delay time.Duration
}

func (w laggingWatch) Watch(ctx context.Context) <-chan election.State {
	in := w.Election.Watch(ctx)
	out := make(chan election.State)
	go func() {
		defer close(out)
		for view := range in {
			time.Sleep(w.delay)
			select {
			case out <- view:
			case <-ctx.Done():
			}
		}
	}()
	return out
}

// Create is slow, so that the watch starts with a view of the old group.
func (w laggingWatch) Create(ctx context.Context, g election.Group, r election.Registration) (uint64, error) {
	time.Sleep(time.Millisecond)
	return w.Election.Create(ctx, g, r)
}

// A watch can deliver a view of the old group after this replica has created the new one.
func TestNewGroupIgnoresLateViewOfReplacedGroup(t *testing.T) {
	t.Parallel()
	for _, recovery := range []bool{false, true} {
		for delay := time.Millisecond; delay < 2*time.Millisecond; delay += 70 * time.Microsecond {
			t.Run(fmt.Sprintf("recovery=%v/%v", recovery, delay), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { replaceWithLaggingWatch(t, recovery, delay) })
			})
		}
	}
}

func replaceWithLaggingWatch(t *testing.T, recovery bool, delay time.Duration) {
	disk := fakedisk.New(disks.Sync, 0)
	t.Cleanup(disk.Crash)
	empty := fakedisk.New(disks.Sync, 0)
	t.Cleanup(empty.Crash)
	opts := []replica.Option{replica.WithJournal(disk.Open())}
	t.Cleanup(func() { time.Sleep(time.Second) }) // lets the watches drain
	c := newReflected(t, 1, registerLedger, understudytest.Logger(verbose),
		understudytest.EachReplica(func(string) []replica.Option { return opts }),
		understudytest.WrapElection(func(_ string, e election.Election) election.Election {
			return laggingWatch{e, delay}
		}))
	if _, err := add(t.Context(), c.Dial("before"), "first"); err != nil {
		t.Fatal(err)
	}
	time.Sleep(time.Second)
	c.Kill(0)
	disk.Crash()
	time.Sleep(5 * time.Second)

	opts = []replica.Option{replica.WithJournal(empty.Open())}
	want := int64(1)
	if recovery {
		mustSucceed(t, c.RestoreJournal(c.AddReplica(), disk.Open())())
		want = 2
	} else {
		mustSucceed(t, c.ReplaceGroup(c.AddReplica(), c.View().Group.ID))
	}
	time.Sleep(time.Second)
	if got, err := add(t.Context(), c.Dial("after"), "second"); err != nil || got != want {
		t.Errorf("call to the new group = %d, %v; want %d", got, err, want)
	}
}
