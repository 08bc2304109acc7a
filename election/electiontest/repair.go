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
	a, b, c := nodes[0], nodes[1], nodes[2]
	// restore calls Repair as if b had won an election that the store then lost in a rollback.
	restore := func() election.State {
		t.Helper()
		seen := b.read()
		want := seen
		want.Revision, want.Epoch = seen.Revision+5, uint64(seen.Revision+3)
		want.Primary, want.InSync = b.me, []election.Member{b.me, c.me}
		want.Versions, want.FirstOrderNum = replica(b.me).Versions, 0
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
		"a distant revision": func(s *election.State) { s.Revision += 1 << 30 },
	} {
		seen := c.read()
		want := seen
		change(&want)
		if err := c.Repair(h.ctx, seen, want); !errors.As(err, new(*election.InvalidError)) {
			t.Errorf("Repair with %s = %v, want an InvalidError", name, err)
		}
	}
}
