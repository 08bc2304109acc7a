package electiontest

import (
	"testing"

	"github.com/understudy-rpc/understudy/election"
)

// heir registers a process that has, from its disk, the state of an incarnation of that name.
func (h *harness) recoveredNode(t *testing.T, of election.Member, incarnation uint64) *node {
	t.Helper()
	c, r := h.Client(t, group), replica(member(of.Name, incarnation))
	r.RecoveredFrom = of.Incarnation
	self, err := c.Register(h.ctx, r, of)
	if err != nil {
		t.Fatalf("Register(%v) = %v", r, err)
	}
	closeLater(t, self)
	return &node{Client: c, t: t, h: h, self: self, me: r.Member}
}

// D5: an heir is elected in the place of who it was, and removes nobody.
func electRecoveredReplica(t *testing.T, h *harness) {
	nodes, first := h.bootstrap(t, "a", "b", "c")
	a, b, c := nodes[0], nodes[1], nodes[2]
	again := h.recoveredNode(t, b.me, 11)
	s := c.read()
	if r, ok := s.Replica("b"); !ok || r.RecoveredFrom != b.me.Incarnation || !s.Eligible(r) || s.IsInSync(r.Member) {
		t.Errorf("b is registered as %+v, and may stand: %v", r, s.Eligible(r))
	}
	second := again.elect(first)
	s = c.read()
	wantPrimary(t, s, again.me, second)
	wantInSync(t, s, a.me, again.me, c.me)

	// The former primary's heir, and that of who isn't in sync any more.
	former := h.recoveredNode(t, again.me, 12)
	third := former.elect(second)
	wantInSync(t, c.read(), a.me, former.me, c.me)
	former.remove(third, a.me)
	late := h.recoveredNode(t, a.me, 13)
	_, err := late.Elect(h.ctx, late.self, third, false)
	wantErr(t, "Elect of an heir of who was removed", err, election.ErrNotInSync)

	// Who is in sync as itself removes the former primary, unless it wants to keep that.
	fourth, err := c.Elect(h.ctx, c.self, third, true)
	if err != nil {
		t.Fatal(err)
	}
	wantInSync(t, c.read(), former.me, c.me)
	fifth := former.elect(fourth)
	s = c.read()
	wantPrimary(t, s, former.me, fifth)
	wantInSync(t, s, former.me)
}
