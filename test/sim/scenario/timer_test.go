package scenario

import (
	"context"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// later is the timer of most services in this package. Its key says what to do.
var later = understudy.NewTimer("later")

const laterMethod = "understudy.timer.later"

// registerAlarm registers a counter, to which a timer adds its key.
func registerAlarm(r grpc.ServiceRegistrar, a interface {
	add(context.Context, string) (int64, error)
}) {
	r.RegisterService(&counterDesc, a)
	replica.RegisterTimers(r, later.Handle(func(ctx context.Context, name understudy.Path) error {
		_, err := a.add(ctx, string(name))
		return err
	}))
}

// alarm is a ledger in which a name such as "a in 1s" schedules another call after that delay.
type alarm struct{ *ledger }

func (a *alarm) add(ctx context.Context, name string) (int64, error) {
	if what, after, ok := strings.Cut(name, " in "); ok {
		d, err := time.ParseDuration(after)
		if err != nil {
			return 0, err
		}
		later.Set(ctx, understudy.Path(what+" after "+after), understudy.Now(ctx).Add(d))
	}
	return a.ledger.add(ctx, name)
}

// Each timer fires once and on time, across failovers, a join and a power cut.
func TestTimersFireOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			a := &alarm{&ledger{}}
			registerAlarm(r, a)
			return a
		}, understudytest.Level(understudy.Stable), understudytest.Journals(disks.Sync), understudytest.Logger(verbose))
		conn := c.Dial("client")
		began := time.Now()
		for _, name := range []string{"d in 9s", "b in 3s", "a in 1s", "now in -1h", "c in 6s", "e in 20s"} {
			if _, err := add(t.Context(), conn, name); err != nil {
				t.Fatal(err)
			}
		}
		var dead []int
		for range 2 {
			time.Sleep(2 * time.Second)
			dead = append(dead, c.Primary())
			c.Kill(c.Primary())
			if len(dead) == 1 {
				c.Start(c.AddReplica())
				c.AwaitInSync(3)
			}
		}
		c.AwaitInSync(2)
		time.Sleep(8*time.Second + 500*time.Millisecond - time.Since(began))
		alive := allExcept(4, dead...)
		c.PowerCut(alive...)
		time.Sleep(5 * time.Second)
		for _, i := range alive {
			c.Start(i)
		}
		c.AwaitInSync(len(alive))
		time.Sleep(30*time.Second - time.Since(began))
		c.AwaitExecuted()
		want := map[string]time.Duration{"now after -1h": 0, "a after 1s": time.Second, "b after 3s": 3 * time.Second,
			"c after 6s": 6 * time.Second, "d after 9s": 9 * time.Second, "e after 20s": 20 * time.Second}
		for _, i := range alive {
			fired := 0
			for _, e := range c.State(i).(*alarm).all() {
				due, ok := want[e.Name]
				if !ok {
					continue
				}
				fired++
				limit := time.Second
				if due == 9*time.Second { // the power is off until 13.5 s
					limit = 6 * time.Second
				}
				if late := time.UnixMicro(e.At).Sub(began) - due; late < 0 || late > limit {
					t.Errorf("%q fired %v late", e.Name, late)
				}
			}
			if fired != len(want) {
				t.Errorf("replica %d: %d timers fired, want %d: %v", i, fired, len(want), c.State(i).(*alarm).all())
			}
		}
	})
}

// A replica that joins after some timers have fired executes later timers like the other replicas.
func TestJoinerFiresSameTimersAsPeers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 2, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			a := &alarm{&ledger{}}
			registerAlarm(r, a)
			return a
		}, understudytest.Logger(verbose))
		conn := c.Dial("client")
		schedule := func(name string) {
			if _, err := add(t.Context(), conn, name); err != nil {
				t.Fatal(err)
			}
		}
		schedule("a in 1s")
		schedule("late in 1h")
		schedule("b in 1s")
		time.Sleep(2 * time.Second)
		joiner := c.AddReplica()
		c.Start(joiner)
		c.AwaitInSync(3)
		schedule("c in 1s")
		time.Sleep(2 * time.Second)
		c.AwaitExecuted()
		for i := range 3 {
			if d := c.Replica(i).Status().FirstMismatch; d != nil {
				t.Errorf("replica %d has a digest mismatch: %+v", i, d)
			}
			if n := len(c.State(i).(*alarm).all()); n != 7 {
				t.Errorf("replica %d executed %d calls, want 7", i, n)
			}
		}
	})
}

// effectAlarm is an alarm whose timer calls sleep and then run a side effect.
type effectAlarm struct{ *alarm }

func (a *effectAlarm) add(ctx context.Context, name string) (int64, error) {
	if strings.Contains(name, " after ") {
		time.Sleep(200 * time.Millisecond)
		_, err := understudy.SideEffect(ctx, "effect", func(context.Context) ([]byte, error) {
			time.Sleep(200 * time.Millisecond)
			return nil, nil
		})
		if err != nil {
			return 0, err
		}
	}
	return a.alarm.add(ctx, name)
}

// Backups cannot run side effects, so a primary that handed over in the middle of a timer's handler
// would have to rejoin.
func TestHandoverWaitsForTimerHandler(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 2, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			a := &effectAlarm{&alarm{&ledger{}}}
			registerAlarm(r, a)
			return a
		}, understudytest.Logger(verbose))
		if _, err := add(t.Context(), c.Dial("client"), "a in 1s"); err != nil {
			t.Fatal(err)
		}
		former := c.Primary()
		before := c.View().InSync
		time.Sleep(900 * time.Millisecond)
		c.Link(former).Partition() // stall the handover after it has chosen a successor, until the timer fires
		time.AfterFunc(200*time.Millisecond, c.Link(former).Heal)
		if err := c.Replica(former).Handover(t.Context(), ""); err != nil {
			t.Error(err)
		}
		time.Sleep(5 * time.Second)
		c.AwaitExecuted()
		if after := c.View().InSync; !slices.Equal(after, before) {
			t.Errorf("in-sync set = %v, want %v", after, before)
		}
	})
}

// Timers do not fire while the group is below MinInSync.
func TestTimersWaitForReplicas(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 2, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			a := &alarm{&ledger{}}
			registerAlarm(r, a)
			return a
		}, understudytest.Logger(verbose), understudytest.ReplicaOptions(replica.WithMinInSync(2)))
		if _, err := add(t.Context(), c.Dial("client"), "a in 5s"); err != nil {
			t.Fatal(err)
		}
		backup := 1 - c.Primary()
		c.Kill(backup)
		time.Sleep(10 * time.Second)
		if n := len(c.State(c.Primary()).(*alarm).all()); n != 1 {
			t.Errorf("got %d executed calls below MinInSync, want 1", n)
		}
		c.Start(backup)
		c.AwaitInSync(2)
		time.Sleep(time.Second)
		if n := len(c.State(c.Primary()).(*alarm).all()); n != 2 {
			t.Errorf("got %d executed calls after the backup rejoined, want 2", n)
		}
	})
}
