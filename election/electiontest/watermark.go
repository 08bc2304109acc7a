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

func forcedRecovery(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b")
	a, b := nodes[0], nodes[1]
	unmarked := a.read()
	wantErr(t, "SetForced without a group", a.SetForced(h.ctx, election.State{}, true), election.ErrStaleView)
	if err := a.SetForced(h.ctx, unmarked, true); err != nil {
		t.Fatal(err)
	}
	wantErr(t, "delayed SetForced", a.SetForced(h.ctx, unmarked, false), election.ErrStaleView)
	marked := a.read()
	if _, err := b.Elect(h.ctx, b.self, epoch, true); err != nil {
		t.Fatal(err)
	}
	wantErr(t, "SetForced of a deposed primary", a.SetForced(h.ctx, marked, false), election.ErrStaleView)
	if marked = b.read(); !marked.Group.Forced {
		t.Fatalf("group = %+v, want Forced", marked.Group)
	}
	if err := b.SetForced(h.ctx, marked, false); err != nil {
		t.Fatal(err)
	}
	if s := b.read(); s.Group != testGroup || s.Epoch != marked.Epoch || s.InSyncRevision <= marked.InSyncRevision {
		t.Errorf("state = %+v, want group %+v in epoch %d, with a higher InSyncRevision", s, testGroup, marked.Epoch)
	}
}
