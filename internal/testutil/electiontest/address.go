package electiontest

import (
	"errors"
	"slices"
	"testing"

	"github.com/understudy-rpc/understudy/election"
)

func addressOutlivesRegistration(t *testing.T, h *harness) {
	a := h.node(t, "a", 1)
	b := h.node(t, "b", 2)
	outsider := h.node(t, "c", 3)
	want := func(replicas ...election.Replica) {
		t.Helper()
		if got := read(t, h.ctx, a).Unregistered; !slices.Equal(got, replicas) {
			t.Errorf("Unregistered = %+v, want %+v", got, replicas)
		}
	}
	epoch, err := a.Create(h.ctx, election.Group{ID: 1}, a.self)
	wantErr(t, "Create", err, nil)
	wantErr(t, "AddInSync", a.AddInSync(h.ctx, epoch, b.me), nil)
	want()
	wantErr(t, "Close", errors.Join(a.self.Close(h.ctx), b.self.Close(h.ctx), outsider.self.Close(h.ctx)), nil)
	want(a.self.Replica(), b.self.Replica())
	wantErr(t, "RemoveInSync", a.RemoveInSync(h.ctx, epoch, b.me), nil)
	want(a.self.Replica())
}
