package scenario

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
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
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// poster is a ledger whose calls post to the ledger of another group.
type poster struct {
	*ledger
	other *grpc.ClientConn
}

func (p *poster) add(ctx context.Context, name string) (int64, error) {
	at := new(wrapperspb.Int64Value)
	if err := p.other.Invoke(ctx, "/test.Counter/Add", wrapperspb.String(name), at); err != nil {
		return 0, err
	}
	n, err := p.ledger.add(ctx, name)
	p.ledger.learns(fmt.Sprint(at.GetValue()))
	return n, err
}

// tiers are a group, and another one that its handlers call. A replica of the first one is a client
// of the second one, on a host of its own there.
func tiers(
	t *testing.T, level understudy.Level, opts ...understudytest.Option,
) (front, back *understudytest.Cluster) {
	back = understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose))
	started := 0
	front = understudytest.New(t, 3, func(r grpc.ServiceRegistrar) replica.Snapshotter {
		p := &poster{ledger: &ledger{}, other: back.Dial(fmt.Sprintf("front%d", started))}
		started++
		r.RegisterService(&counterDesc, p)
		return p
	}, append(opts, understudytest.Level(level), understudytest.Logger(verbose))...)
	return front, back
}

// posted checks that the second group has executed what the first one has, once, and that the first
// one knows where.
func posted(t *testing.T, front, back []entry) {
	t.Helper()
	at := map[string]int{}
	for i, e := range back {
		if at[e.Name] != 0 {
			t.Errorf("%q was posted twice, as %d and %d", e.Name, at[e.Name], i+1)
		}
		at[e.Name] = i + 1
	}
	for _, e := range front {
		if e.Learnt != fmt.Sprint(at[e.Name]) {
			t.Errorf("%q was posted as %d, and is told %s", e.Name, at[e.Name], e.Learnt)
		}
	}
	if len(front) != len(back) {
		t.Errorf("%d calls have posted %d times", len(front), len(back))
	}
}

// TestNestedCallsHappenOnce: the primary of either group dies at some message while handlers of the
// first one call the second, or both do. Each call is made once, whoever leads.
func TestNestedCallsHappenOnce(t *testing.T) {
	alternatives(t, 24, func(t *testing.T, level understudy.Level, k int) {
		front, back := tiers(t, level, passive(k))
		l := startLoad(t, front, 2, 200*time.Microsecond)
		time.Sleep(8 * time.Millisecond)
		dies := func(l simnet.Link) bool { return l.From == "replica0" || l.To == "replica0" }
		if k%3 != 1 {
			messages(front, dies, 1+2*k, func() {
				front.Crash(0)
				back.Network().Kill("front0")
			})
		}
		if k%3 != 0 {
			messages(back, dies, 1+k, func() { back.Crash(0) })
		}
		time.Sleep(10 * time.Millisecond)
		alive := [2][]int{others(3), others(3)}
		if k%3 != 1 {
			back.Network().Kill("front0")
			front.Bury(0)
			alive[0] = others(3, 0)
		}
		if k%3 != 0 {
			back.Bury(0)
			alive[1] = others(3, 0)
		}
		time.Sleep(20 * time.Millisecond)
		l.finish()
		for i, c := range []*understudytest.Cluster{front, back} {
			c.AwaitInSync(len(alive[i]))
			c.AwaitExecuted()
		}
		l.check(alive[0])
		posted(t, front.State(1).(*poster).all(), back.State(1).(*ledger).all())
	})
}

// TestBothPrimariesDieAtOnce: the second group hears the next primary of the first one at once, and
// waits for nothing else that has died.
func TestBothPrimariesDieAtOnce(t *testing.T) {
	alternatives(t, 1, func(t *testing.T, level understudy.Level, _ int) {
		front, back := tiers(t, level)
		l := startLoad(t, front, 2, 200*time.Microsecond)
		time.Sleep(20 * time.Millisecond)
		front.Crash(0)
		back.Network().Kill("front0")
		back.Crash(0)
		died := time.Since(zero)
		time.Sleep(50 * time.Millisecond)
		front.Bury(0)
		back.Bury(0)
		l.finish()
		for _, c := range l.calls {
			if took := c.end - max(c.began, died); took > 20*time.Millisecond {
				t.Errorf("%s took %v", c.name, took)
			}
		}
	})
}

