package simulation

import (
	"cmp"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// lowBandwidth limits a link to Fault.K Mbit/s. With one host, it limits all that the host sends
// (Mode "out"), receives ("in"), or both.
const lowBandwidth = "bandwidth"

// drawBandwidth gives some plans slow links, and messages that are large enough to fill them. Half
// of the limits begin with another fault, so that they meet its failover or the join that follows.
func (p *Plan) drawBandwidth() {
	d := newRNG(p.Seed, 6600)
	checksLatency := p.Scope == Backup || p.OutageOnly || len(p.Faults) == 0
	if checksLatency || !d.percent(30) {
		return
	}

	for range 1 + d.IntN(3) {
		f := Fault{Kind: lowBandwidth, K: oneOf(d, 1, 1, 2, 5, 20, 100), Mode: oneOf(d, "both", "out", "in"),
			At: d.between(0, p.HealAt/2), For: d.between(time.Second, 7*time.Second)}
		if d.percent(50) {
			other := oneOf(d, p.Faults...)
			f.At = other.At
			f.For += other.For
			f.Shard = other.Shard
		}

		f.Hosts = p.link(d, "primary")
		if p.Scope == Anything && d.percent(60) {
			f.Hosts = []string{oneOf(d, p.client(d), p.readerOrClient(d), "primary", "backup0")}
		}
		p.Faults = append(p.Faults, f)
	}
	slices.SortStableFunc(p.Faults, func(a, b Fault) int { return cmp.Compare(a.At, b.At) })
	p.SizedPct = max(p.SizedPct, oneOf(d, 5, 20))
}

func (n *nemesis) limitBandwidth(f Fault, hosts []string) (undo func()) {
	out := simnet.Link{From: hosts[0]}
	if len(hosts) > 1 {
		out.To = hosts[1]
	}
	set := func(bandwidth int) {
		if f.Mode != "in" {
			n.r.cluster.Network().SetBandwidth(out, bandwidth)
		}
		if f.Mode != "out" {
			n.r.cluster.Network().SetBandwidth(simnet.Link{From: out.To, To: out.From}, bandwidth)
		}
	}

	set(f.K * simnet.Mbit)
	return func() { set(0) }
}
