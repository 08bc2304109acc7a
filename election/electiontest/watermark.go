package electiontest

import (
	"testing"

	"github.com/understudy-rpc/understudy/election"
)

func watermark(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a")
	a := nodes[0]
	revision, want := a.read().InSyncRevision, election.Watermark{Member: a.me, OrderNum: 7}
	if err := a.SetWatermark(h.ctx, want); err != nil {
		t.Fatal(err)
	}
	other := want
	other.Member.Incarnation++
	wantErr(t, "SetWatermark of another incarnation", a.SetWatermark(h.ctx, other), election.ErrNotInSync)
	if s := a.read(); s.Watermark != want || s.Epoch != epoch || s.InSyncRevision != revision {
		t.Errorf("state = %+v, want watermark %+v, epoch %d and InSyncRevision %d", s, want, epoch, revision)
	}
}
