package scenario

import (
	"context"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// alarm is a ledger whose calls are made once more, some time later, if they say so.
type alarm struct{ *ledger }

func (a *alarm) add(ctx context.Context, name string) (int64, error) {
	if what, after, ok := strings.Cut(name, " in "); ok {
		d, err := time.ParseDuration(after)
		if err != nil {
			return 0, err
		}
		err = understudy.At(ctx, understudy.Now(ctx).Add(d), "/test.Counter/Add",
			wrapperspb.String(what+" after "+after))
		if err != nil {
			return 0, err
		}
	}
	return a.ledger.add(ctx, name)
}

// TestTimersRunOutOnce: whoever leads, and though the primary dies, a replica joins and the power
// is cut, what a handler has asked for is called once, at its time, in the order of the times.
func TestTimersRunOutOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			a := &alarm{&ledger{}}
			r.RegisterService(&counterDesc, a)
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
				c.Start(c.Grow())
				c.AwaitInSync(3)
			}
		}
		c.AwaitInSync(2)
		time.Sleep(8*time.Second + 500*time.Millisecond - time.Since(began))
		alive := others(4, dead...)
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
				most := time.Second
				if due == 9*time.Second { // without power until 13.5 s
					most = 6 * time.Second
				}
				if late := time.UnixMicro(e.At).Sub(began) - due; late < 0 || late > most {
					t.Errorf("%q was called %v late", e.Name, late)
				}
			}
			if fired != len(want) {
				t.Errorf("replica %d: %d of %d were called: %v", i, fired, len(want), c.State(i).(*alarm).all())
			}
		}
	})
}

// TestTimersOfJoiner: who joins when a timer has run out calls the next one as the others do.
func TestTimersOfJoiner(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 2, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			a := &alarm{&ledger{}}
			r.RegisterService(&counterDesc, a)
			return a
		}, understudytest.Logger(verbose))
		conn := c.Dial("client")
		asks := func(name string) {
			if _, err := add(t.Context(), conn, name); err != nil {
				t.Fatal(err)
			}
		}
		asks("a in 1s")
		asks("late in 1h")
		asks("b in 1s")
		time.Sleep(2 * time.Second)
		joiner := c.Grow()
		c.Start(joiner)
		c.AwaitInSync(3)
		asks("c in 1s")
		time.Sleep(2 * time.Second)
		c.AwaitExecuted()
		for i := range 3 {
			if d := c.Replica(i).Status().Difference; d != nil {
				t.Errorf("replica %d differs: %+v", i, d)
			}
			if n := len(c.State(i).(*alarm).all()); n != 7 {
				t.Errorf("replica %d has executed %d calls", i, n)
			}
		}
	})
}

// asking is a ledger whose calls by timers take some time, and ask somebody else then.
type asking struct{ *alarm }

func (a *asking) add(ctx context.Context, name string) (int64, error) {
	if strings.Contains(name, " after ") {
		time.Sleep(200 * time.Millisecond)
		_, err := understudy.Once(ctx, func(context.Context) ([]byte, error) {
			time.Sleep(200 * time.Millisecond)
			return nil, nil
		})
		if err != nil {
			return 0, err
		}
	}
	return a.alarm.add(ctx, name)
}

// TestHandoverWaitsForATimersTurn: a backup's turn can't ask anybody. So who hands over in the
// middle of one that a timer has begun would have to begin anew.
func TestHandoverWaitsForATimersTurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 2, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			a := &asking{&alarm{&ledger{}}}
			r.RegisterService(&counterDesc, a)
			return a
		}, understudytest.Logger(verbose))
		if _, err := add(t.Context(), c.Dial("client"), "a in 1s"); err != nil {
			t.Fatal(err)
		}
		former, before := c.Primary(), c.View().InSync
		time.Sleep(900 * time.Millisecond)
		c.Link(former).Cut() // so that the turn begins when the successor is known, and isn't asked yet
		time.AfterFunc(200*time.Millisecond, c.Link(former).Mend)
		if err := c.Replica(former).Handover(t.Context(), ""); err != nil {
			t.Error(err)
		}
		time.Sleep(5 * time.Second)
		c.AwaitExecuted()
		if after := c.View().InSync; !slices.Equal(after, before) {
			t.Errorf("in-sync are %v, and were %v", after, before)
		}
	})
}

// TestTimersWaitForReplicas: a group that refuses calls, as it has too few replicas, makes none
// itself.
func TestTimersWaitForReplicas(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 2, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			a := &alarm{&ledger{}}
			r.RegisterService(&counterDesc, a)
			return a
		}, understudytest.Logger(verbose), understudytest.ReplicaOptions(replica.MinInSync(2)))
		if _, err := add(t.Context(), c.Dial("client"), "a in 5s"); err != nil {
			t.Fatal(err)
		}
		backup := 1 - c.Primary()
		c.Kill(backup)
		time.Sleep(10 * time.Second)
		if n := len(c.State(c.Primary()).(*alarm).all()); n != 1 {
			t.Errorf("%d calls were executed by a primary alone", n)
		}
		c.Start(backup)
		c.AwaitInSync(2)
		time.Sleep(time.Second)
		if n := len(c.State(c.Primary()).(*alarm).all()); n != 2 {
			t.Errorf("%d calls were executed by both", n)
		}
	})
}

// TestTimersHaveBounds: what can't be called is refused, the same on every replica.
func TestTimersHaveBounds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 2, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			s := &refused{&ledger{}}
			r.RegisterService(&counterDesc, s)
			return s
		}, understudytest.Logger(verbose))
		conn := c.Dial("client")
		for _, method := range []string{"/test.Counter/Get", "/test.Counter/None", ""} {
			if _, err := add(t.Context(), conn, method); status.Code(err) != codes.InvalidArgument {
				t.Errorf("%q: %v", method, err)
			}
		}
		err := understudy.At(t.Context(), time.Now(), "/test.Counter/Add", nil)
		if status.Code(err) != codes.FailedPrecondition {
			t.Errorf("outside of a turn: %v", err)
		}
	})
}

// refused asks for a method that it is told.
type refused struct{ *ledger }

func (r *refused) add(ctx context.Context, name string) (int64, error) {
	return 0, understudy.At(ctx, understudy.Now(ctx), name, wrapperspb.String(""))
}
