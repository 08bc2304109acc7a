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

// forwarder is a ledger that forwards each call to another server and records the result.
type forwarder struct {
	*ledger
	other *grpc.ClientConn
}

func (f *forwarder) add(ctx context.Context, name string) (int64, error) {
	at := new(wrapperspb.Int64Value)
	if err := f.other.Invoke(ctx, "/test.Counter/Add", wrapperspb.String(name), at); err != nil {
		return 0, err
	}
	n, err := f.ledger.add(ctx, name)
	f.ledger.recordEffect(fmt.Sprint(at.GetValue()))
	return n, err
}

// newTiers returns two groups: the front group's handlers call the back group. Each front replica
// has a client host named "frontN" on the back group's network.
func newTiers(
	t *testing.T, level understudy.Level, opts ...understudytest.Option,
) (front, back *understudytest.Cluster) {
	back = understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose))
	started := 0
	front = understudytest.New(t, 3, func(r grpc.ServiceRegistrar) replica.Snapshotter {
		p := &forwarder{ledger: &ledger{}, other: back.Dial(fmt.Sprintf("front%d", started))}
		started++
		r.RegisterService(&counterDesc, p)
		return p
	}, append(opts, understudytest.Level(level), understudytest.Logger(verbose))...)
	return front, back
}

// checkForwarded checks that the back group executed each of the front group's calls exactly once,
// and that the front group recorded the correct results.
func checkForwarded(t *testing.T, front, back []entry) {
	t.Helper()
	at := map[string]int{}
	for i, e := range back {
		if at[e.Name] != 0 {
			t.Errorf("%q was executed twice, as entries %d and %d", e.Name, at[e.Name], i+1)
		}
		at[e.Name] = i + 1
	}
	for _, e := range front {
		if e.Effect != fmt.Sprint(at[e.Name]) {
			t.Errorf("%q is entry %d in the called group, but the caller recorded %s", e.Name, at[e.Name], e.Effect)
		}
	}
	if len(front) != len(back) {
		t.Errorf("%d calls made %d nested calls, want one each", len(front), len(back))
	}
}

// The primary of either group, or of both, crashes during nested calls. Each nested call is
// executed exactly once.
func TestNestedCallsHappenOnce(t *testing.T) {
	forEachLevel(t, 24, func(t *testing.T, level understudy.Level, k int) {
		front, back := newTiers(t, level, passive(k))
		l := startLoad(t, front, 2, 200*time.Microsecond)
		time.Sleep(8 * time.Millisecond)
		ofPrimary := func(l simnet.Link) bool { return l.From == "replica0" || l.To == "replica0" }
		if k%3 != 1 {
			atMessage(front, ofPrimary, 1+2*k, func() {
				front.Crash(0)
				back.Network().Kill("front0")
			})
		}
		if k%3 != 0 {
			atMessage(back, ofPrimary, 1+k, func() { back.Crash(0) })
		}
		time.Sleep(10 * time.Millisecond)
		alive := [2][]int{allExcept(3), allExcept(3)}
		if k%3 != 1 {
			back.Network().Kill("front0")
			front.Reap(0)
			alive[0] = allExcept(3, 0)
		}
		if k%3 != 0 {
			back.Reap(0)
			alive[1] = allExcept(3, 0)
		}
		time.Sleep(20 * time.Millisecond)
		l.finish()
		for i, c := range []*understudytest.Cluster{front, back} {
			c.AwaitInSync(len(alive[i]))
			c.AwaitExecuted()
		}
		l.check(alive[0])
		checkForwarded(t, front.State(1).(*forwarder).all(), back.State(1).(*ledger).all())
	})
}

// The calling group's new primary connects to the called group immediately, so the takeover there
// does not wait for the crashed caller.
func TestBothPrimariesDieAtOnce(t *testing.T) {
	forEachLevel(t, 1, func(t *testing.T, level understudy.Level, _ int) {
		front, back := newTiers(t, level)
		l := startLoad(t, front, 2, 200*time.Microsecond)
		time.Sleep(20 * time.Millisecond)
		front.Crash(0)
		back.Network().Kill("front0")
		back.Crash(0)
		died := time.Since(fakeStart)
		time.Sleep(50 * time.Millisecond)
		front.Reap(0)
		back.Reap(0)
		l.finish()
		for _, c := range l.calls {
			if took := c.end - max(c.began, died); took > 20*time.Millisecond {
				t.Errorf("%s took %v, want at most 20ms", c.name, took)
			}
		}
	})
}

