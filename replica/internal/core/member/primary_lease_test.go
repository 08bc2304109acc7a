package member

import (
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// run executes commands of TestMember, separated by commas.
func (g *scriptedGroup) run(commands string) {
	g.t.Helper()
	for command := range strings.SplitSeq(commands, ",") {
		if err := g.do(strings.Fields(command)); err != nil {
			g.t.Fatalf("%s: %v", command, err)
		}
	}
}

// newExpiredGroup returns primary a, whose lease has expired, with in-sync backups b and c.
func newExpiredGroup(t *testing.T) (*scriptedGroup, *Primary) {
	g := &scriptedGroup{t: t, now: time.Second, out: new(strings.Builder), all: map[string]*scriptedReplica{}}
	g.run("bootstrap a, join b, send b, restore b, ack b, add b, join c, send c, restore c, ack c, add c, advance 1m")
	pr := g.primary.m.primary()
	pr.lease.Resign()
	return g, pr
}

func TestLeaseNeedsEchoOfEveryMember(t *testing.T) {
	g, pr := newExpiredGroup(t)
	g.run("send b, ack b")
	if pr.HasLease() {
		t.Error("a majority renewed the lease, although c may have been elected")
	}
	g.run("send c, ack c")
	if !pr.HasLease() {
		t.Error("the echoes of all members did not renew the lease")
	}
	if pr.ConfirmedFor() > 0 {
		t.Error("echoes allow the primary to change the group's record")
	}
}

func TestLeaseCountsFromStamp(t *testing.T) {
	g, pr := newExpiredGroup(t)
	want := g.now + defaults.Lease()
	g.run("send b, advance 100ms, send c, advance 700ms, ack b, ack c")
	if pr.lease.Expiry() != want {
		t.Errorf("the lease ends at %v, want %v", pr.lease.Expiry(), want)
	}
}

func TestLeaseNeedsEchoOfPossibleMembers(t *testing.T) {
	for name, change := range map[string]func(*membership.Tracker, *membership.Peer){
		"being added":   (*membership.Tracker).BeginAdd,
		"being evicted": func(_ *membership.Tracker, p *membership.Peer) { p.SetEvictionUnknown(true) },
		"retained": func(tr *membership.Tracker, p *membership.Peer) {
			tr.Peers.RetainUnanswered(p, nil, membership.Floor{MinInSync: 9})
		},
	} {
		g, pr := newExpiredGroup(t)
		change(pr.Backups.tracker, g.all["c"].stream.peer)
		g.run("send b, ack b")
		if pr.HasLease() {
			t.Errorf("the lease was renewed without a member that is %s", name)
		}
	}
}

func TestLeaseIgnoresInvalidEchoes(t *testing.T) {
	g, pr := newExpiredGroup(t)
	g.run("send b, ack b, send c")
	c := g.all["c"]
	future := c.up.Next()
	otherEpoch := c.up.Next()
	future.Echo++
	otherEpoch.Acknowledgement.Epoch++
	_, _ = c.stream.Receive(future)
	if pr.HasLease() {
		t.Error("a stamp that was never sent renewed the lease")
	}
	_, _ = c.stream.Receive(otherEpoch)
	if pr.HasLease() {
		t.Error("an echo from another epoch renewed the lease")
	}
}

func TestElectedBackupSendsNoEcho(t *testing.T) {
	g, _ := newExpiredGroup(t)
	g.run("send b, elect b")
	if req := g.all["b"].up.Next(); req != nil {
		t.Errorf("the successor sent %v to the old primary", req)
	}
}

func TestSuccessorUsesGroupTimeout(t *testing.T) {
	g, pr := newExpiredGroup(t)
	g.run("open, null, send b")
	view := election.State{Group: election.Group{ID: 7, FailureTimeout: 10 * time.Second}}
	takeover, _, err := g.all["b"].m.BeginTakeover(Election{Epoch: pr.Epoch + 1, View: view, ObservedAt: g.now})
	if err != nil {
		t.Fatal(err)
	}
	if wait := takeover.timeOutSessions([]orderstate.Session{1}); wait <= 20*time.Second {
		t.Errorf("the successor waits %v for a disconnected client, within the old lease of 20s", wait)
	}
}

func TestPauseCountsAgainstLeaseButNotPeers(t *testing.T) {
	g, pr := newExpiredGroup(t)
	g.run("send b, ack b, send c, ack c")
	pr.m.BeginPeriod()
	g.now += 2 * time.Second
	if failed := pr.Backups.CheckMembers(); len(failed) > 0 || pr.HasLease() {
		t.Errorf("after a pause: failed members %v, lease %v; want neither", failed, pr.HasLease())
	}
	for range 5 {
		g.now += defaults.Heartbeat()
		pr.m.BeginPeriod()
	}
	if failed := pr.Backups.CheckMembers(); len(failed) != 2 {
		t.Errorf("failed members %v, want both silent backups", failed)
	}
}
