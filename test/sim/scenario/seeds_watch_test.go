package scenario

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// viewStreams observes the streams on which a client asks for the record.
type viewStreams struct {
	opened     atomic.Int32
	heartbeats chan struct{} // signals a test that is waiting
	isNextLate atomic.Bool   // the next record arrives a second late
}

func (v *viewStreams) intercept(
	ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer,
	opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := open(ctx, desc, cc, method, opts...)
	if err != nil || method != pb.Connection_View_FullMethodName {
		return stream, err
	}

	v.opened.Add(1)
	return viewStream{stream, v}, nil
}

type viewStream struct {
	grpc.ClientStream
	all *viewStreams
}

func (s viewStream) RecvMsg(msg any) error {
	if err := s.ClientStream.RecvMsg(msg); err != nil {
		return err
	}

	isHeartbeat := len(msg.(*pb.ViewResponse).GetRecord()) == 0
	if isHeartbeat {
		select {
		case s.all.heartbeats <- struct{}{}:
		default:
		}
	} else if s.all.isNextLate.Swap(false) {
		time.Sleep(time.Second)
	}
	return nil
}

// The primary announces a new in-sync set before the watch delivers its record.
func TestLateRecordCostsASeededClientNoRequest(t *testing.T) {
	t.Parallel()
	runFloor(t, "", 3, registerLedger, func(t *testing.T, g floorGroup) {
		views := &viewStreams{heartbeats: make(chan struct{})}
		host := &clientHost{network: g.Network(), name: "seeded"}
		conn := host.dialSeed(t, "replica0:1", grpc.WithChainStreamInterceptor(views.intercept))
		wantAddWithin(t, conn, time.Second)
		time.Sleep(3 * time.Second) // the watch moves to one of the first three replicas

		added := g.AddReplica()
		g.Start(added)
		g.AwaitInSync(4)
		<-views.heartbeats
		views.opened.Store(0)

		views.isNextLate.Store(true)
		g.Kill(added)
		wantAddWithin(t, conn, time.Second)
		time.Sleep(10 * time.Second)
		if n := views.opened.Load(); n > 0 {
			t.Errorf("the client has asked for the record %d times, want only its watch", n)
		}
	})
}

// A stream that is already open keeps sending heartbeats, although its record is outdated. The
// client notices that once the primary reports an eviction.
func TestSeededClientLeavesAReplicaThatHasLostTheStore(t *testing.T) {
	t.Parallel()
	runFloor(t, "", 1, registerLedger, func(t *testing.T, g floorGroup) {
		host := &clientHost{network: g.Network(), name: "seeded"}
		conn := host.dialSeed(t, "replica0:1")
		wantAddWithin(t, conn, time.Second)
		time.Sleep(3 * time.Second) // the watch moves to the only replica

		g.Start(g.AddReplica())
		g.Start(g.AddReplica())
		g.AwaitInSync(3)
		mustSucceed(t, g.Replica(0).Handover(t.Context(), "replica1"))
		time.Sleep(time.Second)

		g.Link(0).Partition()
		defer g.Link(0).Heal()
		g.Start(g.AddReplica())
		time.Sleep(5 * time.Second)
		wantAddWithin(t, conn, time.Second)

		g.Kill(2)
		time.Sleep(3 * time.Second) // includes a heartbeat
		if g.Network().Dials(simnet.Link{From: host.name, To: "replica3"}) == 0 {
			t.Error("the client has not learned of the new replica")
		}
	}, minInSync(1))
}

// The seed's name leads to another deployment, until the operator points it at the restored group.
func TestSeededClientLeavesASeedOfAnUnrelatedGroup(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		production := newRowGroup(t, 2, survivesPowerCut...)
		plan := &addressPlan{owner: production, seed: production, seedAddr: "replica0:1"}
		client := production.withConn(plan.connect(t))
		client.want(rowsRun, "k", "add:1", "1")
		restored := restoredCopy(t, production)

		plan.set(nil, newRowGroup(t, 2))
		production.PowerCut(0, 1)
		time.Sleep(10 * time.Second)

		plan.set(restored, restored)
		time.Sleep(20 * time.Second)
		_, _ = client.call(time.Minute, rowsRun, "other", "") // may report the loss
		client.want(rowsRun, "k", "add:2", "12")
	})
}

// A connection keeps the certificate of its handshake. The client makes no call, so no session
// stream notices the expiry, and its seed is gone.
func TestIdleSeededClientReplacesAConnectionWhoseCertificateHasExpired(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var lastHandshake atomic.Pointer[time.Time] // with replica 0
		checkCertificate := func(context.Context) error {
			if time.Since(*lastHandshake.Load()) > 10*time.Second {
				return status.Error(codes.Unauthenticated, "the certificate has expired")
			}
			return nil
		}
		c := understudytest.New(t, 1, registerLedger,
			understudytest.ReplicaOptions(replica.WithSessionAuth(checkCertificate)))

		var isSeedGone atomic.Bool
		dial := func(ctx context.Context, addr string) (net.Conn, error) {
			if addr == "service:1" && !isSeedGone.Load() {
				addr = "replica0:1"
			}
			if addr == "replica0:1" {
				lastHandshake.Store(new(time.Now()))
			}
			return c.Network().Dialer("seeded")(ctx, addr)
		}
		c.DialSeeds("seeded", []string{"service:1"}, grpc.WithContextDialer(dial)).Connect()
		time.Sleep(3 * time.Second) // the watch moves to the only replica
		isSeedGone.Store(true)

		time.Sleep(70 * time.Second)
		c.Start(c.AddReplica())
		time.Sleep(3 * time.Second)
		if c.Network().Dials(simnet.Link{From: "seeded", To: "replica1"}) == 0 {
			t.Error("the client has not learned of the new replica")
		}
	})
}

// The shard map has no group ID, so the client asks its source which deployment it belongs to. Once
// per stream is enough.
func TestMovesCostASeededClientNoRequest(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g, _, b := newShardedDeployment(t)
		views := new(viewStreams)
		host := &clientHost{network: g.Network(), name: "seeded"}
		client := g.withConn(host.dialSeed(t, "a-replica0:1", grpc.WithChainStreamInterceptor(views.intercept)))
		client.want(rowsRun, "a", "add:1", "1")
		client.want(rowsRun, "b", "add:1", "1")
		time.Sleep(10 * time.Second) // the watches move to replicas
		views.opened.Store(0)

		b.Drain()
		time.Sleep(time.Second)
		if n := views.opened.Load(); n > 0 {
			t.Errorf("the client has asked for a record %d times, want only its watches", n)
		}
		client.want(rowsRun, "b", "add:2", "12")
	})
}