// Both primaries crash together while the calling group is idle. Its new primary must still connect
// to the called group, so that the takeover there does not wait for the crashed caller.
func TestIdleCallingGroupDoesNotDelayTakeover(t *testing.T) {
	forEachLevel(t, 1, func(t *testing.T, level understudy.Level, _ int) {
		front, back := newTiers(t, level)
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
			t.Errorf("the call took %v, want at most 20ms", took)
		}
		front.Reap(0)
		back.Reap(0)
	})
}

// A call that makes a nested call takes nine one-way network delays: one for the request, two until
// the backups have it, three for the nested call at Stable, two until the backups have its result,
// and one for the reply. No step waits for a timer.
func TestNestedCallTakesNineMessageDelays(t *testing.T) {
	forEachLevel(t, 1, func(t *testing.T, level understudy.Level, _ int) {
		const delay = 10 * time.Millisecond
		front, back := newTiers(t, level)
		conn := front.Dial("client")
		for i := range 3 {
			own := fmt.Sprint("replica", i)
			others := []string{"client"}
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
			if took := time.Since(began) / delay; i > 1 && took != 9 { // the first calls set up connections
				t.Errorf("call %d took %d message delays, want 9", i, took)
			}
		}
	})
}

// The calling group's primary is partitioned from its own group but still reaches the called group.
// Every nested call that it makes must be deduplicated against its successor's retry.
func TestDeposedPrimaryDoesNotDuplicateNestedCalls(t *testing.T) {
	forEachLevel(t, 3, func(t *testing.T, level understudy.Level, _ int) {
		front, back := newTiers(t, level)
		l := startLoad(t, front, 2, 200*time.Microsecond)
		time.Sleep(8 * time.Millisecond)
		for _, to := range []string{"replica1", "replica2"} {
			front.Network().Partition(simnet.Link{From: "replica0", To: to})
			front.Network().Partition(simnet.Link{From: to, To: "replica0"})
		}
		front.Link(0).Partition()
		l.setPause(20 * time.Millisecond)
		time.Sleep(5 * time.Second)
		front.Kill(0)
		back.Network().Kill("front0")
		l.finish()
		front.AwaitInSync(2)
		front.AwaitExecuted()
		back.AwaitExecuted()
		l.check(allExcept(3, 0))
		checkForwarded(t, front.State(1).(*forwarder).all(), back.State(1).(*ledger).all())
	})
}

// A nested call to an unreachable group times out, and all replicas agree on that result. Calls
// succeed again after the outage, even if the calling group's session has expired meanwhile.
func TestNestedCallToUnreachableGroupTimesOut(t *testing.T) {
	for _, outage := range []time.Duration{12 * time.Second, 40 * time.Second} {
		t.Run(outage.String(), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				front, back := newTiers(t, understudy.Reflected)
				conn := front.Dial("client")
				if _, err := add(t.Context(), conn, "before"); err != nil {
					t.Fatal(err)
				}
				forEachLink := func(f func(simnet.Link)) {
					for i := range 3 {
						for k := range 3 {
							a := fmt.Sprintf("front%d", i)
							b := fmt.Sprintf("replica%d", k)
							f(simnet.Link{From: a, To: b})
							f(simnet.Link{From: b, To: a})
						}
					}
				}
				forEachLink(back.Network().Partition)
				began := time.Now()
				_, err := add(t.Context(), conn, "meanwhile")
				if took := time.Since(began); status.Code(err) != codes.Unknown || took > 11*time.Second {
					t.Errorf("call ended after %v with %v, want Unknown within 11s", took, err)
				}
				time.Sleep(outage - time.Since(began))
				forEachLink(back.Network().Heal)
				time.Sleep(2 * time.Second)
				if _, err := add(t.Context(), conn, "after"); err != nil {
					t.Error(err)
				}
				front.AwaitExecuted()
				back.AwaitExecuted()
				for i := range 3 {
					if all := front.State(i).(*forwarder).all(); len(all) != 2 || all[1].Name != "after" {
						t.Errorf("replica %d has unexpected entries %v", i, all)
					}
				}
			})
		})
	}
}

