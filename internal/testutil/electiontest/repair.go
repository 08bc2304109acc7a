package electiontest

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/understudy-rpc/understudy/election"
)

// repair checks that Repair restores a record with its epoch, and that the other transactions work
// on the result.
func repair(t *testing.T, h *harness) {
	nodes, first := h.bootstrap(t, "a", "b", "c")
	a := nodes[0]
	b := nodes[1]
	c := nodes[2]
	// restore calls Repair as if b had won an election that the store then lost in a rollback.
	restore := func() election.State {
		t.Helper()
		seen := b.read()
		want := seen
		want.Revision, want.Epoch = seen.Revision+5, uint64(seen.Revision+3)
		want.Primary = b.me
		want.InSync = []election.Member{b.me, c.me}
		want.Versions = replica(b.me).Versions
		want.FirstOrderNum = 0
		want.Skipped = []string{fmt.Sprint("entry", seen.Revision)}
		if err := b.Repair(h.ctx, seen, want); err != nil {
			t.Fatalf("Repair = %v", err)
		}
		wantErr(t, "Repair of an outdated view", b.Repair(h.ctx, seen, want), election.ErrStaleView)
		got := b.read()
		wantPrimary(t, got, b.me, want.Epoch)
		wantInSync(t, got, b.me, c.me)
		if got.InSyncRevision <= want.Revision {
			t.Errorf("InSyncRevision = %d, want more than %d", got.InSyncRevision, want.Revision)
		}
		if !slices.Equal(got.Skipped, want.Skipped) {
			t.Errorf("Skipped = %q, want %q", got.Skipped, want.Skipped)
		}
		return got
	}

	s := restore()
	if p, epoch, err := a.Primary(h.ctx); p != b.me || epoch != s.Epoch || err != nil {
		t.Errorf("Primary = %v, %d, %v; want %v, %d", p, epoch, err, b.me, s.Epoch)
	}
	wantErr(t, "RemoveInSync in the overwritten epoch", a.RemoveInSync(h.ctx, first, c.me), election.ErrDeposed)
	b.add(s.Epoch, a.me)
	_, err := b.Handover(h.ctx, s, c.me, 1, false, election.Group{})
	wantErr(t, "Handover of an outdated view", err, election.ErrStaleView)
	if _, err := b.Handover(h.ctx, b.read(), c.me, 1, false, election.Group{}); err != nil {
		t.Fatalf("Handover = %v", err)
	}

	s = restore()
	c.elect(s.Epoch)
	wantErr(t, "Repair after an election", b.Repair(h.ctx, s, s), election.ErrStaleView)
	for name, change := range map[string]func(*election.State){
		"an earlier epoch":   func(s *election.State) { s.Epoch-- },
		"another group":      func(s *election.State) { s.Group.ID++ },
		"no in-sync primary": func(s *election.State) { s.InSync = nil },
		"a huge revision":    func(s *election.State) { s.Revision += 1 << 62 },
	} {
		seen := c.read()
		want := seen
		change(&want)
		if err := c.Repair(h.ctx, seen, want); !errors.As(err, new(*election.InvalidError)) {
			t.Errorf("Repair with %s = %v, want an InvalidError", name, err)
		}
	}
}

// repairEmptyStore checks that epochs continue above those of a store that was lost.
func repairEmptyStore(t *testing.T, h *harness) {
	a := h.node(t, "a", 1)
	b := h.node(t, "b", 2)
	empty := a.read()
	want := election.State{Revision: 1 << 40, Epoch: 1 << 30, Group: testGroup, Primary: a.me,
		Versions: replica(a.me).Versions, InSync: []election.Member{a.me, b.me}, Replicas: empty.Replicas}
	if err := a.Repair(h.ctx, empty, want); err != nil {
		t.Fatalf("Repair = %v", err)
	}
	wantPrimary(t, a.read(), a.me, want.Epoch)
	second, err := a.Handover(h.ctx, a.read(), b.me, 1, false, election.Group{})
	if err != nil {
		t.Fatalf("Handover = %v", err)
	}
	third := a.elect(second)
	wantPrimary(t, a.read(), a.me, third)
	if second <= uint64(want.Revision) || third <= second {
		t.Errorf("epochs %d and %d do not increase from revision %d", second, third, want.Revision)
	}
}
