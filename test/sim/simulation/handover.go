package simulation

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/election"
)

// drawHandovers adds handovers and graceful stops of the primary. Half of them overlap with a
// crash, a pause or a delayed store transaction.
func (p *Plan) drawHandovers(d rng) {
	for range 1 + d.IntN(4) {
		f := Fault{At: d.between(50*time.Millisecond, p.HealAt), Kind: "handover", Hosts: []string{"primary"},
			Mode: oneOf(d, "", "", fmt.Sprintf("replica%d", d.IntN(p.Replicas)))}
		if d.percent(30) {
			f.Kind, f.For, f.Mode = "stop", d.between(100*time.Millisecond, 2*time.Second), ""
		}
		p.Faults = append(p.Faults, f)
		if d.percent(50) {
			continue
		}
		then := Fault{At: f.At + d.between(0, oneOf(d, 2*time.Millisecond, 150*time.Millisecond)),
			For:  d.between(20*time.Millisecond, 2*time.Second),
			Kind: oneOf(d, "crash", "crash", "late commit", "pause"), Hosts: []string{oneOf(d, "primary", "backup0")}}
		p.Faults = append(p.Faults, then)
	}
}

// handOver starts a handover from replica i in the background. to names a replica or a backup's
// role. If it is empty, the primary chooses its successor.
func (n *nemesis) handOver(i int, to string) func() {
	if n.isCrashed(i) {
		return nil
	}
	r := n.r.cluster.Replica(i)
	if strings.HasPrefix(to, "backup") {
		to = n.host(to)
	} else if to != "" {
		to = n.r.prefix + to
	}
	n.r.group.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		defer cancel()
		err := r.Handover(ctx, to)
		if err == nil {
			n.r.coverage.add(handedOver, 1)
		}
		n.r.trace("      handover from replica%d to %q returned %v", i, to, err)
	})
	return func() {}
}

const (
	handedOver       = "a primary handed over"
	handedOverOnStop = "a primary handed over during a graceful stop"
)

// Handover implements election.Election.
func (e faultyElection) Handover(
	ctx context.Context, seen election.State, to election.Member, first uint64, leaves bool, raise election.Group,
) (epoch uint64, err error) {
	err = e.change(ctx, "handover", func() error {
		epoch, err = e.Election.Handover(ctx, seen, to, first, leaves, raise)
		return err
	})
	return epoch, err
}