// A nested call back into the group that is waiting for it is rejected instead of deadlocking.
func TestNestedCallCycleIsRejected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var front *understudytest.Cluster
		back := newReflected(t, 2, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			p := &forwarder{ledger: &ledger{}}
			r.RegisterService(&counterDesc, p)
			return p
		}, understudytest.Logger(verbose))
		hosts := 0
		front = newReflected(t, 2, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			p := &forwarder{ledger: &ledger{}, other: back.Dial(fmt.Sprintf("front%d", hosts))}
			hosts++
			r.RegisterService(&counterDesc, p)
			return p
		}, understudytest.Logger(verbose))
		for i := range 2 {
			back.State(i).(*forwarder).other = front.Dial(fmt.Sprintf("back%d", i))
		}
		began := time.Now()
		_, err := add(t.Context(), front.Dial("client"), "round")
		if status.Code(err) != codes.FailedPrecondition || time.Since(began) > time.Second {
			t.Errorf("call ended after %v with %v, want FailedPrecondition within 1s", time.Since(began), err)
		}
	})
}

// Nested calls execute exactly once across handovers, a graceful stop, crashes and joins.
func TestNestedCallsSurviveMembershipChanges(t *testing.T) {
	forEachLevel(t, 2, func(t *testing.T, level understudy.Level, _ int) {
		front, back := newTiers(t, level)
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
		if err := front.AwaitExit(stopped); err != nil {
			t.Error(err)
		}
		back.Kill(back.Primary())
		time.Sleep(5 * time.Millisecond)
		front.Start(front.AddReplica())
		back.Start(back.AddReplica())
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
		checkForwarded(t, front.State(p).(*forwarder).all(), back.State(back.Primary()).(*ledger).all())
	})
}

// crossCaller is a ledger that forwards names with the prefix "over " to another group.
type crossCaller struct {
	*ledger
	other *grpc.ClientConn
}

func (c *crossCaller) add(ctx context.Context, name string) (int64, error) {
	if to, ok := strings.CutPrefix(name, "over "); ok {
		time.Sleep(time.Millisecond) // so that both groups block on each other
		ctx, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		err := c.other.Invoke(ctx, "/test.Counter/Add", wrapperspb.String(to), new(wrapperspb.Int64Value))
		if err != nil {
			return 0, err
		}
	}
	return c.ledger.add(ctx, name)
}

// If two groups without tables call each other simultaneously, neither waits for a timeout.
func TestDeadlockBetweenGroupsIsBroken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		group := func() *understudytest.Cluster {
			return newReflected(t, 2, func(r grpc.ServiceRegistrar) replica.Snapshotter {
				c := &crossCaller{ledger: &ledger{}}
				r.RegisterService(&counterDesc, c)
				return c
			}, understudytest.Logger(verbose))
		}
		one := group()
		other := group()
		for i := range 2 {
			one.State(i).(*crossCaller).other = other.Dial(fmt.Sprintf("one%d", i))
			other.State(i).(*crossCaller).other = one.Dial(fmt.Sprintf("other%d", i))
		}
		var wg sync.WaitGroup
		conns := []*grpc.ClientConn{one.Dial("client"), other.Dial("client")}
		for _, conn := range conns {
			if _, err := add(t.Context(), conn, "over before"); err != nil { // opens the sessions
				t.Fatal(err)
			}
		}
		for _, conn := range conns {
			wg.Go(func() {
				began := time.Now()
				_, err := add(t.Context(), conn, "over and out")
				took := time.Since(began)
				code := status.Code(err)
				if took > 200*time.Millisecond || code != codes.OK && code != codes.Aborted {
					t.Errorf("call ended after %v with %v, want success or Aborted within 200ms", took, err)
				}
				if _, err := add(t.Context(), conn, "after"); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
		for _, c := range []*understudytest.Cluster{one, other} {
			c.AwaitExecuted()
			if a, b := c.State(0).(*crossCaller).all(), c.State(1).(*crossCaller).all(); !slices.Equal(a, b) {
				t.Errorf("wrong or unequal ledgers: %v and %v", a, b)
			}
		}
	})
}

// reader is a ledger whose ordered and read-only methods both read from another group.
type reader struct {
	*ledger
	other *grpc.ClientConn
}

func (r *reader) add(ctx context.Context, name string) (int64, error) {
	n, err := get(ctx, r.other)
	if err != nil {
		return 0, err
	}
	index, err := r.ledger.add(ctx, name)
	r.ledger.recordEffect(fmt.Sprint(n))
	return index, err
}

