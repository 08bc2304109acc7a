package scenario

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// longest is how long the slowest call has taken that began since then.
func (l *load) longest(since time.Duration) (longest time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, m := range l.calls {
		if m.began >= since {
			longest = max(longest, m.end-m.began)
		}
	}
	return longest
}

// TestHandoversFailNoCall, and hold none up for long, though a client has vanished: the lead goes
// round, and every replica stays in-sync in the life that it has.
func TestHandoversFailNoCall(t *testing.T) {
	alternatives(t, 2, func(t *testing.T, level understudy.Level, k int) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose),
			passive(7*k))
		l := startLoad(t, c, 4, time.Duration(200+k*93)*time.Microsecond)
		time.Sleep(5 * time.Millisecond)
		c.Network().Kill("client3")
		_ = l.conns[3].Close()
		before := c.View().InSync
		for i := range 7 {
			from := c.Primary()
			to := (from + 1 + i%2) % 3
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			if err := c.Replica(from).Handover(ctx, fmt.Sprintf("replica%d", to)); err != nil {
				t.Errorf("%d: %v", i, err)
			}
			cancel()
			if got := c.Primary(); got != to {
				t.Errorf("%d: replica%d leads, and not replica%d", i, got, to)
			}
			if got := c.Replica(from).Status().Role; got != replica.Following {
				t.Errorf("%d: replica%d is %s", i, from, got)
			}
			time.Sleep(20 * time.Millisecond)
		}
		if after := c.View().InSync; fmt.Sprint(after) != fmt.Sprint(before) {
			t.Errorf("in-sync were %v, and are %v", before, after)
		}
		t.Logf("longest %v", l.longest(5*time.Millisecond))
		if took := l.longest(5 * time.Millisecond); took > 10*time.Millisecond {
			t.Errorf("a call took %v", took)
		}
		l.finish()
		l.forget("client3", true)
		l.c.AwaitExecuted()
		l.check(others(3))
	})
}

// handingOver begins a handover under load, and lets something befall the group at the k-th message
// from or to a replica since then, or at none if k is 0. It returns how many messages there were
// until the successor had opened its gate.
func handingOver(t *testing.T, level understudy.Level, at string, k int, befalls func(c *understudytest.Cluster)) (
	c *understudytest.Cluster, l *load, seen int,
) {
	c = understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose))
	l = startLoad(t, c, 2, 200*time.Microsecond)
	time.Sleep(150 * time.Millisecond) // a heartbeat has said how far the others are
	count := messages(c, func(l simnet.Link) bool { return l.From == at || l.To == at }, k, func() { befalls(c) })
	ended := make(chan error, 1)
	go func() {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		ended <- c.Replica(0).Handover(ctx, "replica1")
	}()
	for range 500 {
		time.Sleep(20 * time.Microsecond)
		if c.Replica(1).Status().Role == replica.Leading && c.View().Primary.Name == "replica1" {
			break
		}
	}
	seen = count()
	time.Sleep(3 * time.Millisecond)
	if err := <-ended; k == 0 && err != nil {
		t.Errorf("Handover: %v", err)
	}
	return c, l, seen
}

// TestHandoverWhileSomebodyDies kills the primary, its successor, or the third one, at each of its
// messages of a handover.
func TestHandoverWhileSomebodyDies(t *testing.T) {
	every := 11
	if testing.Short() {
		every = 23
	}
	if s := os.Getenv("UNDERSTUDY_EVERY"); s != "" {
		every, _ = strconv.Atoi(s)
	}
	for _, level := range levels {
		for i := range 3 {
			who, count := fmt.Sprintf("replica%d", i), 0
			t.Run(fmt.Sprintf("%v/%s/none", level, who), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					var l *load
					_, l, count = handingOver(t, level, who, 0, nil)
					l.settle(others(3))
				})
			})
			for k := 1; k <= count; k += every {
				t.Run(fmt.Sprintf("%v/%s/%d", level, who, k), func(t *testing.T) {
					t.Parallel()
					synctest.Test(t, func(t *testing.T) {
						c, l, _ := handingOver(t, level, who, k, func(c *understudytest.Cluster) { c.Crash(i) })
						c.Bury(i)
						l.settle(others(3, i))
					})
				})
			}
		}
	}
}

