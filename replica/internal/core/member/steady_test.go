package member

import (
	"errors"
	"testing"
)

const heartbeatRound = "advance 100ms, send b, ack b, send c, ack c"

// newSteadyGroup returns primary a, which has just read the store, with in-sync backups b and c.
func newSteadyGroup(t *testing.T) (*scriptedGroup, *Primary) {
	g, pr := newExpiredGroup(t)
	pr.m.RecordStoreRead(g.now, nil)
	pr.Confirm(g.now, true)
	g.run(heartbeatRound)
	return g, pr
}

func TestEchoesReplaceOnlyUnbrokenReads(t *testing.T) {
	for name, tc := range map[string]struct {
		interrupt func(*scriptedGroup, *Primary)
		trusted   bool
	}{
		"no interruption": {func(*scriptedGroup, *Primary) {}, true},
		"failed read": {func(g *scriptedGroup, pr *Primary) {
			pr.m.RecordStoreRead(g.now, errors.New("unavailable"))
		}, false},
		"pause": {func(g *scriptedGroup, _ *Primary) { g.run("advance 400ms") }, false},
		"one late member": {func(g *scriptedGroup, _ *Primary) {
			for range 4 {
				g.run("advance 100ms, send b, ack b")
			}
		}, false},
	} {
		g, pr := newSteadyGroup(t)
		tc.interrupt(g, pr)
		for range 15 {
			g.run(heartbeatRound)
		}
		if !pr.HasLease() || pr.ConfirmedFor() > 0 {
			t.Errorf("%s: want a lease, but no permission to change the group's record", name)
		}
		if gap := pr.HasRecentGap(); gap == tc.trusted {
			t.Errorf("%s: HasRecentGap = %v", name, gap)
		}
		if trusted := pr.Confirm(g.now, false); trusted != tc.trusted {
			t.Errorf("%s: Confirm without polling the peers = %v, want %v", name, trusted, tc.trusted)
		}
	}
}

func TestBriefReadFailureIsNotDegraded(t *testing.T) {
	g, pr := newSteadyGroup(t)
	unavailable := errors.New("unavailable")
	g.run("advance 2s")
	pr.m.RecordStoreRead(g.now, unavailable)
	if pr.m.storeOutageReason() != "" {
		t.Error("degraded by one immediate failure after a skipped read")
	}
	g.run("advance 1s")
	pr.m.RecordStoreRead(g.now, unavailable)
	if pr.m.storeOutageReason() == "" {
		t.Error("not degraded after a second of failures")
	}
}