func (r *reader) get(ctx context.Context) int64 {
	n, _ := get(ctx, r.other)
	return n
}

// An ordered handler's read of another group returns the same value on every replica. A read-only
// handler can read another group too.
func TestHandlersReadAnotherGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		back := newReflected(t, 2, registerLedger, understudytest.Logger(verbose))
		hosts := 0
		front := newReflected(t, 3, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			s := &reader{&ledger{}, back.Dial(fmt.Sprintf("front%d", hosts))}
			hosts++
			r.RegisterService(&counterDesc, s)
			return s
		}, understudytest.Logger(verbose))
		conn := front.Dial("client")
		writer := back.Dial("writer")
		for i := range 10 {
			if _, err := add(t.Context(), writer, fmt.Sprint("write", i)); err != nil {
				t.Fatal(err)
			}
			if i == 5 {
				front.Kill(front.Primary())
			}
			if _, err := add(t.Context(), conn, fmt.Sprint("call", i)); err != nil {
				t.Fatal(err)
			}
			if n, err := get(t.Context(), conn); n != int64(i+1) || err != nil {
				t.Errorf("get() = %d, %v; want %d", n, err, i+1)
			}
		}
		front.AwaitExecuted()
		one := front.State(1).(*reader).all()
		other := front.State(2).(*reader).all()
		if !slices.Equal(one, other) || len(one) != 10 || one[9].Effect != "10" {
			t.Errorf("wrong or unequal ledgers: %v and %v", one, other)
		}
	})
}

// A replica can join while every handler blocks on a nested call for longer than a backup's
// execution batch lasts.
func TestReplicaJoinsDuringSlowNestedCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		front, back := newTiers(t, understudy.Reflected)
		for i := range 9 {
			from := fmt.Sprint("front", i/3)
			to := fmt.Sprint("replica", i%3)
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
			t.Errorf("the join took %v, want at most 1s", took)
		}
		l.finish()
		front.AwaitExecuted()
		l.check(allExcept(3))
	})
}

// All replicas of the calling group lose power during nested calls. The interrupted calls resume,
// and none is executed twice.
func TestNestedCallsSurvivePowerCut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		front, back := newTiers(t, understudy.Stable, understudytest.Journals(disks.Sync))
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
		l.check(allExcept(3))
		checkForwarded(t, front.State(0).(*forwarder).all(), back.State(0).(*ledger).all())
	})
}

// With Async journals, a power cut loses entries whose nested calls the called group has already
// executed. Later nested calls must not be mistaken for retries of those and receive their replies.
func TestNewNestedCallsAreNotDeduplicatedAgainstLostOnes(t *testing.T) {
	testNestedCallsAfterLoss(t, func(*diskGroup) {})
}

// That also holds for a primary whose own journal is synced, because it inherits the sessions.
func TestNewNestedCallsAreNotDeduplicatedAfterARaiseOfDurability(t *testing.T) {
	testNestedCallsAfterLoss(t, func(g *diskGroup) {
		for i := range 3 {
			g.restartWith(i, disks.Sync)
			g.AwaitInSync(3)
		}
	})
}

func testNestedCallsAfterLoss(t *testing.T, afterRecovery func(*diskGroup)) {
	synctest.Test(t, func(t *testing.T) {
		g, journals := newDisks(t, disks.Async)
		front, back := newTiers(t, understudy.Stable, journals)
		g.Cluster = front
		conn := front.Dial("client")
		called := 0
		calls := func(n int) {
			for range n {
				called++
				_, _ = add(t.Context(), conn, fmt.Sprint("call ", called)) // may return DataLoss
			}
		}
		calls(100)
		lost := len(front.State(0).(*forwarder).all())
		for i := range 3 {
			back.Network().Kill(fmt.Sprintf("front%d", i))
		}
		g.cutPower(0, 1, 2)
		front.AwaitInSync(3)
		front.AwaitExecuted()
		lost -= len(front.State(0).(*forwarder).all())
		if lost == 0 {
			t.Fatal("the power cut lost no entries, so the test checks nothing")
		}
		afterRecovery(g)
		calls(2 * lost)
		front.AwaitExecuted()
		back.AwaitExecuted()
		posted := back.State(0).(*ledger).all()
		for _, e := range front.State(0).(*forwarder).all() {
			if at, err := strconv.Atoi(e.Effect); err != nil || posted[at-1].Name != e.Name {
				t.Errorf("%q received index %s, which belongs to %v", e.Name, e.Effect, posted[at-1])
			}
		}
	})
}