// TestHandoverOfUnknownOutcome: the transaction takes place while the primary makes certain, or
// later, or never. Then this one leads on; no call is lost either way.
func TestHandoverOfUnknownOutcome(t *testing.T) {
	alternatives(t, 6, func(t *testing.T, level understudy.Level, k int) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose))
		l := startLoad(t, c, 3, 300*time.Microsecond)
		time.Sleep(150 * time.Millisecond)
		release := c.Link(0).HoldNext()
		ended := make(chan error, 1)
		go func() { ended <- c.Replica(0).Handover(t.Context(), "replica1") }()
		time.Sleep(time.Duration(k*k) * 170 * time.Microsecond)
		release()
		err := <-ended
		time.Sleep(5 * time.Millisecond)
		if want := map[bool]int{true: 1, false: 0}[err == nil]; c.Primary() != want {
			t.Errorf("replica%d leads, and Handover said %v", c.Primary(), err)
		}
		if took := l.longest(150 * time.Millisecond); took > 20*time.Millisecond {
			t.Errorf("a call took %v", took)
		}
		l.settle(others(3))
	})
}

// TestHandoverWhileTheStoreIsAway: calls wait for the store, and none fails.
func TestHandoverWhileTheStoreIsAway(t *testing.T) {
	alternatives(t, 8, func(t *testing.T, level understudy.Level, k int) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose))
		l := startLoad(t, c, 2, time.Millisecond)
		time.Sleep(150 * time.Millisecond)
		ended := make(chan error, 1)
		go func() { ended <- c.Replica(0).Handover(t.Context(), "") }()
		time.Sleep(time.Duration(k) * 200 * time.Microsecond)
		if k%2 == 0 {
			c.Store().SetDown(true)
		} else {
			c.Link(0).Cut()
		}
		time.Sleep(1700 * time.Millisecond)
		c.Store().SetDown(false)
		c.Link(0).Mend()
		<-ended
		time.Sleep(50 * time.Millisecond)
		l.settle(others(3))
	})
}

// TestPrimaryThatGoesEvictsNobody: it is stopped while nothing arrives that it sends, nor what its
// client does; and one of the others dies then. The third has all that anybody has seen, and leads.
func TestPrimaryThatGoesEvictsNobody(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
			understudytest.Logger(verbose))
		conn := c.Dial("client")
		c.AwaitInSync(3)
		if n, err := add(t.Context(), conn, "apples"); err != nil || n != 1 {
			t.Fatal(n, err)
		}
		c.AwaitExecuted()
		var cut []simnet.Link
		for _, from := range []string{"replica0", "client"} {
			cut = append(cut, simnet.Link{From: from, To: "replica1"}, simnet.Link{From: from, To: "replica2"})
		}
		for _, l := range cut {
			c.Network().Cut(l)
		}
		type counted struct {
			n   int64
			err error
		}
		waits := make(chan counted, 1)
		go func() { // which the others don't hold
			n, err := add(t.Context(), conn, "apples")
			waits <- counted{n, err}
		}()
		time.Sleep(250 * time.Millisecond) // they will have been silent for too long while it goes
		stopped := make(chan error, 1)
		go func() { stopped <- c.Replica(0).Stop(t.Context()) }()
		time.Sleep(time.Millisecond)
		c.Network().Pause("replica1") // nobody learns that it is gone
		defer c.Network().Resume("replica1")
		c.Link(1).Cut()
		if err := <-stopped; err != nil {
			t.Error(err)
		}
		for _, l := range cut {
			c.Network().Mend(l)
		}
		if got := <-waits; got.err != nil || got.n != 2 {
			t.Errorf("counted %d, %v", got.n, got.err)
		}
		if n, err := add(t.Context(), conn, "apples"); err != nil || n != 3 {
			t.Errorf("counted %d, %v", n, err)
		}
	})
}

