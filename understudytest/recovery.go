package understudytest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/restore"
	"github.com/understudy-rpc/understudy/internal/snapshot"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// commandTimeout limits each command of the operator, in fake time.
const commandTimeout = 5 * time.Minute

// ForceRecover does what understudyctl force-recover --without does: a group that waits for the
// journals of the given replicas continues without them. Writes that only those journals hold are
// lost. It returns an error if the group is not waiting for one of them.
func (c *Cluster) ForceRecover(without ...int) error {
	for _, i := range without {
		if err := c.forceRecover(&pb.ForceRecoverRequest{Group: c.group, Replica: c.nodes[i].host}); err != nil {
			return err
		}
	}
	return nil
}

// AcceptStale does what understudyctl force-recover --accept-stale does: a group whose journals are
// known to lack acknowledged writes continues without those writes.
func (c *Cluster) AcceptStale() error {
	return c.forceRecover(&pb.ForceRecoverRequest{Group: c.group, AcceptStale: true})
}

func (c *Cluster) forceRecover(req *pb.ForceRecoverRequest) error {
	return c.command(c.View().Primary.Name, func(ctx context.Context, admin pb.AdminClient) error {
		_, err := admin.ForceRecover(ctx, req)
		return err
	})
}

// ReplaceGroup does what understudyctl replace-group does: it discards the group with the ID old,
// which [Cluster.View] reports, and creates a new one from the state of replica i. It starts that
// replica unless it is running, and fails the test if the group stays up for a minute. Unlike
// the command, it also proceeds if the store is empty and replicas of the old group are registered.
func (c *Cluster) ReplaceGroup(i int, old uint64) error {
	c.t.Helper()
	if reserved := c.prepareReplacement(i, old); reserved.Reserved {
		old = reserved.ID
	}
	return c.command(c.nodes[i].host, func(ctx context.Context, admin pb.AdminClient) error {
		_, err := admin.ReplaceGroup(ctx, &pb.ReplaceGroupRequest{Group: c.group, Replaces: old})
		return err
	})
}

// SaveSnapshot does what understudyctl snapshot save does, and returns the file's contents.
func (c *Cluster) SaveSnapshot() ([]byte, error) {
	c.t.Helper()
	var file bytes.Buffer
	err := c.command(c.nodes[c.Primary()].host, func(ctx context.Context, admin pb.AdminClient) error {
		stream, err := admin.SaveSnapshot(ctx, &pb.SaveSnapshotRequest{Group: c.group})
		if err != nil {
			return err
		}
		return snapshot.ReceiveChunks(&file, stream.Recv)
	})
	return file.Bytes(), err
}

// RestoreSnapshot does what understudyctl snapshot restore does: it discards the group in the
// store, if any, and makes replica i create a new one from a result of [Cluster.SaveSnapshot]. The
// replica needs an empty disk; see [Cluster.LoseDisk]. RestoreSnapshot starts it unless it is
// running, and fails the test if the group stays up for a minute.
//
// The restore continues in the background, so that a test can interrupt it. wait returns its
// result. If the replay quarantines the replica, wait returns the reason at once, and
// replica.Replica.Promote can still complete the restore.
func (c *Cluster) RestoreSnapshot(i int, snapshot []byte) (wait func() error) {
	c.t.Helper()
	old := c.prepareReplacement(i, 0).ID
	host := c.nodes[i].host
	write := func(w io.Writer) error {
		_, err := w.Write(snapshot)
		return err
	}
	result := make(chan error, 1)
	go func() {
		result <- c.command(host, func(ctx context.Context, admin pb.AdminClient) error {
			_, err := restore.Upload(ctx, admin, c.group, old, write)
			return err
		})
	}()
	return sync.OnceValue(func() error { return <-result })
}

// RestoreJournal is like [Cluster.RestoreSnapshot] for the journal of a stopped replica. It only
// reads the journal, and has finished with it when it returns.
func (c *Cluster) RestoreJournal(i int, old journal.Journal) (wait func() error) {
	c.t.Helper()
	var file bytes.Buffer
	contents, err := old.Load()
	if err == nil {
		err = restore.WriteJournal(&file, contents)
	}
	if err != nil {
		return func() error { return err }
	}
	return c.RestoreSnapshot(i, file.Bytes())
}

// prepareReplacement reserves the group's name if the store is empty, starts replica i, and waits
// until that replica can replace the group, which it returns. See restore.Reservation for discards.
func (c *Cluster) prepareReplacement(i int, discards uint64) election.Group {
	c.t.Helper()
	if view := c.View(); view.Group.IsZero() {
		reservation := restore.Reservation{Protocol: wire.Protocol, Discards: discards}
		if _, err := reservation.Create(c.t.Context(), c.store.Client(c.group), view); err != nil {
			c.t.Fatal(err)
		}
	}
	if c.nodes[i].dead {
		c.Start(i)
	}
	c.await("the group to be down", func() bool {
		view := c.View()
		_, isRegistered := view.Replica(c.nodes[i].host)
		return view.IsDown() && isRegistered
	})
	return c.View().Group
}

// command calls f with a client of the named replica's Admin service, on the host "operator".
func (c *Cluster) command(name string, f func(context.Context, pb.AdminClient) error) error {
	r, ok := c.View().Replica(name)
	if !ok {
		return fmt.Errorf("understudytest: replica %q is not registered", name)
	}
	conn, err := c.dialPeer("operator", r)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(c.t.Context(), commandTimeout)
	defer cancel()
	return errors.Join(f(ctx, pb.NewAdminClient(conn)), conn.Close())
}

// dialPeer connects a host to the peer port of r.
func (c *Cluster) dialPeer(host string, r election.Replica) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+r.PeerAddr, grpc.WithContextDialer(c.net.Dialer(host)),
		grpc.WithMaxHeaderListSize(wire.MaxHeaderListSize),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
}