// The called group has executed a nested call and is down when the caller's new primary retries it.
// The retry must wait for the group, because a rejection would mean that the call was not executed.
func TestRetriedNestedCallWaitsForDownGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		front, back := newTiers(t, understudy.Stable)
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
			back.Link(i).Partition()
		}
		for !back.View().IsDown() {
			time.Sleep(10 * time.Millisecond)
		}
		time.Sleep(time.Second) // let all clients see that the group is down
		front.Crash(0)
		back.Network().Kill("front0")
		time.Sleep(time.Second)
		for i := range 3 {
			back.Link(i).Heal()
		}
		if err := <-ended; err != nil {
			t.Error(err)
		}
		front.Reap(0)
		front.AwaitExecuted()
		back.AwaitExecuted()
		checkForwarded(t, front.State(1).(*forwarder).all(), back.State(back.Primary()).(*ledger).all())
	})
}

// An expiredToken fails every RPC before it is sent.
type expiredToken struct{}

func (expiredToken) RequireTransportSecurity() bool { return false }

func (expiredToken) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return nil, status.Error(codes.Unauthenticated, "the token has expired")
}

// The called group has executed a nested call, and the caller's new primary cannot send the retry.
// The code of that failure would tell the handler that the call was not executed.
func TestUnsentRetryOfNestedCallHasUnknownOutcome(t *testing.T) {
	for cause, obstacle := range map[string]grpc.DialOption{
		"send limit":        grpc.WithDefaultCallOptions(grpc.MaxCallSendMsgSize(1000)),
		"token has expired": grpc.WithPerRPCCredentials(expiredToken{}),
	} {
		synctest.Test(t, func(t *testing.T) {
			back := understudytest.New(t, 3, registerLedger, understudytest.Logger(verbose))
			started := 0
			front := understudytest.New(t, 3, func(r grpc.ServiceRegistrar) replica.Snapshotter {
				var opts []grpc.DialOption
				if started > 0 {
					opts = append(opts, obstacle)
				}
				p := &forwarder{ledger: &ledger{}, other: back.Dial(fmt.Sprint("front", started), opts...)}
				started++
				r.RegisterService(&counterDesc, p)
				return p
			}, understudytest.Logger(verbose))

			conn := front.Dial("client")
			if _, err := add(t.Context(), conn, "before"); err != nil {
				t.Fatal(err)
			}
			for i := range 3 {
				back.Network().Slow(simnet.Link{From: fmt.Sprint("replica", i), To: "front0"}, time.Minute)
			}

			ended := make(chan error)
			go func() {
				_, err := add(t.Context(), conn, strings.Repeat("x", 2000))
				ended <- err
			}()
			time.Sleep(10 * time.Millisecond)
			front.Crash(0)
			back.Network().Kill("front0")

			if err := <-ended; status.Code(err) != codes.Unknown || !strings.Contains(err.Error(), cause) {
				t.Errorf("the call returned %v, want Unknown with the cause %q", err, cause)
			}
			if got := len(back.State(back.Primary()).(*ledger).all()); got != 2 {
				t.Errorf("the called group has executed %d calls, want 2", got)
			}
			front.Reap(0)
		})
	}
}

// The called group has executed a nested call, and the caller has no primary until its session
// expires. The new primary cannot learn the outcome, so it returns Unknown instead of retrying in a
// new session. Later calls succeed.
func TestNestedCallIsNotRetriedInNewSession(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		front, back := newTiers(t, understudy.Stable)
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
			front.Link(i).Partition()
		}
		front.Crash(0)
		back.Network().Kill("front0")
		time.Sleep(40 * time.Second)
		for i := range 3 {
			front.Link(i).Heal()
		}
		if err := <-ended; status.Code(err) != codes.Unknown {
			t.Errorf("call returned %v, want Unknown", err)
		}
		if _, err := add(t.Context(), conn, "after"); err != nil {
			t.Error(err)
		}
		front.Reap(0)
		front.AwaitExecuted()
		back.AwaitExecuted()
		var names []string
		for _, e := range back.State(back.Primary()).(*ledger).all() {
			names = append(names, e.Name)
		}
		if !slices.Equal(names, []string{"before", "executed", "after"}) {
			t.Errorf("the called group executed %q, want each call once", names)
		}
	})
}
