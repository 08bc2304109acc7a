package scenario

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/understudytest"
)

// lateReplies is a store whose replies to writes arrive after the watches have delivered them.
type lateReplies struct {
	election.Election
	delay time.Duration
}

func (s lateReplies) Create(ctx context.Context, g election.Group, self election.Registration) (uint64, error) {
	epoch, err := s.Election.Create(ctx, g, self)
	if err == nil {
		time.Sleep(s.delay)
	}
	return epoch, err
}

func (s lateReplies) RemoveInSync(ctx context.Context, epoch uint64, members ...election.Member) error {
	defer time.Sleep(s.delay)
	return s.Election.RemoveInSync(ctx, epoch, members...)
}

func (s lateReplies) AddInSync(ctx context.Context, epoch uint64, m election.Member) error {
	defer time.Sleep(s.delay)
	return s.Election.AddInSync(ctx, epoch, m)
}

// eachNewGroup runs test with the options of several healthy groups.
func eachNewGroup(t *testing.T, test func(*testing.T, ...understudytest.Option)) {
	for _, durability := range []journal.Durability{journal.InMemory, journal.Sync} {
		for _, delay := range []time.Duration{0, 20 * time.Millisecond, 300 * time.Millisecond} {
			t.Run(fmt.Sprint(durability, "/", delay), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					slow := func(_ string, e election.Election) election.Election { return lateReplies{e, delay} }
					test(t, understudytest.Journals(durability), understudytest.WrapElection(slow))
				})
			})
		}
	}
}

func TestNewGroupLogsNoFailedJoin(t *testing.T) {
	eachNewGroup(t, func(t *testing.T, opts ...understudytest.Option) {
		log := new(logRecorder)
		c := newReflected(t, 0, registerLedger, append(opts, log.option())...)
		for range 3 {
			c.Start(c.AddReplica())
		}
		c.AwaitInSync(3)
		log.wantNone(t, "cannot join the group")
	})
}

func TestCompareWorksDirectlyAfterAwaitInSync(t *testing.T) {
	eachNewGroup(t, func(t *testing.T, opts ...understudytest.Option) {
		c := newReflected(t, 2, registerLedger, opts...)
		compare := func(n int, after string) {
			t.Helper()
			c.AwaitInSync(n)
			if err := c.Compare(); err != nil {
				t.Errorf("after %s: %v", after, err)
			}
		}
		compare(2, "the start")

		c.Start(c.AddReplica())
		compare(3, "a join")

		for how, stop := range map[string]func(int){"a kill": c.Kill, "a stop": c.Stop} {
			for offset, role := range []string{"the primary", "a backup"} {
				i := (c.Primary() + offset) % 3
				stop(i)
				compare(2, how+" of "+role)

				c.Start(i)
				compare(3, "the return of "+role)

				i = (c.Primary() + offset) % 3
				stop(i)
				c.Start(i)
				compare(3, how+" and an immediate start of "+role)
			}
		}

		if c.View().Group.Durability != "" {
			c.PowerCut(0, 1, 2)
			for i := range 3 {
				c.Start(i)
			}
			compare(3, "a power cut")
		}
	})
}
