package membership

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/timeouts"
	"github.com/understudy-rpc/understudy/orderstate"
)

const ms = time.Millisecond

// group is a primary with in-sync, connected backups.
type group struct {
	*Tracker
	in Input
}

func member(name string) record.Member { return record.Member{Name: name, Incarnation: 1} }

func newGroup(t *testing.T, f Floor, backups ...string) *group {
	t.Helper()
	g := &group{in: Input{Now: time.Second, Floor: f, Serving: true, MaxLogBytes: 1 << 20, MaxLogEntries: 100}}
	peers := Peers{}
	var ids []orderstate.Replica
	for _, name := range backups {
		ids = append(ids, peers.AddInSync(member(name)).ID)
	}
	h, err := orderstate.NewHistory(0, 0, nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	order, err := orderstate.NewPrimary(h, 1, 0, ids, 0)
	if err != nil {
		t.Fatal(err)
	}
	g.Tracker, _ = NewTracker(order, peers, timeouts.Set{}, g.in.Now)
	for _, name := range backups {
		g.Connect(Hello{Member: member(name)}, g.in)
	}
	return g
}

func (g *group) peer(name string) *Peer { return g.Peers.Get(member(name)) }

// heartbeat delivers a report and an acknowledgement of the whole log.
func (g *group) heartbeat(name string, r Report) Result {
	r.Restored = true
	g.Report(g.peer(name), r, g.in.Executed, g.in.Now)
	result, _ := g.Acknowledge(g.peer(name), Ack{UpTo: g.order.Last(), HasClients: true}, g.in.Floor)
	return result
}

// check runs CheckMembers and describes the actions.
func (g *group) check() string {
	var all []string
	for _, a := range g.CheckMembers(g.in).Actions {
		verb := map[Kind]string{Evict: "evict", Retain: "retain", Resume: "resume", Expel: "expel",
			Reset: "reset"}[a.Kind]
		all = append(all, fmt.Sprint(verb, " ", a.Peer.Member.Name))
	}
	slices.Sort(all)
	return strings.Join(all, ", ")
}

func TestFailedBackupIsRetainedIfTooFewAreResponsive(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		floor   Floor
		silence time.Duration // of c; b has failed
		unknown bool          // c has an eviction with an unknown outcome
		want    string
	}{
		"no floor":                    {floor: Floor{}, silence: 600 * ms, want: "evict b, evict c"},
		"another is responsive":       {floor: Floor{MinInSync: 2}, silence: 250 * ms, want: "evict b"},
		"another is late":             {floor: Floor{MinInSync: 2}, silence: 251 * ms, want: "reset b, retain b"},
		"another may be evicted":      {floor: Floor{MinInSync: 2}, unknown: true, want: "reset b, retain b"},
		"floor of three":              {floor: Floor{MinInSync: 3}, want: "reset b, retain b"},
		"stopping":                    {floor: Floor{Stopping: true}, silence: 600 * ms, want: "retain b, retain c"},
		"stopping with a good backup": {floor: Floor{Stopping: true}, want: "evict b"},

		"both have failed": {floor: Floor{MinInSync: 2}, silence: 600 * ms,
			want: "reset b, reset c, retain b, retain c"},
	} {
		g := newGroup(t, tc.floor, "b", "c")
		g.in.Now += 600*ms - tc.silence
		g.heartbeat("c", Report{})
		g.peer("c").SetEvictionUnknown(tc.unknown)
		g.in.Now += tc.silence
		if got := g.check(); got != tc.want {
			t.Errorf("%s: got %q, want %q", name, got, tc.want)
		}
	}
}

func TestRetentionEndsWhenTheMemberResumesOrIsReplaced(t *testing.T) {
	t.Parallel()
	for want, event := range map[string]func(*group){
		"reset b":  func(*group) {},
		"resume b": func(g *group) { g.heartbeat("b", Report{}) },
		"evict b": func(g *group) {
			joiner := g.Connect(Hello{Member: member("c")}, g.in)
			if r := g.heartbeat("c", Report{}); !r.Required || !g.MayAdmit(joiner, 0, true, g.in) {
				t.Errorf("the joiner was not admitted: %+v", r)
			}
			g.BeginAdd(joiner)
			g.FinishAdd(joiner)
		},
	} {
		g := newGroup(t, Floor{MinInSync: 2}, "b")
		g.in.Now += time.Second
		if got := g.check(); got != "reset b, retain b" || !g.MustRefuseCalls(g.in.Floor) {
			t.Fatalf("got %q, want b retained and calls refused", got)
		}
		event(g)
		if got := g.check(); got != want || g.MustRefuseCalls(g.in.Floor) != (want == "reset b") {
			t.Errorf("got %q, refusing calls %v; want %q", got, g.MustRefuseCalls(g.in.Floor), want)
		}
	}
}

