package membership

import (
	"errors"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

var (
	quorumCommit = Floor{MinInSync: 2, JournalsMayLag: true, QuorumCommit: true}
	floorOfThree = Floor{MinInSync: 3, JournalsMayLag: true, QuorumCommit: true}
	diskQuorum   = Floor{MinInSync: 2, JournalsMayLag: true}
)

// In each step, a flow orders 20 entries.
const (
	stepInterval = 100 * ms
	stepEntries  = 20
)

// rates are the entries that a peer receives, syncs and executes in each step.
type rates struct{ link, disk, cpu orderstate.OrderNum }

var (
	healthy  = rates{100, 100, 100}
	thinLink = rates{15, 100, 100}
	slowDisk = rates{100, 15, 100}
	slowCPU  = rates{100, 100, 15}
)

// A flow is a group under a constant load, whose peers b and c follow at their own rates.
type flow struct {
	*group
	rates, positions map[string]rates
	catchingUp       bool // c replays its spool
}

func newFlow(t *testing.T, f Floor, b, c rates, inSync ...string) *flow {
	g := newGroup(t, f, inSync...)
	g.in.MaxLogEntries = 1 << 20
	g.in.MaxLogBytes = 1 << 30
	g.in.RetryBufferBytes = 1 << 30
	return &flow{group: g, rates: map[string]rates{"b": b, "c": c}, positions: map[string]rates{}}
}

// newJoin returns a flow in which c is a joiner that is catching up.
func newJoin(t *testing.T, f Floor, c rates) *flow {
	g := newFlow(t, f, healthy, c, "b")
	g.Connect(Hello{Member: member("c")}, g.in)
	g.catchingUp = true
	return g
}

// step advances the time, and delivers a message of each peer. It returns the resulting actions.
func (g *flow) step() (actions []Action) {
	g.in.Now += stepInterval
	for range stepEntries {
		g.order.Open(orderstate.Nonce{byte(g.in.Executed), byte(g.in.Executed >> 8), 1}, 1, nil, 1)
		g.in.Executed++
	}
	last := g.order.Last()
	g.order.SetDurable(1, last)

	for _, name := range []string{"b", "c"} {
		at := g.positions[name]
		at.link = min(at.link+g.rates[name].link, last)
		at.disk = min(at.disk+g.rates[name].disk, at.link)
		at.cpu = min(at.cpu+g.rates[name].cpu, at.link)
		g.positions[name] = at

		report := Report{Restored: true, Executed: at.cpu, Received: at.link, Sent: last,
			CatchingUp: g.catchingUp && name == "c"}
		g.Report(g.peer(name), report, g.in.Executed, g.in.Now)
		r, _ := g.Acknowledge(g.peer(name), Ack{UpTo: at.disk, Held: at.link, HasClients: true}, g.in.Floor)
		g.UpdateQuorum(g.in.Floor, g.in.Now)
		actions = append(actions, r.Actions...)
	}
	actions = append(actions, g.CheckMembers(g.in).Actions...)
	return append(actions, g.CheckJoiners(g.in).Actions...)
}

// firstAction steps until there is an action, or for the given time. It reports whether the primary
// has paced itself to a backup meanwhile.
func (g *flow) firstAction(limit time.Duration) (a *Action, wasPaced bool) {
	for range limit / stepInterval {
		actions := g.step()
		_, limited := g.Credit(g.in.Executed, g.in.Now)
		wasPaced = wasPaced || limited
		if len(actions) > 0 {
			return &actions[0], wasPaced
		}
	}
	return nil, wasPaced
}

func TestOnlyASkippedThinLinkIsNotPaced(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		floor     Floor
		b, c      rates
		wantPaced bool
		wantCause error // of the eviction, if there is one
	}{
		"thin link":          {quorumCommit, healthy, thinLink, false, ErrThinLink},
		"barely thin link":   {quorumCommit, healthy, rates{19, 100, 100}, false, ErrThinLink},
		"sufficient link":    {quorumCommit, healthy, rates{21, 100, 100}, false, nil},
		"slow disk":          {quorumCommit, healthy, slowDisk, false, ErrFallingBehind},
		"slow execution":     {quorumCommit, healthy, slowCPU, true, nil},
		"slower than link":   {quorumCommit, healthy, rates{19, 100, 15}, true, ErrThinLink},
		"two thin links":     {quorumCommit, thinLink, thinLink, true, nil},
		"two slow backups":   {quorumCommit, slowCPU, thinLink, true, ErrThinLink},
		"floor of three":     {floorOfThree, healthy, thinLink, true, nil},
		"without the option": {diskQuorum, healthy, thinLink, true, nil},
	} {
		g := newFlow(t, tc.floor, tc.b, tc.c, "b", "c")
		a, wasPaced := g.firstAction(time.Minute)

		var cause error
		if a != nil {
			cause = a.Cause
		}
		if wasPaced != tc.wantPaced || !errors.Is(cause, tc.wantCause) {
			t.Errorf("%s: paced %v, evicted for %v; want %v, %v", name, wasPaced, cause, tc.wantPaced, tc.wantCause)
		}
	}
}

