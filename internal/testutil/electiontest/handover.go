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

// wantFirst checks the primary, the epoch and the epoch's first order number.
func wantFirst(t *testing.T, s election.State, m election.Member, epoch, first uint64) {
	t.Helper()
	wantPrimary(t, s, m, epoch)
	if s.FirstOrderNum != first {
		t.Errorf("epoch %d starts at order number %d, want %d", epoch, s.FirstOrderNum, first)
	}
}

func handover(t *testing.T, h *harness) {
	nodes, _ := h.bootstrap(t, "a", "b", "c")
	a := nodes[0]
	b := nodes[1]
	c := nodes[2]
	before := a.read()
	second := a.handOver(b.me, 7)
	s := a.read()
	wantFirst(t, s, b.me, second, 7)
	wantInSync(t, s, a.me, b.me, c.me)
	if second <= uint64(before.Revision) || s.Revision != int64(second) || s.InSyncRevision != int64(second) {
		t.Errorf("epoch = %d, want above %d and equal to Revision %d and InSyncRevision %d",
			second, before.Revision, s.Revision, s.InSyncRevision)
	}
	if m, e, err := c.Primary(h.ctx); m != b.me || e != second || err != nil {
		t.Errorf("Primary = %v, %d, %v, want %v in %d", m, e, err, b.me, second)
	}
	_, err := a.Handover(h.ctx, before, c.me, 8, false, election.Group{})
	wantErr(t, "Handover by a former primary", err, election.ErrDeposed)
	_, err = b.Handover(h.ctx, s, b.me, 8, false, election.Group{})
	wantErr(t, "Handover to the primary", err, election.ErrPrimary)

	// Hand back to the same incarnation, which then hands over and leaves the in-sync set.
	third := b.handOver(a.me, 9)
	wantFirst(t, b.read(), a.me, third, 9)
	fourth, err := a.Handover(h.ctx, a.read(), c.me, 10, true, election.Group{Level: "higher"})
	if err != nil {
		t.Fatalf("Handover with removeFormer = %v", err)
	}
	s = c.read()
	raised := testGroup
	raised.Level = "higher"
	if s.Group != raised {
		t.Errorf("the group is %+v, want %+v", s.Group, raised)
	}
	wantFirst(t, s, c.me, fourth, 10)
	wantInSync(t, s, b.me, c.me)

	// An election resets FirstOrderNum.
	fifth := b.elect(fourth)
	s = c.read()
	if s.Group != raised {
		t.Errorf("after an election the group is %+v, want %+v", s.Group, raised)
	}
	wantFirst(t, s, b.me, fifth, 0)
	wantInSync(t, s, b.me)
}

func handoverNeedsASuccessor(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b", "c")
	a := nodes[0]
	b := nodes[1]
	d := h.node(t, "d", 4)
	seen := a.read()
	_, err := a.Handover(h.ctx, seen, d.me, 7, false, election.Group{})
	wantErr(t, "Handover to a replica that is not in sync", err, election.ErrNotInSync)
	_, err = a.Handover(h.ctx, seen, member("b", 9), 7, false, election.Group{})
	wantErr(t, "Handover to another incarnation", err, election.ErrNotInSync)
	a.add(epoch, d.me)
	_, err = a.Handover(h.ctx, seen, b.me, 7, false, election.Group{})
	wantErr(t, "Handover after an in-sync change", err, election.ErrStaleView)
	a.remove(epoch, d.me)
	seen = a.read()
	if err := b.self.Close(h.ctx); err != nil {
		t.Fatal(err)
	}
	for _, seen := range []election.State{seen, a.read()} {
		_, err = a.Handover(h.ctx, seen, b.me, 7, true, election.Group{})
		wantErr(t, "Handover to an unregistered replica", err, election.ErrNotRegistered)
	}
	s := a.read()
	wantFirst(t, s, a.me, epoch, 0)
	wantInSync(t, s, a.me, b.me, nodes[2].me)
}

// The protocol can be raised only if every registered or in-sync replica is known to support it.
func handoverRaisesTheProtocol(t *testing.T, h *harness) {
	a := h.node(t, "a", 1)
	b := h.node(t, "b", 3)
	a.add(a.create(), b.me)
	raise := election.Group{Protocol: testGroup.Protocol + 1, ClientProtocol: 3}
	refused := func(call, name string) {
		t.Helper()
		_, err := a.Handover(h.ctx, a.read(), b.me, 7, false, raise)
		if !errors.Is(err, election.ErrOutdated) || !strings.HasSuffix(err.Error(), ": "+name) {
			t.Errorf("%s: Handover = %v, want ErrOutdated listing %s", call, err, name)
		}
	}
	old := h.node(t, "old", 2)
	refused("an older replica joins", "old")
	if err := old.self.Close(h.ctx); err != nil {
		t.Fatal(err)
	}
	offline := h.node(t, "offline", 5)
	a.add(a.read().Epoch, offline.me)
	if err := offline.self.Close(h.ctx); err != nil {
		t.Fatal(err)
	}
	refused("an in-sync replica is unregistered", "offline")
	a.remove(a.read().Epoch, offline.me)
	if _, err := a.Handover(h.ctx, a.read(), b.me, 7, false, raise); err != nil {
		t.Fatalf("Handover = %v", err)
	}
	want := testGroup
	want.Protocol++
	want.ClientProtocol = raise.ClientProtocol
	if s := a.read(); s.Group != want || s.Primary != b.me {
		t.Errorf("group = %+v, primary = %v; want the raised protocol and b", s.Group, s.Primary)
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
			t.Fatalf("both Handover and Elect failed: %v", errs)
		}
	}
}

// Any in-sync change, even a no-op, invalidates a delayed handover, so the primary can then safely
// resume.
func unknownHandover(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a", "b", "c")
	a := nodes[0]
	b := nodes[1]

	resume := a.HoldNext()
	_, err := a.Handover(h.ctx, a.read(), b.me, 7, false, election.Group{})
	wantUnknown(t, "Handover", err)
	wantPrimary(t, a.read(), a.me, epoch)
	a.add(epoch, a.me)
	resume()
	s := a.read()
	wantFirst(t, s, a.me, epoch, 0)
	wantInSync(t, s, a.me, b.me, nodes[2].me)

	resume = a.HoldNext()
	_, err = a.Handover(h.ctx, a.read(), b.me, 7, false, election.Group{})
	wantUnknown(t, "Handover", err)
	resume()
	wantErr(t, "AddInSync after a handover", a.AddInSync(h.ctx, epoch, a.me), election.ErrDeposed)
	s = a.read()
	wantFirst(t, s, b.me, s.Epoch, 7)
	if s.Epoch <= epoch {
		t.Errorf("epoch = %d, want more than %d", s.Epoch, epoch)
	}
	wantInSync(t, s, a.me, b.me, nodes[2].me)

	// An election also invalidates a delayed handover.
	resume = b.HoldNext()
	_, err = b.Handover(h.ctx, s, a.me, 8, false, election.Group{})
	wantUnknown(t, "Handover", err)
	next := nodes[2].elect(s.Epoch)
	resume()
	wantFirst(t, a.read(), nodes[2].me, next, 0)
}
