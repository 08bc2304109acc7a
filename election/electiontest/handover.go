package electiontest

import (
	"errors"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/election"
)

func (n *node) handOver(to election.Member, first uint64) (epoch uint64) {
	n.t.Helper()
	epoch, err := n.Handover(n.h.ctx, n.read(), to, first, false, election.Group{})
	if err != nil {
		n.t.Fatalf("Handover(%v) = %v", to, err)
	}
	return epoch
}

// wantFirst checks who is primary, and where its epoch starts, as the former one has said.
func wantFirst(t *testing.T, s election.State, m election.Member, epoch, first uint64) {
	t.Helper()
	wantPrimary(t, s, m, epoch)
	if s.FirstOrderNum != first {
		t.Errorf("epoch %d starts at %d, want %d", epoch, s.FirstOrderNum, first)
	}
}

// R14.
func handover(t *testing.T, h *harness) {
	nodes, _ := h.bootstrap(t, "a", "b", "c")
	a, b, c := nodes[0], nodes[1], nodes[2]
	before := a.read()
	second := a.handOver(b.me, 7)
	s := a.read()
	wantFirst(t, s, b.me, second, 7)
	wantInSync(t, s, a.me, b.me, c.me)
	if second <= uint64(before.Revision) || s.Revision != int64(second) || s.InSyncRevision != int64(second) {
		t.Errorf("epoch %d, after revision %d; now that is %d, and the fence %d", second, before.Revision, s.Revision,
			s.InSyncRevision)
	}
	if m, e, err := c.Primary(h.ctx); m != b.me || e != second || err != nil {
		t.Errorf("Primary = %v, %d, %v, want %v in %d", m, e, err, b.me, second)
	}
	_, err := a.Handover(h.ctx, before, c.me, 8, false, election.Group{})
	wantErr(t, "Handover by a former primary", err, election.ErrDeposed)
	_, err = b.Handover(h.ctx, s, b.me, 8, false, election.Group{})
	wantErr(t, "Handover to oneself", err, election.ErrPrimary)

	// And back, in the same incarnation. Who leaves can't be elected any more.
	third := b.handOver(a.me, 9)
	wantFirst(t, b.read(), a.me, third, 9)
	fourth, err := a.Handover(h.ctx, a.read(), c.me, 10, true, election.Group{Level: "higher"})
	if err != nil {
		t.Fatalf("Handover by who leaves = %v", err)
	}
	s = c.read()
	raised := testGroup
	if raised.Level = "higher"; s.Group != raised {
		t.Errorf("the group is %+v, want %+v", s.Group, raised)
	}
	wantFirst(t, s, c.me, fourth, 10)
	wantInSync(t, s, b.me, c.me)

	// Who is elected was promised nothing.
	fifth := b.elect(fourth)
	if s = c.read(); s.Group != raised {
		t.Errorf("after an election the group is %+v, want %+v", s.Group, raised)
	}
	wantFirst(t, s, b.me, fifth, 0)
	wantInSync(t, s, b.me)
}

func handoverNeedsASuccessor(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b", "c")
	a, b, d := nodes[0], nodes[1], h.node(t, "d", 4)
	seen := a.read()
	_, err := a.Handover(h.ctx, seen, d.me, 7, false, election.Group{})
	wantErr(t, "Handover to who isn't in sync", err, election.ErrNotInSync)
	_, err = a.Handover(h.ctx, seen, member("b", 9), 7, false, election.Group{})
	wantErr(t, "Handover to another incarnation", err, election.ErrNotInSync)
	a.add(epoch, d.me)
	_, err = a.Handover(h.ctx, seen, b.me, 7, false, election.Group{})
	wantErr(t, "Handover after a change of who is in sync", err, election.ErrStaleView)
	a.remove(epoch, d.me)
	seen = a.read()
	if err := b.self.Close(h.ctx); err != nil {
		t.Fatal(err)
	}
	for _, seen := range []election.State{seen, a.read()} {
		_, err = a.Handover(h.ctx, seen, b.me, 7, true, election.Group{})
		wantErr(t, "Handover to who isn't registered", err, election.ErrNotRegistered)
	}
	s := a.read()
	wantFirst(t, s, a.me, epoch, 0)
	wantInSync(t, s, a.me, b.me, nodes[2].me)
}