func TestThinLinkIsEvictedBeforeABufferIsFull(t *testing.T) {
	t.Parallel()
	for name, shrink := range map[string]func(*Input){
		"retry buffer": func(in *Input) { in.RetryBufferBytes = 1 },
		"log":          func(in *Input) { in.MaxLogEntries = 100 },
	} {
		g := newFlow(t, quorumCommit, healthy, thinLink, "b", "c")
		shrink(&g.in)
		if a, _ := g.firstAction(time.Second); a != nil {
			t.Errorf("%s: a lag of a quarter second has caused %+v", name, a)
		}
		if a, _ := g.firstAction(3 * time.Second); a == nil || !errors.Is(a.Cause, ErrThinLink) {
			t.Errorf("%s: a lag of a second has caused %+v, want an eviction", name, a)
		}
	}
}

func TestJoinerIsThrottledForItsLinkOnlyIfNeeded(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		floor  Floor
		joiner rates
		want   Kind
	}{
		"thin link":          {quorumCommit, thinLink, Drop},
		"slow execution":     {quorumCommit, slowCPU, Throttle},
		"below the floor":    {floorOfThree, thinLink, Throttle},
		"without the option": {diskQuorum, thinLink, Throttle},
	} {
		// The log reaches a quarter of the lower limit at once, and of the higher one after 10 s.
		for _, maxEntries := range []int{100, 8000} {
			g := newJoin(t, tc.floor, tc.joiner)
			g.in.MaxLogEntries = maxEntries
			a, _ := g.firstAction(time.Minute)
			if a == nil || a.Kind != tc.want {
				t.Errorf("%s, %d entries: got %+v, want the action %d", name, maxEntries, a, tc.want)
			} else if a.Kind == Drop && !errors.Is(a.Cause, ErrThinLink) {
				t.Errorf("%s, %d entries: the cause is %v", name, maxEntries, a.Cause)
			}
		}
	}
}

// Its link may suffice once the checkpoint has arrived.
func TestJoinerMayLagWhileTheLogHasSpace(t *testing.T) {
	t.Parallel()
	g := newJoin(t, quorumCommit, thinLink)
	if a, _ := g.firstAction(30 * time.Second); a != nil {
		t.Errorf("got %+v, want no action", a)
	}
}

// The joiner has replayed all that it has received, and so reports that it has caught up.
func TestJoinerBehindAThinLinkIsNotRequired(t *testing.T) {
	t.Parallel()
	for link, want := range map[rates]Kind{thinLink: Drop, healthy: Admit} {
		g := newJoin(t, quorumCommit, thinLink)
		g.firstAction(4 * time.Second)

		g.catchingUp = false
		g.rates["c"] = link
		if a, _ := g.firstAction(time.Minute); a == nil || a.Kind != want {
			t.Errorf("%+v: got %+v, want the action %d", link, a, want)
		}
	}
}

// A joiner with a small state catches up at once. Its rounds are then short at first, and grow.
func TestJoinerThatFallsBehindDelaysCallsAtMostOneSecond(t *testing.T) {
	t.Parallel()
	var longestWait time.Duration
	for link := orderstate.OrderNum(1); link < stepEntries; link++ {
		g := newJoin(t, quorumCommit, rates{link, 100, 100})
		g.catchingUp = false
		if a, _ := g.firstAction(time.Minute); a == nil || a.Kind != Admit {
			continue
		}

		lacking := g.order.Last() - g.positions["c"].link
		wait := time.Duration(lacking) * stepInterval / time.Duration(link)
		longestWait = max(longestWait, wait)

		carriesTwoThirds := 3*link >= 2*stepEntries
		if !carriesTwoThirds || wait > time.Second {
			t.Errorf("a joiner that receives %d of %d entries is required, and calls wait %v", link, stepEntries, wait)
		}
	}

	if longestWait == 0 {
		t.Error("no joiner was admitted while it lacked entries, so the test has checked no wait")
	}
}

func TestThinLinkGetsALongProbationAtOnce(t *testing.T) {
	t.Parallel()
	g := newGroup(t, quorumCommit, "b", "c")
	g.Connect(Hello{Member: member("c"), Process: 1}, g.in)
	if _, probation := g.FinishEviction(member("c"), ErrThinLink, g.in.Now); probation != 20*time.Second {
		t.Errorf("the probation is %v, want 20s", probation)
	}
}
