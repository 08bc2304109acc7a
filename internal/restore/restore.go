// Package restore is the operator's side of re-creating a group, which understudyctl and
// understudytest share.
package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/snapshot"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A Reservation is a placeholder for a group that an operator is about to re-create in an empty
// store. It is always down, so starting replicas wait instead of serving an empty state.
type Reservation struct {
	// Protocol is the version that clients and operators see until the new group exists. The
	// replica that creates that group chooses its protocol.
	Protocol uint32
	// Discards is the ID of a group that the store has lost, or 0. Its surviving replicas end their
	// roles, and its clients receive DataLoss.
	Discards uint64
}

// Create writes r to the store, whose record view has no group, and returns the placeholder's ID.
func (r Reservation) Create(ctx context.Context, store election.Election, view election.State) (uint64, error) {
	if len(view.Replicas) > 0 && r.Discards == 0 { // its state may be the only copy
		return 0, fmt.Errorf(
			"the store has no group, but replica %s is running; keep its state with reattach, or stop it",
			view.Replicas[0].Name)
	}
	const unreachable = "restore.invalid:1"
	id := rand.Uint64() | 1
	self := election.Replica{Member: election.Member{Name: "snapshot-restore", Incarnation: id},
		Addr: unreachable, PeerAddr: unreachable, Protocol: r.Protocol}
	group := election.Group{ID: id, Protocol: r.Protocol, ClientProtocol: wire.ClientProtocolOf(r.Protocol),
		Level: understudy.Stable.String(), Reserved: true}
	if r.Discards != 0 {
		group = group.Replacing(r.Discards, election.Group{})
	}
	reg, err := store.Register(ctx, self, election.Member{})
	if err == nil {
		defer reg.Close(ctx)
		_, err = store.Create(ctx, group, reg)
	}
	if err != nil {
		return 0, fmt.Errorf("reserve the group's name: %w", err)
	}
	return id, nil
}

// CheckJournal returns an error if a journal has no state to restore.
func CheckJournal(c journal.Contents) error {
	if c.Checkpoint == nil {
		return cmp.Or(c.Corrupt, errors.New("the journal is empty"))
	}
	return nil
}

// WriteJournal writes a journal as a snapshot file.
func WriteJournal(w io.Writer, c journal.Contents) error {
	if err := CheckJournal(c); err != nil {
		return err
	}
	file, err := c.Checkpoint()
	if err != nil {
		return err
	}
	defer file.Close()
	o := c.Owner
	header := &pb.SnapshotHeader{Group: o.Service, GroupId: o.Group, Replica: o.Replica, Secret: o.Secret}
	return snapshot.Write(w, header, func(w io.Writer) error {
		_, err := io.Copy(w, io.NewSectionReader(file, 0, file.Size()))
		return err
	}, c.Records)
}

// Upload sends the snapshot file that write produces to a replica, and waits until the replica has
// replaced the group with the ID replaces. It returns the ID of the new group.
func Upload(
	ctx context.Context, to pb.AdminClient, group string, replaces uint64, write func(io.Writer) error,
) (uint64, error) {
	stream, err := to.RestoreSnapshot(ctx)
	if err != nil {
		return 0, err
	}
	err = stream.Send(&pb.RestoreSnapshotRequest{Group: group, Replaces: replaces})
	if err == nil {
		err = write(snapshot.ChunkWriter(func(chunk []byte) error {
			return stream.Send(&pb.RestoreSnapshotRequest{Chunk: chunk})
		}))
	}
	if err != nil && !errors.Is(err, io.EOF) { // after io.EOF the response has the cause
		return 0, err
	}
	resp, err := stream.CloseAndRecv()
	return resp.GetId(), err
}