// handoverRaisesTheProtocol only when all who are alive, or may be elected, are known to speak it.
func handoverRaisesTheProtocol(t *testing.T, h *harness) {
	a, b := h.node(t, "a", 1), h.node(t, "b", 3)
	a.add(a.create(), b.me)
	raise := election.Group{Protocol: testGroup.Protocol + 1}
	refused := func(call, name string) {
		t.Helper()
		_, err := a.Handover(h.ctx, a.read(), b.me, 7, false, raise)
		if !errors.Is(err, election.ErrOutdated) || !strings.HasSuffix(err.Error(), ": "+name) {
			t.Errorf("%s: Handover = %v, want %s named", call, err, name)
		}
	}
	old := h.node(t, "old", 2)
	refused("an older replica joins", "old")
	if err := old.self.Close(h.ctx); err != nil {
		t.Fatal(err)
	}
	away := h.node(t, "away", 5)
	a.add(a.read().Epoch, away.me)
	if err := away.self.Close(h.ctx); err != nil {
		t.Fatal(err)
	}
	refused("who is in sync isn't registered", "away")
	a.remove(a.read().Epoch, away.me)
	if _, err := a.Handover(h.ctx, a.read(), b.me, 7, false, raise); err != nil {
		t.Fatalf("Handover = %v", err)
	}
	want := testGroup
	want.Protocol++
	if s := a.read(); s.Group != want || s.Primary != b.me {
		t.Errorf("the group is %+v, and %v leads", s.Group, s.Primary)
	}
}

func handoverOrElection(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b", "c")
	for range 5 {
		s := nodes[0].read()
		var now, next, other *node
		for _, n := range nodes {
			switch {
			case n.me == s.Primary:
				now = n
			case next == nil:
				next = n
			default:
				other = n
			}
		}
		var epochs [2]uint64
		var errs [2]error
		race([]*node{now, other}, func(i int, n *node) {
			if i == 0 {
				epochs[i], errs[i] = n.Handover(h.ctx, s, next.me, 7, false, election.Group{})
			} else {
				epochs[i], errs[i] = n.Elect(h.ctx, n.self, epoch, false)
			}
		})
		s = nodes[0].read()
		switch {
		case errs[0] == nil:
			wantErr(t, "Elect", errs[1], election.ErrElectionLost)
			wantFirst(t, s, next.me, epochs[0], 7)
			epoch = epochs[0]
		case errs[1] == nil:
			wantErr(t, "Handover", errs[0], election.ErrDeposed)
			wantFirst(t, s, other.me, epochs[1], 0)
			epoch = epochs[1]
			other.add(epoch, now.me)
		default:
			t.Fatalf("nobody has won: %v", errs)
		}
	}
}

// A handover that is still on its way can't take place once its primary has changed who is in sync,
// though that has changed nothing: so that one may go on.
func unknownHandover(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b", "c")
	a, b := nodes[0], nodes[1]

	release := a.HoldNext()
	_, err := a.Handover(h.ctx, a.read(), b.me, 7, false, election.Group{})
	wantUnknown(t, "Handover", err)
	wantPrimary(t, a.read(), a.me, epoch)
	a.add(epoch, a.me)
	release()
	s := a.read()
	wantFirst(t, s, a.me, epoch, 0)
	wantInSync(t, s, a.me, b.me, nodes[2].me)

	release = a.HoldNext()
	_, err = a.Handover(h.ctx, a.read(), b.me, 7, false, election.Group{})
	wantUnknown(t, "Handover", err)
	release()
	wantErr(t, "AddInSync after a handover", a.AddInSync(h.ctx, epoch, a.me), election.ErrDeposed)
	s = a.read()
	if wantFirst(t, s, b.me, s.Epoch, 7); s.Epoch <= epoch {
		t.Errorf("epoch %d follows %d", s.Epoch, epoch)
	}
	wantInSync(t, s, a.me, b.me, nodes[2].me)

	// An election settles it, too.
	release = b.HoldNext()
	_, err = b.Handover(h.ctx, s, a.me, 8, false, election.Group{})
	wantUnknown(t, "Handover", err)
	next := nodes[2].elect(s.Epoch)
	release()
	wantFirst(t, a.read(), nodes[2].me, next, 0)
}