// TestIdleGroupHoldsNobodyUp: the primaries of both groups die at once, as those of one machine do,
// while the first group calls nobody. Its next primary is heard all the same, so that other clients
// of the second group don't wait for the dead one.
func TestIdleGroupHoldsNobodyUp(t *testing.T) {
	alternatives(t, 1, func(t *testing.T, level understudy.Level, _ int) {
		front, back := tiers(t, level)
		if _, err := add(t.Context(), front.Dial("client"), "nested"); err != nil {
			t.Fatal(err)
		}
		conn := back.Dial("client")
		if _, err := add(t.Context(), conn, "before"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(100 * time.Millisecond)
		front.Crash(0)
		back.Network().Kill("front0")
		back.Crash(0)
		began := time.Now()
		if _, err := add(t.Context(), conn, "after"); err != nil {
			t.Error(err)
		}
		if took := time.Since(began); took > 20*time.Millisecond {
			t.Errorf("it took %v", took)
		}
		front.Bury(0)
		back.Bury(0)
	})
}

// TestNestedCallTakesNineDelays: one to the first group, two until it may call (N2), three for a
// call at Stable, two until what has come of it is stable, and one back. No timer is waited for.
func TestNestedCallTakesNineDelays(t *testing.T) {
	alternatives(t, 1, func(t *testing.T, level understudy.Level, _ int) {
		const delay = 10 * time.Millisecond
		front, back := tiers(t, level)
		conn := front.Dial("client")
		for i := range 3 {
			own, others := fmt.Sprint("replica", i), []string{"client"}
			for k := range 3 {
				others = append(others, fmt.Sprint("replica", k), fmt.Sprint("front", k))
			}
			for _, other := range others {
				for _, c := range []*understudytest.Cluster{front, back} {
					c.Network().Slow(simnet.Link{From: own, To: other}, delay)
					c.Network().Slow(simnet.Link{From: other, To: own}, delay)
				}
			}
		}
		for i := range 10 {
			began := time.Now()
			if _, err := add(t.Context(), conn, fmt.Sprint("call", i)); err != nil {
				t.Fatal(err)
			}
			if took := time.Since(began) / delay; i > 1 && took != 9 { // connections are made first
				t.Errorf("call %d took %d delays", i, took)
			}
		}
	})
}

// TestDeposedPrimaryCallsNobodyTwice: the primary of the first group is cut off from its own group,
// and goes on calling the second one. It makes no call that its successor doesn't make as the same.
func TestDeposedPrimaryCallsNobodyTwice(t *testing.T) {
	alternatives(t, 3, func(t *testing.T, level understudy.Level, _ int) {
		front, back := tiers(t, level)
		l := startLoad(t, front, 2, 200*time.Microsecond)
		time.Sleep(8 * time.Millisecond)
		for _, to := range []string{"replica1", "replica2"} {
			front.Network().Cut(simnet.Link{From: "replica0", To: to})
			front.Network().Cut(simnet.Link{From: to, To: "replica0"})
		}
		front.Link(0).Cut()
		l.every(20 * time.Millisecond)
		time.Sleep(5 * time.Second)
		front.Kill(0)
		back.Network().Kill("front0")
		l.finish()
		front.AwaitInSync(2)
		front.AwaitExecuted()
		back.AwaitExecuted()
		l.check(others(3, 0))
		posted(t, front.State(1).(*poster).all(), back.State(1).(*ledger).all())
	})
}

// TestCallsGiveUpOnAGroupThatIsAway: nobody waits for ever for a group that doesn't answer, and all
// replicas agree on what has come of that. When it is back, calls go on; also when it has forgotten
// the first group's session meanwhile.
func TestCallsGiveUpOnAGroupThatIsAway(t *testing.T) {
	for _, away := range []time.Duration{12 * time.Second, 40 * time.Second} {
		t.Run(away.String(), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				front, back := tiers(t, understudy.Reflected)
				conn := front.Dial("client")
				if _, err := add(t.Context(), conn, "before"); err != nil {
					t.Fatal(err)
				}
				cut := func(f func(simnet.Link)) {
					for i := range 3 {
						for k := range 3 {
							a, b := fmt.Sprintf("front%d", i), fmt.Sprintf("replica%d", k)
							f(simnet.Link{From: a, To: b})
							f(simnet.Link{From: b, To: a})
						}
					}
				}
				cut(back.Network().Cut)
				began := time.Now()
				_, err := add(t.Context(), conn, "meanwhile")
				if took := time.Since(began); status.Code(err) != codes.Unknown || took > 11*time.Second {
					t.Errorf("after %v: %v", took, err)
				}
				time.Sleep(away - time.Since(began))
				cut(back.Network().Mend)
				time.Sleep(2 * time.Second)
				if _, err := add(t.Context(), conn, "after"); err != nil {
					t.Error(err)
				}
				front.AwaitExecuted()
				back.AwaitExecuted()
				for i := range 3 {
					if all := front.State(i).(*poster).all(); len(all) != 2 || all[1].Name != "after" {
						t.Errorf("replica %d has %v", i, all)
					}
				}
			})
		})
	}
}