// A backup's log can also be full because another replica blocks compaction. That is not its fault.
func TestBackupWithFullLogIsEvictedOnlyIfLagging(t *testing.T) {
	t.Parallel()
	g := newGroup(t, Floor{}, "b")
	g.order.Open(orderstate.Nonce{1}, 1, nil, 1)
	g.in.Executed = 1
	g.Report(g.peer("b"), Report{Restored: true, LogFull: true}, 1, g.in.Now)
	if err := g.checkProgress(g.peer("b"), g.in); err != nil {
		t.Errorf("checkProgress with all stable entries executed = %v, want nil", err)
	}
	g.heartbeat("b", Report{LogFull: true})
	if err := g.checkProgress(g.peer("b"), g.in); err != nil {
		t.Errorf("checkProgress with an entry that became stable after the report = %v, want nil", err)
	}
	g.heartbeat("b", Report{LogFull: true})
	if err := g.checkProgress(g.peer("b"), g.in); !errors.Is(err, ErrBacklogFull) {
		t.Errorf("checkProgress of a lagging backup = %v, want ErrBacklogFull", err)
	}
	if got := g.check(); got != "" || !g.MustDelay(g.in) {
		t.Errorf("got %q, want calls delayed for the last backup", got)
	}
}

func TestOneBackupAtATimeMayPause(t *testing.T) {
	t.Parallel()
	g := newGroup(t, Floor{}, "b", "c")
	g.heartbeat("b", Report{WantsPause: true})
	g.heartbeat("c", Report{WantsPause: true})
	if !g.peer("b").MayPause() || g.peer("c").MayPause() {
		t.Error("want a permission for b only")
	}
	g.heartbeat("b", Report{})
	g.heartbeat("c", Report{WantsPause: true})
	if !g.peer("c").MayPause() {
		t.Error("c has no permission after b has finished")
	}
}

// The primary may be unable to evict a silent backup, or have a long failure timeout.
func TestSilentBackupLimitsNoCalls(t *testing.T) {
	t.Parallel()
	g := newGroup(t, Floor{}, "b")
	for i := range orderstate.OrderNum(3) {
		g.in.Now += backlogInterval
		g.in.Executed = 100 * (i + 1)
		g.heartbeat("b", Report{Executed: g.in.Executed / 2})
	}
	if _, limited := g.Credit(g.in.Executed, g.in.Now); !limited {
		t.Error("a slow backup does not limit the calls")
	}
	if _, limited := g.Credit(g.in.Executed, g.in.Now+time.Second); limited {
		t.Error("a silent backup limits the calls")
	}
}

func TestPacedBackupMayBeManyEntriesBehind(t *testing.T) {
	t.Parallel()
	g := newGroup(t, Floor{}, "b", "c")
	for i := range 600 {
		g.order.Open(orderstate.Nonce{byte(i), byte(i >> 8), 1}, 1, nil, 1)
		g.in.Executed++
		if g.in.Executed%200 == 0 {
			g.in.Now += backlogInterval
			g.heartbeat("b", Report{Executed: g.in.Executed / 2})
			g.heartbeat("c", Report{Executed: g.in.Executed})
		}
	}
	if _, limited := g.Credit(g.in.Executed, g.in.Now); g.check() != "" || !limited {
		t.Errorf("got %q, want limited calls instead of an eviction", g.check())
	}
}

func TestStoppingPrimaryRevokesNoMemberForJoiner(t *testing.T) {
	t.Parallel()
	for _, stopping := range []bool{false, true} {
		g := newGroup(t, Floor{MinInSync: 2, Stopping: stopping}, "b")
		g.order.Open(orderstate.Nonce{1}, 1, nil, 1) // an entry that b lacks
		g.in.SnapshotNeedsHandlers = true
		g.in.EffectWaits = true
		g.in.Now += time.Second
		g.check() // retains b

		joiner := g.Connect(Hello{Member: member("c")}, g.in)
		joiner.RecordSnapshotRequest(g.in.Now)
		g.in.Now += blockedSnapshotTimeout + ms
		g.Report(joiner, Report{}, g.in.Executed, g.in.Now)
		if got := g.check(); strings.Contains(got, "evict b") == stopping {
			t.Errorf("stopping = %v: got %q, want b evicted only if the primary keeps running", stopping, got)
		}
	}
}

// A backup gets as much time for an entry as the primary has needed. That allowance must end even
// if the backup is always one entry behind, as under load.
func TestAllowanceForASlowEntryEndsUnderLoad(t *testing.T) {
	t.Parallel()
	g := newGroup(t, Floor{}, "b")
	order := func() { g.order.Open(orderstate.Nonce{byte(g.order.Last()), 1}, 1, nil, 1) }
	report := func(d time.Duration, executed orderstate.OrderNum) {
		for end := g.in.Now + d; g.in.Now < end; g.in.Now += 100 * ms {
			g.heartbeat("b", Report{Executed: executed})
		}
	}

	// The primary needs a minute for entry 1, and the backup then needs as long.
	order()
	report(time.Minute, 0)
	g.in.Executed++
	order()
	g.in.Executed++
	report(time.Minute, 0)
	if got := g.check(); got != "" {
		t.Fatalf("during the slow entry: got %q, want no action", got)
	}

	for range 5 {
		order()
		g.in.Executed++
		report(100*ms, g.in.Executed-1)
	}
	report(6*time.Second, g.in.Executed-1)
	if got := g.check(); got != "evict b" {
		t.Errorf("after 6 s without progress: got %q, want an eviction", got)
	}
}
