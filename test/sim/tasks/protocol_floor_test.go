package tasks

import (
	"context"
	"errors"
	"maps"
	"testing"
	"testing/synctest"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// These tests change wire.Protocol, so they are not parallel.

// makeOrdinary gives ordinary handlers to the replicas that g starts from now on.
func makeOrdinary(g *understudytest.Cluster) {
	understudytest.ReplicaOptions(replica.WithOrdinaryHandlers())(g)
}

// wantOrdinary checks that g has the protocol of ordinary handlers, and that one serves key.
func (d *deployment) wantOrdinary(g *understudytest.Cluster, key string) {
	d.t.Helper()
	if got := g.View().Group.Protocol; got != format.OutcomeProtocol {
		d.t.Errorf("%s has protocol %d, want %d", g.Group(), got, format.OutcomeProtocol)
	}

	client := &group{service: d.service, t: d.t, conn: d.root.Dial("client of " + key)}
	defer client.conn.Close()
	client.do(key, func(ctx context.Context) {
		if _, ok := ctx.Deadline(); !ok {
			d.t.Error("the handler lacks the context of its RPC")
		}
	})
}

func TestRestoreOfEarlierDataAllowsOrdinaryHandlers(t *testing.T) {
	for protocol := uint32(format.FirstProtocol); protocol < format.OutcomeProtocol; protocol++ {
		synctest.Test(t, func(t *testing.T) {
			useBuild(t, protocol)
			d := deploy(t)
			want := d.payAll(true)
			snapshot := d.save(d.root)
			forget(d.root)

			useBuild(t, format.OutcomeProtocol)
			makeOrdinary(d.root)
			d.restore(d.root, snapshot)
			d.wantOrdinary(d.root, "a")
			if got := d.payAll(false); !maps.Equal(got, want) {
				t.Errorf("after a restore of protocol %d, the keys are %v, want %v", protocol, got, want)
			}
		})
	}
}

func TestShardWithoutItsRecordAllowsOrdinaryHandlers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		useBuild(t, format.OutcomeProtocol)
		d := deploy(t, "s1")
		d.root.InitShards()
		d.payAll(true)

		lost := d.groups[0]
		id := lost.View().Group.ID
		forget(lost)
		makeOrdinary(lost)
		d.must(lost.ReplaceGroup(0, id))
		startBackups(lost)
		d.must(d.adopt(lost))
		d.wantOrdinary(lost, "a")

		makeOrdinary(d.root)
		added := d.addShard("added")
		added.TakeKeys("b")
		d.wantOrdinary(added, "b")
	})
}

// A shard with a later protocol than the others could never return its slots to them.
func TestNewShardOfAnEarlierProtocolRefusesOrdinaryHandlers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		useBuild(t, format.OutcomeProtocol-1)
		d := deploy(t)
		useBuild(t, wire.Protocol+1)
		d.must(d.root.Deploy(d.release()))

		added := d.root.AddShard("added", 0)
		makeOrdinary(added)
		added.Start(added.AddReplica())
		err := added.AwaitExit(0)
		wantRefusal(t, err, "run understudyctl finalize-upgrade")
		if !errors.As(err, new(*replica.IncompatibleError)) {
			t.Errorf("the replica has exited with %v, want an IncompatibleError", err)
		}
		if g := added.View().Group; !g.IsZero() {
			t.Fatalf("the refused replica has created the group %+v", g)
		}

		d.finalize()
		added.Start(0)
		added.AwaitInSync(1)
		d.root.InitShards()
		added.TakeKeys("b")
		d.wantOrdinary(added, "b")
	})
}