// TestGroupThatWaitsForItselfIsToldSo: a call that comes back to the group whose turn waits for it
// is refused at once.
func TestGroupThatWaitsForItselfIsToldSo(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var front *understudytest.Cluster
		back := understudytest.New(t, 2, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			p := &poster{ledger: &ledger{}}
			r.RegisterService(&counterDesc, p)
			return p
		}, understudytest.Logger(verbose))
		hosts := 0
		front = understudytest.New(t, 2, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			p := &poster{ledger: &ledger{}, other: back.Dial(fmt.Sprintf("front%d", hosts))}
			hosts++
			r.RegisterService(&counterDesc, p)
			return p
		}, understudytest.Logger(verbose))
		for i := range 2 {
			back.State(i).(*poster).other = front.Dial(fmt.Sprintf("back%d", i))
		}
		began := time.Now()
		_, err := add(t.Context(), front.Dial("client"), "round")
		if status.Code(err) != codes.FailedPrecondition || time.Since(began) > time.Second {
			t.Errorf("after %v: %v", time.Since(began), err)
		}
	})
}

// TestGroupsThatCallGoOnThroughChanges: while handlers of the first group call the second one, the
// first one's primary hands over and is stopped, a replica joins either group, and one leaves.
func TestGroupsThatCallGoOnThroughChanges(t *testing.T) {
	alternatives(t, 2, func(t *testing.T, level understudy.Level, _ int) {
		front, back := tiers(t, level)
		l := startLoad(t, front, 2, 500*time.Microsecond)
		time.Sleep(5 * time.Millisecond)
		for i := range 3 {
			if err := front.Replica(front.Primary()).Handover(t.Context(), ""); err != nil {
				t.Errorf("handover %d: %v", i, err)
			}
			time.Sleep(5 * time.Millisecond)
		}
		stopped := front.Primary()
		if err := front.Replica(stopped).Stop(t.Context()); err != nil {
			t.Error(err)
		}
		if err := front.Ended(stopped); err != nil {
			t.Error(err)
		}
		back.Kill(back.Primary())
		time.Sleep(5 * time.Millisecond)
		front.Start(front.Grow())
		back.Start(back.Grow())
		front.AwaitInSync(3)
		back.AwaitInSync(3)
		front.Kill(front.Primary())
		time.Sleep(20 * time.Millisecond)
		l.finish()
		front.AwaitInSync(2)
		front.AwaitExecuted()
		back.AwaitExecuted()
		p := front.Primary()
		l.check([]int{p, 3})
		posted(t, front.State(p).(*poster).all(), back.State(back.Primary()).(*ledger).all())
	})
}

// crosser is a ledger whose calls post to the other group's, which does the same, if they say so.
type crosser struct {
	*ledger
	other *grpc.ClientConn
}

func (c *crosser) add(ctx context.Context, name string) (int64, error) {
	if to, ok := strings.CutPrefix(name, "over "); ok {
		time.Sleep(time.Millisecond) // so that both wait for each other
		ctx, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		err := c.other.Invoke(ctx, "/test.Counter/Add", wrapperspb.String(to), new(wrapperspb.Int64Value))
		if err != nil {
			return 0, err
		}
	}
	return c.ledger.add(ctx, name)
}

// TestGroupsThatWaitForEachOtherGiveUp: two groups whose handlers call each other at one moment
// wait until the handlers' own time is over. Then both go on.
func TestGroupsThatWaitForEachOtherGiveUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		group := func() *understudytest.Cluster {
			return understudytest.New(t, 2, func(r grpc.ServiceRegistrar) replica.Snapshotter {
				c := &crosser{ledger: &ledger{}}
				r.RegisterService(&counterDesc, c)
				return c
			}, understudytest.Logger(verbose))
		}
		one, other := group(), group()
		for i := range 2 {
			one.State(i).(*crosser).other = other.Dial(fmt.Sprintf("one%d", i))
			other.State(i).(*crosser).other = one.Dial(fmt.Sprintf("other%d", i))
		}
		var wg sync.WaitGroup
		for _, c := range []*understudytest.Cluster{one, other} {
			conn := c.Dial("client")
			if _, err := add(t.Context(), conn, "over before"); err != nil { // the sessions are open
				t.Fatal(err)
			}
			wg.Go(func() {
				began := time.Now()
				_, err := add(t.Context(), conn, "over and out")
				took, code := time.Since(began), status.Code(err)
				if took > 3*time.Second || code != codes.OK && code != codes.DeadlineExceeded {
					t.Errorf("after %v: %v", took, err)
				}
				if _, err := add(t.Context(), conn, "after"); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
		for _, c := range []*understudytest.Cluster{one, other} {
			c.AwaitExecuted()
			if a, b := c.State(0).(*crosser).all(), c.State(1).(*crosser).all(); !slices.Equal(a, b) {
				t.Errorf("the replicas have %v, and %v", a, b)
			}
		}
	})
}

