package views

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// These tests change wire.Protocol, so they are not parallel.

// startBeforeViews starts a group without views that has the protocol before format.ViewProtocol,
// and whose replicas support both. It fills most of smallQuota, and returns the number of rows.
func startBeforeViews(t *testing.T) (g *understudytest.Cluster, rows int) {
	newest := wire.Protocol
	t.Cleanup(func() { wire.Protocol = newest })
	wire.Protocol = format.ViewProtocol - 1
	g = startWithSmallQuota(t, editorRelease())
	rows = fillMostOfTheQuota(t, g)

	wire.Protocol = format.ViewProtocol
	must(t, g.Deploy(editorRelease()))
	return g, rows
}

// finalizeUpgrade activates wire.Protocol, like the command of understudyctl.
func finalizeUpgrade(t *testing.T, g *understudytest.Cluster) {
	primary, _ := g.View().Replica(g.Replica(g.Primary()).Status().Name)
	conn, err := grpc.NewClient("passthrough:///"+primary.PeerAddr,
		grpc.WithContextDialer(g.Network().Dialer("operator")),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	must(t, err)
	defer conn.Close()

	req := &pb.HandoverRequest{Group: g.Group(), Protocol: wire.Protocol}
	_, err = pb.NewAdminClient(conn).Handover(t.Context(), req)
	must(t, err)
}

// wantProtocolRefusal checks that err refuses a replica, and says how to activate the protocol.
func wantProtocolRefusal(t *testing.T, err error) {
	t.Helper()
	isRefused := errors.As(err, new(*replica.IncompatibleError))
	if !isRefused || !strings.Contains(err.Error(), "finalize-upgrade") {
		t.Fatalf("the replica with a view started with %v, want a refusal that names the remedy", err)
	}
}

func TestViewIsRefusedUntilItsProtocolIsActive(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, rows := startBeforeViews(t)
		withView := editorRelease(growingViews["row joins"])
		backup := (g.Primary() + 1) % 3
		wantProtocolRefusal(t, g.Deploy(withView, backup))

		must(t, g.Deploy(editorRelease(), backup))
		finalizeUpgrade(t, g)
		g.AwaitInSync(3)
		must(t, g.Deploy(withView))
		wantUpdatesRefused(t, g, "Edit", rows, smallQuota*17/16)
	})
}

func TestStoppedGroupRefusesAViewAndKeepsItsState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, _ := startBeforeViews(t)
		size := stateSize(g)
		g.PowerCut(0, 1, 2)
		wantProtocolRefusal(t, g.Deploy(editorRelease(growingViews["row joins"])))

		must(t, g.Deploy(editorRelease()))
		g.AwaitInSync(3)
		if got := stateSize(g); got != size {
			t.Errorf("the state has %d bytes after the refusal, want %d", got, size)
		}
	})
}

func TestNewShardRefusesAViewUntilTheOthersHaveItsProtocol(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, _ := startBeforeViews(t)
		withView := editorRelease(growingViews["row joins"])
		shard := g.AddShard("b", 0)
		first := shard.AddReplica()
		wantProtocolRefusal(t, shard.Deploy(withView, first))
		if created := shard.View().Group; !created.IsZero() {
			t.Fatalf("the refused replica has created the group %+v", created)
		}

		finalizeUpgrade(t, g)
		g.AwaitInSync(3)
		shard.StartRelease(first, withView)
		shard.AwaitInSync(1)
	})
}

// loseAllReplicas kills the three replicas of g, and erases their disks.
func loseAllReplicas(g *understudytest.Cluster) {
	for i := range 3 {
		g.Kill(i)
		g.LoseDisk(i)
	}
	time.Sleep(time.Minute) // until the registrations have expired, in fake time
}

func TestRestoreOverAnEarlierRecordNeedsAReleaseWithoutViews(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, rows := startBeforeViews(t)
		snapshot, err := g.SaveSnapshot()
		must(t, err)
		loseAllReplicas(g)

		withView := editorRelease(growingViews["row joins"])
		wantProtocolRefusal(t, g.Deploy(withView, 0))

		g.StartRelease(0, editorRelease())
		must(t, g.RestoreSnapshot(0, snapshot)())
		must(t, g.Deploy(editorRelease(), 1, 2))
		g.AwaitInSync(3)
		finalizeUpgrade(t, g)
		g.AwaitInSync(3)
		must(t, g.Deploy(withView))
		wantUpdatesRefused(t, g, "Edit", rows, smallQuota*17/16)
	})
}

func TestRestoreOfEarlierDataAllowsViews(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		earlier, rows := startBeforeViews(t)
		snapshot, err := earlier.SaveSnapshot()
		must(t, err)

		// Without a record, only the snapshot and the release determine the new group's protocol.
		g := startWithSmallQuota(t, editorRelease(growingViews["row joins"]))
		loseAllReplicas(g)
		g.Store().Delete(g.Group())

		must(t, g.RestoreSnapshot(0, snapshot)())
		g.Start(1)
		g.Start(2)
		g.AwaitInSync(3)
		wantUpdatesRefused(t, g, "Edit", rows, smallQuota*17/16)
	})
}
