package simulation

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/understudytest"
)

// activate is the fault in which an operator runs finalize-upgrade.
const activate = "activate"

// drawActivation lets some groups start with the first protocol. An operator then tries to activate
// the next one a few times, each close to another fault.
func (p *Plan) drawActivation() {
	d := newRNG(p.Seed, 13400)
	if !p.canStartEarlier() || !d.percent(35) {
		return
	}

	p.StartsEarlier = true
	others := p.Faults
	for range 3 {
		offset := d.between(-20*time.Millisecond, oneOf(d, time.Millisecond, 20*time.Millisecond, time.Second))
		at := max(oneOf(d, others...).At+offset, prologueStart)
		p.Faults = append(p.Faults, Fault{At: at, Kind: activate})
	}
}

// canStartEarlier reports whether newEarlierCluster and an activation suit the plan.
func (p *Plan) canStartEarlier() bool {
	hasOtherGroups := p.Second != nil || p.Shards != nil // wire.Protocol is global
	finalizesLater := p.Upgrade != nil && p.Upgrade.Finalize
	allowsHandovers := p.Scope != Backup && !p.OutageOnly && len(p.Faults) > 0 && !p.isolatesOnlyBackups()

	// See startGroup. Such a group cannot restart its first replica before the others have started.
	startsAlone := p.Keys != nil && p.Keys.Migrations.Count > 0
	canRestart := !p.callsItself() && (!startsAlone || p.Disks != journal.InMemory)

	return allowsHandovers && canRestart && !hasOtherGroups && !finalizesLater
}

// isolatesOnlyBackups reports whether the plan cuts off backups, and leaves the primary healthy. An
// activation is a handover, so checkHealthyPrimary would no longer apply to the plan.
func (p *Plan) isolatesOnlyBackups() bool {
	isolates := slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind == isolate })
	return isolates && !slices.ContainsFunc(p.Faults, Fault.affectsPrimary)
}

// newEarlierCluster creates a group with the first protocol, and upgrades its replicas through each
// later one.
func (r *run) newEarlierCluster(t testing.TB, n int, opts []understudytest.Option) *understudytest.Cluster {
	newest := wire.Protocol
	defer func() { wire.Protocol = newest }() // also if the start fails

	wire.Protocol = format.FirstProtocol
	if r.plan.Ordinary != nil { // so that one activation allows the option
		wire.Protocol = format.OutcomeProtocol - 1
	}
	r.cluster = understudytest.New(t, n, r.register, opts...)

	for wire.Protocol < newest {
		wire.Protocol++
		for i := range n {
			r.cluster.Stop(i)
			r.disks[i].Crash()
			r.cluster.Start(i)
			r.cluster.AwaitInSync(n)
			r.awaitRegisteredProtocol(t, i)
		}
	}
	return r.cluster
}

// awaitRegisteredProtocol waits until the store lists replica i with wire.Protocol. A lone replica
// is in-sync as soon as it has read its journal. The store may then still list a process that is
// two protocols behind, beside which the next replica would refuse to start.
func (r *run) awaitRegisteredProtocol(t testing.TB, i int) {
	for began := time.Now(); time.Since(began) < recoveryTimeout; time.Sleep(time.Millisecond) {
		if registered, _ := r.cluster.View().Replica(r.replicaHost(i)); registered.Protocol == wire.Protocol {
			return
		}
	}
	t.Fatalf("replica %d has not registered with protocol %d", i, wire.Protocol)
}

// activateProtocol runs finalize-upgrade in the background, unless the group needs none.
func (n *nemesis) activateProtocol() (undo func()) {
	view := n.view()
	primary, ok := view.Locate(view.Primary)
	if !ok || view.Group.Protocol >= wire.Protocol {
		return nil
	}

	req := &pb.HandoverRequest{Group: n.r.cluster.Group(), Protocol: view.Group.Protocol + 1}
	finalize := func(ctx context.Context, c pb.AdminClient) error {
		_, err := c.Handover(ctx, req)
		return err
	}
	n.r.group.Go(func() {
		err := n.r.admin(context.Background(), primary, 10*time.Second, finalize)
		n.r.trace("      activating protocol %d returned %v", req.GetProtocol(), err)
	})
	return func() {}
}