// reader is a ledger whose calls read another group's, and which reads it, too.
type reader struct {
	*ledger
	other *grpc.ClientConn
}

func (r *reader) add(ctx context.Context, name string) (int64, error) {
	n, err := get(ctx, r.other)
	if err != nil {
		return 0, err
	}
	place, err := r.ledger.add(ctx, name)
	r.ledger.learns(fmt.Sprint(n))
	return place, err
}

func (r *reader) get(ctx context.Context) int64 {
	n, _ := get(ctx, r.other)
	return n
}

// TestHandlersReadAnotherGroup: what a handler reads of another group is the same on every replica.
// A read-only handler reads it, too, and nothing is ordered for that.
func TestHandlersReadAnotherGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		back := understudytest.New(t, 2, registerLedger, understudytest.Logger(verbose))
		hosts := 0
		front := understudytest.New(t, 3, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			s := &reader{&ledger{}, back.Dial(fmt.Sprintf("front%d", hosts))}
			hosts++
			r.RegisterService(&counterDesc, s)
			return s
		}, understudytest.Logger(verbose))
		conn, writes := front.Dial("client"), back.Dial("writer")
		for i := range 10 {
			if _, err := add(t.Context(), writes, fmt.Sprint("write", i)); err != nil {
				t.Fatal(err)
			}
			if i == 5 {
				front.Kill(front.Primary())
			}
			if _, err := add(t.Context(), conn, fmt.Sprint("call", i)); err != nil {
				t.Fatal(err)
			}
			if n, err := get(t.Context(), conn); n != int64(i+1) || err != nil {
				t.Errorf("read %d, %v", n, err)
			}
		}
		front.AwaitExecuted()
		one, other := front.State(1).(*reader).all(), front.State(2).(*reader).all()
		if !slices.Equal(one, other) || len(one) != 10 || one[9].Learnt != "10" {
			t.Errorf("the replicas have %v, and %v", one, other)
		}
	})
}

// TestReplicaJoinsWhileTurnsWait: a replica joins a group whose every turn waits for another group,
// for longer than a backup takes turns together.
func TestReplicaJoinsWhileTurnsWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		front, back := tiers(t, understudy.Reflected)
		for i := range 9 {
			from, to := fmt.Sprint("front", i/3), fmt.Sprint("replica", i%3)
			back.Network().Slow(simnet.Link{From: from, To: to}, 15*time.Millisecond)
		}
		l := startLoad(t, front, 2, 0)
		time.Sleep(100 * time.Millisecond)
		front.Kill(2)
		time.Sleep(time.Second)
		began := time.Now()
		front.Start(2)
		front.AwaitInSync(3)
		if took := time.Since(began); took > time.Second {
			t.Errorf("it has joined after %v", took)
		}
		l.finish()
		front.AwaitExecuted()
		l.check(others(3))
	})
}

// TestNestedCallsOutliveAPowerCut: all replicas of the first group lose their power while handlers
// call the second one. What was called goes on where it was, and nothing is called twice.
func TestNestedCallsOutliveAPowerCut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		front, back := tiers(t, understudy.Stable, understudytest.Journals(disks.Sync))
		l := startLoad(t, front, 2, time.Millisecond)
		for round := range 3 {
			time.Sleep(time.Second + time.Duration(round)*137*time.Microsecond)
			front.PowerCut(0, 1, 2)
			for i := range 3 {
				back.Network().Kill(fmt.Sprintf("front%d", 3*round+i))
			}
			for i := range 3 {
				front.Start(i)
			}
			front.AwaitInSync(3)
		}
		time.Sleep(time.Second)
		l.finish()
		front.AwaitExecuted()
		back.AwaitExecuted()
		l.check(others(3))
		posted(t, front.State(0).(*poster).all(), back.State(0).(*ledger).all())
	})
}

