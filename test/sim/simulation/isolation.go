package simulation

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// isolate is the fault that resets the connections between Hosts[:K] and Hosts[K:]. All hosts keep
// their access to the store.
const isolate = "isolate"

// The values of Fault.Mode for isolate.
const (
	refuseBoth     = "refuse"          // both ends see the reset, and all dials are refused
	refuseOutbound = "refuse outbound" // only the dials of Hosts[:K] are refused
	resetOneEnd    = "reset one end"   // only Hosts[:K] see the reset, and dials succeed
	resetAndDrop   = "reset and drop"  // only Hosts[:K] see the reset, and all traffic is dropped
)

const healthyPrimary = "the primary stayed healthy under network faults"

// drawIsolation adds asymmetric resets to some plans. From half of those it removes every fault
// that affects the primary's health, so that checkHealthyPrimary applies to them.
func (p *Plan) drawIsolation(d rng) {
	if p.Scope != Anything || p.Hostile || p.Second != nil || !d.percent(50) {
		return
	}
	if d.percent(50) {
		p.Faults = slices.DeleteFunc(p.Faults, Fault.affectsPrimary)
	}
	for range 1 + d.IntN(2) {
		f := Fault{
			Kind: isolate, Mode: oneOf(d, refuseBoth, refuseBoth, refuseOutbound, resetOneEnd, resetAndDrop),
			At: d.between(50*time.Millisecond, p.HealAt/2), For: d.between(100*time.Millisecond, 5*time.Second),
			K: oneOf(d, 1, 1+d.IntN(p.Replicas-1)),
		}
		for _, i := range d.Perm(p.Replicas - 1) {
			f.Hosts = append(f.Hosts, fmt.Sprintf("backup%d", i))
		}
		f.Hosts = append(f.Hosts, "primary")
		cutOff := oneOf(d, 100, 100, 50, 0)
		for i := range p.Clients + boolToInt(p.Reader) {
			if d.percent(cutOff) {
				f.Hosts = append(f.Hosts, fmt.Sprintf("client%d", i))
			}
		}
		p.Faults = append(p.Faults, f)
	}
	slices.SortStableFunc(p.Faults, func(a, b Fault) int { return cmp.Compare(a.At, b.At) })
}

// isolate starts an isolate fault, and returns the function that heals it.
func (n *nemesis) isolate(mode string, side, rest []string) (heal func()) {
	network := n.r.cluster.Network()
	var links []simnet.Link
	for _, host := range side {
		for _, other := range rest {
			out := simnet.Link{From: host, To: other}
			in := simnet.Link{From: other, To: host}
			links = append(links, out, in)
			switch mode {
			case refuseBoth:
				network.Refuse(out)
				network.Refuse(in)
			case refuseOutbound:
				network.Refuse(out)
			case resetOneEnd:
				network.ResetEnd(host, other)
			case resetAndDrop:
				network.ResetEnd(host, other)
				network.Partition(out)
				network.Partition(in)
			default:
				panic("simulation: unknown isolation mode: " + mode)
			}
		}
	}
	return func() {
		for _, l := range links {
			network.Heal(l)
		}
	}
}

// affectsPrimary reports whether a fault may end or pause a process, change the store's data, move
// the primary, or separate it from the store or a client. It returns true for unlisted kinds.
func (f Fault) affectsPrimary() bool {
	notBackup := func(role string) bool { return !strings.HasPrefix(role, "backup") }
	switch f.Kind {
	case "clock jump", lowBandwidth:
		return false
	case isolate:
		return slices.ContainsFunc(f.Hosts[:f.K], notBackup)
	case "drop", "reset", "slow":
		return notBackup(f.Hosts[0]) && notBackup(f.Hosts[1])
	case "partition", "store partition", "late commit", "store slow", "store hangs":
		return slices.ContainsFunc(f.Hosts, notBackup)
	}
	return true
}

// checkHealthyPrimary checks that nothing is lost, at any level, while no process has died or
// paused, the store keeps its data, and the primary reaches the store and its clients.
func (v *verifier) checkHealthyPrimary() {
	p := v.rec.Plan
	if p.Hostile || p.Second != nil || p.Disaster != nil || slices.ContainsFunc(p.Faults, Fault.affectsPrimary) {
		return
	}
	v.rec.Coverage.add(healthyPrimary, 1)
	for _, c := range v.rec.Calls {
		missing := c.Outcome == Accepted && !c.Request.Read && v.index[c.Request.ID] == 0
		if missing || c.Code == codes.DataLoss {
			v.failf("healthy primary: acknowledged data was lost: %v", c)
		}
	}
	for _, t := range v.rec.Streams {
		if t.Code() == codes.DataLoss {
			v.failf("healthy primary: acknowledged data was lost: %v", t)
		}
	}
}
