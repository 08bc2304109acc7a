package simulation

import (
	"context"
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy/election"
)

// This file has primaries that hand over, which is no fault, and what befalls them just then.

// handovers draws some, a part of them of primaries that are stopped; and for half of them that
// somebody dies, or a transaction is held up, within the milliseconds that one takes.
func (p *Plan) handovers(d dice) {
	for range 1 + d.IntN(4) {
		f := Fault{At: d.between(50*time.Millisecond, p.Heal), Kind: "handover", Hosts: []string{"primary"},
			Way: oneOf(d, "", "", fmt.Sprintf("replica%d", d.IntN(p.Replicas)))}
		if d.percent(30) {
			f.Kind, f.For, f.Way = "stop", d.between(100*time.Millisecond, 2*time.Second), ""
		}
		p.Faults = append(p.Faults, f)
		if d.percent(50) {
			continue
		}
		then := Fault{At: f.At + d.between(0, oneOf(d, 2*time.Millisecond, 150*time.Millisecond)),
			For:  d.between(20*time.Millisecond, 2*time.Second),
			Kind: oneOf(d, "crash", "crash", "store hold", "pause"), Hosts: []string{oneOf(d, "primary", "backup0")}}
		p.Faults = append(p.Faults, then)
	}
}

// handOver lets a primary hand over to a replica, or to whom it chooses. Nobody waits for it.
func (n *nemesis) handOver(i int, to string) func() {
	if n.isCrashed(i) {
		return nil
	}
	r := n.r.cluster.Replica(i)
	n.r.group.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		defer cancel()
		err := r.Handover(ctx, to)
		if err == nil {
			n.r.coverage.add(handedOver, 1)
		}
		n.r.trace("       replica%d has handed over to %q: %v", i, to, err)
	})
	return func() {}
}

const (
	handedOver      = "a primary has handed over"
	handedOverAtEnd = "a primary was stopped, and has handed over"
)

// Handover implements election.Election.
func (w weathered) Handover(
	ctx context.Context, seen election.State, to election.Member, first uint64, leaves bool, raise election.Group,
) (epoch uint64, err error) {
	err = w.change(ctx, "handover", func() error {
		epoch, err = w.Election.Handover(ctx, seen, to, first, leaves, raise)
		return err
	})
	return epoch, err
}