// TestCallsAfterALossAreNotTakenForLostOnes: with journals that are Async a power cut undoes turns
// of the first group that have called the second one. Nobody can tell that one; but what handlers
// call from then on isn't taken for these calls, nor answered as they were.
func TestCallsAfterALossAreNotTakenForLostOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		front, back := tiers(t, understudy.Stable, understudytest.Journals(disks.Async))
		conn, called := front.Dial("client"), 0
		calls := func(n int) {
			for range n {
				called++
				_, _ = add(t.Context(), conn, fmt.Sprint("call ", called)) // it may be told DataLoss
			}
		}
		calls(100)
		lost := len(front.State(0).(*poster).all())
		front.PowerCut(0, 1, 2)
		for i := range 3 {
			back.Network().Kill(fmt.Sprintf("front%d", i))
			front.Start(i)
		}
		front.AwaitInSync(3)
		front.AwaitExecuted()
		if lost -= len(front.State(0).(*poster).all()); lost == 0 {
			t.Fatal("nothing was lost")
		}
		calls(2 * lost)
		front.AwaitExecuted()
		back.AwaitExecuted()
		posted := back.State(0).(*ledger).all()
		for _, e := range front.State(0).(*poster).all() {
			if at, err := strconv.Atoi(e.Learnt); err != nil || posted[at-1].Name != e.Name {
				t.Errorf("%q was told %s, where there is %v", e.Name, e.Learnt, posted[at-1])
			}
		}
	})
}

// TestCallMadeByWhoDiedIsntRefused: the second group has executed a handler's call, and is down
// when the first one's next primary makes it again. That one mustn't say that it isn't executed: it
// waits until the group is back.
func TestCallMadeByWhoDiedIsntRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		front, back := tiers(t, understudy.Stable)
		conn := front.Dial("client")
		if _, err := add(t.Context(), conn, "before"); err != nil {
			t.Fatal(err)
		}
		for i := range 3 {
			back.Network().Slow(simnet.Link{From: fmt.Sprint("replica", i), To: "front0"}, time.Minute)
		}
		ended := make(chan error)
		go func() {
			_, err := add(t.Context(), conn, "executed")
			ended <- err
		}()
		time.Sleep(10 * time.Millisecond)
		for i := range 3 {
			back.Link(i).Cut()
		}
		for !back.View().IsDown() {
			time.Sleep(10 * time.Millisecond)
		}
		time.Sleep(time.Second) // all know
		front.Crash(0)
		back.Network().Kill("front0")
		time.Sleep(time.Second)
		for i := range 3 {
			back.Link(i).Mend()
		}
		if err := <-ended; err != nil {
			t.Error(err)
		}
		front.Bury(0)
		front.AwaitExecuted()
		back.AwaitExecuted()
		posted(t, front.State(1).(*poster).all(), back.State(back.Primary()).(*ledger).all())
	})
}

// TestCallIsntMadeAgainInAnotherSession: the second group has executed a handler's call, and the
// first one is without a primary until the second has forgotten its session. The next primary can't
// find out what came of the call, and makes it nowhere else. The calls after it go on.
func TestCallIsntMadeAgainInAnotherSession(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		front, back := tiers(t, understudy.Stable)
		conn := front.Dial("client")
		if _, err := add(t.Context(), conn, "before"); err != nil {
			t.Fatal(err)
		}
		for i := range 3 {
			back.Network().Slow(simnet.Link{From: fmt.Sprint("replica", i), To: "front0"}, time.Minute)
		}
		ended := make(chan error)
		go func() {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			ended <- conn.Invoke(ctx, "/test.Counter/Add", wrapperspb.String("executed"), new(wrapperspb.Int64Value))
		}()
		time.Sleep(10 * time.Millisecond)
		for i := range 3 {
			front.Link(i).Cut()
		}
		front.Crash(0)
		back.Network().Kill("front0")
		time.Sleep(40 * time.Second)
		for i := range 3 {
			front.Link(i).Mend()
		}
		if err := <-ended; status.Code(err) != codes.Unknown {
			t.Error(err)
		}
		if _, err := add(t.Context(), conn, "after"); err != nil {
			t.Error(err)
		}
		front.Bury(0)
		front.AwaitExecuted()
		back.AwaitExecuted()
		var names []string
		for _, e := range back.State(back.Primary()).(*ledger).all() {
			names = append(names, e.Name)
		}
		if !slices.Equal(names, []string{"before", "executed", "after"}) {
			t.Errorf("the second group has executed %q", names)
		}
	})
}
