package electiontest

import (
	"testing"

	"github.com/understudy-rpc/understudy/election"
)

// recoveredNode registers a replica that has recovered an earlier incarnation's state from disk.
func (h *harness) recoveredNode(t *testing.T, of election.Member, incarnation uint64) *node {
	t.Helper()
	c := h.Client(t, group)
	r := replica(member(of.Name, incarnation))
	r.RecoveredFrom = of.Incarnation
	self, err := c.Register(h.ctx, r, of)
	if err != nil {
		t.Fatalf("Register(%v) = %v", r, err)
	}
	closeLater(t, self)
	return &node{Client: c, t: t, h: h, self: self, me: r.Member}
}

// When a recovered replica is elected, it replaces its earlier incarnation in the in-sync set and
// removes no other member.
func electRecoveredReplica(t *testing.T, h *harness) {
	nodes, first := h.bootstrap(t, "a", "b", "c")
	a := nodes[0]
	b := nodes[1]
	c := nodes[2]
	again := h.recoveredNode(t, b.me, 11)
	s := c.read()
	if r, ok := s.Replica("b"); !ok || r.RecoveredFrom != b.me.Incarnation || !s.Eligible(r) || s.IsInSync(r.Member) {
		t.Errorf("b is registered as %+v, Eligible = %v; want eligible but not in sync", r, s.Eligible(r))
	}
	second := again.elect(first)
	s = c.read()
	wantPrimary(t, s, again.me, second)
	wantInSync(t, s, a.me, again.me, c.me)

	// A recovered primary is eligible, but a recovered replica that was evicted is not.
	former := h.recoveredNode(t, again.me, 12)
	third := former.elect(second)
	wantInSync(t, c.read(), a.me, former.me, c.me)
	former.remove(third, a.me)
	late := h.recoveredNode(t, a.me, 13)
	_, err := late.Elect(h.ctx, late.self, third, false)
	wantErr(t, "Elect after recovering an evicted incarnation", err, election.ErrNotInSync)

	// An ordinary election removes the former primary, unless keepFormer is set.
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
