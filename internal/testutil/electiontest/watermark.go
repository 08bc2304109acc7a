package electiontest

import (
	"testing"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
)

func watermark(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a")
	a := nodes[0]
	revision := a.read().InSyncRevision
	want := election.Watermark{Member: a.me, OrderNum: 7}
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
	a := nodes[0]
	b := nodes[1]
	unmarked := a.read()
	wantErr(t, "Configure without a group", a.Configure(h.ctx, election.State{}, record.Forced(true)),
		election.ErrStaleView)
	if err := a.Configure(h.ctx, unmarked, record.Forced(true)); err != nil {
		t.Fatal(err)
	}
	wantErr(t, "delayed Configure", a.Configure(h.ctx, unmarked, record.Forced(false)), election.ErrStaleView)
	marked := a.read()
	if _, err := b.Elect(h.ctx, b.self, epoch, true); err != nil {
		t.Fatal(err)
	}
	wantErr(t, "Configure of a deposed primary", a.Configure(h.ctx, marked, record.Forced(false)),
		election.ErrStaleView)
	marked = b.read()
	if !marked.Group.Forced {
		t.Fatalf("group = %+v, want Forced", marked.Group)
	}
	if err := b.Configure(h.ctx, marked, record.Forced(false)); err != nil {
		t.Fatal(err)
	}
	if s := b.read(); s.Group != testGroup || s.Epoch != marked.Epoch || s.InSyncRevision <= marked.InSyncRevision {
		t.Errorf("state = %+v, want group %+v in epoch %d, with a higher InSyncRevision", s, testGroup, marked.Epoch)
	}
}