// TestHandoverThatCantBe says why, and calls go on.
func TestHandoverThatCantBe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 2, registerLedger, understudytest.Logger(verbose))
		l := startLoad(t, c, 1, time.Millisecond)
		time.Sleep(150 * time.Millisecond)
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		for _, tt := range []struct {
			of       int
			to, want string
		}{
			{1, "", `replica1 isn't the primary; as it knows, "replica0" is`},
			{0, "replica0", "replica0 isn't in-sync"},
			{0, "nobody", "nobody isn't in-sync"},
		} {
			if err := c.Replica(tt.of).Handover(ctx, tt.to); err == nil || !strings.Contains(err.Error(), tt.want) {
				t.Errorf("%d to %q: %v, want %q", tt.of, tt.to, err, tt.want)
			}
		}
		// The store refuses: its successor isn't in-sync any more.
		if err := c.Link(0).RemoveInSync(ctx, c.View().Epoch, c.View().InSync[1]); err != nil {
			t.Fatal(err)
		}
		if err := c.Replica(0).Handover(ctx, ""); err == nil || !strings.Contains(err.Error(), "not in sync") {
			t.Errorf("refused: %v", err)
		}
		c.Kill(1)
		time.Sleep(time.Second)
		if err := c.Replica(0).Handover(ctx, ""); err == nil || !strings.Contains(err.Error(), "nobody else") {
			t.Errorf("alone: %v", err)
		}
		l.settle([]int{0})
	})
}

// TestHandoverWithAWrongPromise: what the store has of it doesn't fit what the successor holds. It
// asks everybody, as if the former primary had died.
func TestHandoverWithAWrongPromise(t *testing.T) {
	alternatives(t, 2, func(t *testing.T, level understudy.Level, k int) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose),
			understudytest.Between(func(host string, e election.Election) election.Election {
				return liar{e, uint64(5 * k)}
			}))
		l := startLoad(t, c, 2, 300*time.Microsecond)
		time.Sleep(150 * time.Millisecond)
		if err := c.Replica(0).Handover(t.Context(), "replica1"); err != nil {
			t.Error(err)
		}
		time.Sleep(5 * time.Millisecond)
		l.settle(others(3))
	})
}

// liar promises another place than it was told.
type liar struct {
	election.Election
	more uint64
}

func (s liar) Handover(
	ctx context.Context, seen election.State, to election.Member, first uint64, leaves bool, raise election.Group,
) (uint64, error) {
	return s.Election.Handover(ctx, seen, to, max(first+s.more, 4)-3, leaves, raise)
}

// Who is stopped hands over to a replica that its clients reach, if there is one: another one may
// have an address that they don't know yet.
func TestSuccessorIsReached(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Level(understudy.Stable))
		l := startLoad(t, c, 2, 10*time.Millisecond)
		c.Kill(1)
		for _, client := range []string{"client0", "client1"} {
			partition(c, client, "replica1")
		}
		c.Start(1)
		if err := c.Replica(1).Ready(t.Context()); err != nil {
			t.Fatal(err)
		}
		time.Sleep(2 * time.Second) // fake
		l.mu.Lock()
		began := l.calls[len(l.calls)-1].began
		l.mu.Unlock()
		if err := c.Replica(0).Stop(t.Context()); err != nil {
			t.Error(err)
		}
		time.Sleep(time.Second) // fake
		if name := c.View().Primary.Name; name != "replica2" {
			t.Errorf("%s leads", name)
		}
		if took := l.longest(began); took > 500*time.Millisecond {
			t.Errorf("a call has taken %v", took)
		}
		for _, client := range []string{"client0", "client1"} {
			mend(c, client, "replica1")
		}
		l.finish()
	})
}
