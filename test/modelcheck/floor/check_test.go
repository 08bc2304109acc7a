package floor

import (
	"fmt"
	"slices"
	"strings"
	"testing"
)

// property is a set of violated properties, one bit each.
type property uint8

const (
	tooFewCopies property = 1 << iota
	staleEligible
	noneEligible
	primaryDeposed
	deadlock

	anyProperty = ^property(0)
)

func (s state) violations() property {
	found := s.violation
	if s.count(func(r replica) bool { return r.eligible() && !r.log.has(s.acked|s.effect) }) > 0 {
		found |= staleEligible
	}
	if s.count(replica.eligible) == 0 && !s.revoked {
		found |= noneEligible
	}
	return found
}

// key returns s with the primary first and the backups sorted, so that most states which differ
// only in the replicas' names are explored once.
func (s state) key() state {
	rank := func(r replica) int {
		n := int(r.epoch)<<4 | int(r.log<<2|r.checkpoint)
		for _, flag := range [...]bool{r.down, r.isolated, r.inSync, r.recoverable, r.following, r.retained} {
			if n <<= 1; flag {
				n++
			}
		}
		return n
	}
	a, b := s.replicas[(s.primary+1)%3], s.replicas[(s.primary+2)%3]
	if rank(a) > rank(b) {
		a, b = b, a
	}
	s.replicas, s.primary = [3]replica{s.replicas[s.primary], a, b}, 0
	return s
}

// node is a reachable state, with the step that reached it first.
type node struct {
	state
	parent int32
	actor  int8
	step   string
	before []int32 // the nodes that lead here without a fault
}

func trace(nodes []node, at int) string {
	var steps []string
	for ; at != 0; at = int(nodes[at].parent) {
		steps = append(steps, fmt.Sprintf("%c: %s", 'a'+nodes[at].actor, nodes[at].step))
	}
	slices.Reverse(steps)
	return strings.Join(steps, "; ")
}

// check searches breadth first for a violation of the given properties. It returns the violation
// with a shortest trace, or 0 with the number of states.
func (m model) check(properties property) (property, string) {
	nodes, index := []node{{state: initial()}}, map[state]int{initial().key(): 0}
	var next state
	for at := 0; at < len(nodes); at++ {
		s := nodes[at].state
		if found := s.violations() & properties; found != 0 {
			return found, trace(nodes, at)
		}
		for i := range int8(len(s.replicas)) {
			m.steps(s, i, func(name string, change func(*state, *replica)) {
				next = s
				change(&next, &next.replicas[i])
				if next == s {
					return
				}
				next.normalize()
				key := next.key()
				to, seen := index[key]
				if !seen {
					to, index[key] = len(nodes), len(nodes)
					nodes = append(nodes, node{state: next, parent: int32(at), actor: i, step: name})
				}
				if next.faults == s.faults {
					nodes[to].before = append(nodes[to].before, int32(at))
				}
			})
		}
	}
	if at := m.firstDeadlock(nodes); at >= 0 {
		return deadlock, trace(nodes, at)
	}
	return 0, fmt.Sprintf("%d states", len(nodes))
}

// firstDeadlock returns the first node from which the group cannot finish its writes, or -1.
func (m model) firstDeadlock(nodes []node) int {
	live := make([]bool, len(nodes))
	var queue []int32
	for at, n := range nodes {
		finished := n.serving && n.next > lastWrite && n.acked.has(n.log()) && n.available() >= m.minInSync
		if finished || n.count(replica.eligible) == 0 { // having no electable replica is a separate violation
			live[at], queue = true, append(queue, int32(at))
		}
	}
	for ; len(queue) > 0; queue = queue[1:] {
		for _, at := range nodes[queue[0]].before {
			if !live[at] {
				live[at], queue = true, append(queue, at)
			}
		}
	}
	return slices.Index(live, false)
}

func TestMinInSyncAndPreVotePreserveInvariants(t *testing.T) {
	for _, m := range []model{{2, 4, correct}, {2, 3, neverYield}, {3, 3, correct}} {
		found, report := m.check(anyProperty)
		t.Logf("MinInSync %d, %d faults: %s", m.minInSync, m.maxFaults, report)
		if found != 0 {
			t.Errorf("violated properties: %05b", found)
		}
	}
}

func TestBrokenVariantsAreCaught(t *testing.T) {
	for _, test := range []struct {
		model
		want property
	}{
		{model{2, 2, admissionOnly}, tooFewCopies},
		{model{2, 4, evictBelowFloor}, noneEligible},
		{model{2, 4, evictBeforeAdmit}, noneEligible},
		{model{2, 4, dropFormer}, noneEligible},
		{model{2, 4, forgetFormer}, noneEligible},
		{model{2, 2, releaseRetained}, staleEligible},
		{model{2, 3, joinNeedsStable}, deadlock},
		{model{3, 2, joinNeedsEvicted}, deadlock},
		{model{2, 4, yieldToBehind}, deadlock},
		{model{2, 3, effectWaits}, deadlock},
		{model{2, 2, effectIgnores}, staleEligible},
		{model{2, 2, campaignOnTimer}, primaryDeposed},
		{model{2, 2, peersSuffice}, primaryDeposed},
	} {
		found, report := test.check(test.want)
		t.Logf("%s: %s", test.variant, report)
		if found != test.want {
			t.Errorf("%s: violated properties are %05b, want %05b", test.variant, found, test.want)
		}
	}
}
