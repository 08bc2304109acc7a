package electiontest

import (
	"errors"
	"testing"

	"github.com/understudy-rpc/understudy/election"
)

// Create replaces only the group named in Replaces, and only once that group is down.
func replaceGroup(t *testing.T, h *harness) {
	a := h.node(t, "a", 1)
	b := h.node(t, "b", 2)
	c := h.node(t, "c", 3)
	first := a.create()
	if err := a.AddInSync(h.ctx, first, b.me); err != nil {
		t.Fatal(err)
	}
	before := a.read()
	if before.InSyncRevision <= int64(first) {
		t.Errorf("epoch %d: InSyncRevision = %d after AddInSync, want it above the epoch", first, before.InSyncRevision)
	}
	other := election.Group{ID: 7, Level: testGroup.Level}
	_, err := c.Create(h.ctx, other.Replacing(6, election.Group{}), c.self)
	wantErr(t, "Create replacing the wrong group ID", err, election.ErrExists)
	_, err = c.Create(h.ctx, other.Replacing(testGroup.ID, before.Group), c.self)
	wantErr(t, "Create replacing a live group", err, election.ErrAlive)
	for _, n := range []*node{a, b} {
		if err := n.self.Close(h.ctx); err != nil {
			t.Fatal(err)
		}
	}
	b = h.node(t, "b", 4) // a new incarnation, which is not in sync
	epoch, err := b.Create(h.ctx, other.Replacing(testGroup.ID, before.Group), b.self)
	if err != nil {
		t.Fatalf("Create replacing a dead group: %v", err)
	}
	s := b.read()
	wantPrimary(t, s, b.me, epoch)
	wantInSync(t, s, b.me)
	if s.Group.ID != 7 || !s.Group.HasReplaced(testGroup.ID) || s.Group.HasReplaced(7) ||
		s.InSyncRevision != int64(epoch) {
		t.Errorf("got group %+v, InSyncRevision %d; want the replacement at %d", s.Group, s.InSyncRevision, epoch)
	}
	wantErr(t, "AddInSync with the old group's epoch", a.AddInSync(h.ctx, first, c.me), election.ErrDeposed)
	_, err = c.Create(h.ctx, other.Replacing(testGroup.ID, election.Group{}), c.self)
	wantErr(t, "Create replacing an already replaced group", err, election.ErrExists)
	// A second replacement lists both predecessors.
	if err := b.self.Close(h.ctx); err != nil {
		t.Fatal(err)
	}
	third := election.Group{ID: 8}.Replacing(7, s.Group)
	if _, err := c.Create(h.ctx, third, c.self); err != nil {
		t.Fatal(err)
	}
	if g := c.read().Group; !g.HasReplaced(7) || !g.HasReplaced(testGroup.ID) {
		t.Errorf("group = %+v, want both predecessors in Replaces", g)
	}
}

func allowCreateOnce(t *testing.T, h *harness) {
	c := h.Client(t, group)
	running := h.node(t, "a", 1)
	if err := c.AllowCreate(h.ctx); !errors.Is(err, election.ErrAlive) {
		t.Fatalf("AllowCreate with a registered replica = %v, want ErrAlive", err)
	}
	if err := errors.Join(running.self.Close(h.ctx), c.AllowCreate(h.ctx)); err != nil {
		t.Fatal(err)
	}
	first := h.node(t, "b", 2)
	if err := c.AllowCreate(h.ctx); err != nil || !first.read().MayCreate {
		t.Fatalf("a repeated AllowCreate = %v, and MayCreate = %v", err, first.read().MayCreate)
	}
	first.create()
	if err := c.AllowCreate(h.ctx); !errors.Is(err, election.ErrExists) || first.read().MayCreate {
		t.Errorf("after Create: AllowCreate = %v, MayCreate = %v; want ErrExists, false", err, first.read().MayCreate)
	}
}
