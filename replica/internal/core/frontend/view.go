package frontend

import (
	"bytes"
	"context"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/groupview"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
)

// A Directory supplies a group's record to clients that have no access to the election store.
type Directory interface {
	// Read returns the current record.
	Read(context.Context) (election.State, error)
	// Latest returns the cached record, and a channel that is closed when it may have changed.
	Latest() (election.State, <-chan struct{})
}

var errNoView = status.Error(codes.Unavailable, "understudy: replica is not running")

// View implements pb.ConnectionServer.
//
// It streams a group's record to a client that has no access to the store. If the request asks for
// the slots instead, it sends one digest of those that this group owns.
func (s *Server) View(stream grpc.BidiStreamingServer[pb.ViewRequest, pb.ViewResponse]) error {
	if s.config.forwarded { // the peer port serves only replicas, which can read the store
		return s.UnimplementedConnectionServer.View(stream)
	}
	ctx, end := context.WithCancelCause(stream.Context())
	defer end(nil)

	// The stream stays open like a session's, so it is charged and authenticated like one.
	account := s.ledger().Account(connectionOf(ctx))
	size := rpcSize(ctx)
	if err := account.AdmitOpen(size); err != nil {
		return err
	}
	account.Sessions.Add(size)
	defer account.Sessions.Add(-size)
	if err := s.authenticateStream(ctx, end); err != nil {
		return err
	}

	req, err := stream.Recv()
	m := s.member.Load()
	switch {
	case err != nil:
		return err
	case ctx.Err() != nil: // the credentials may have expired while Recv waited
		return StatusOf(context.Cause(ctx))
	case m == nil: // the replica is still starting
		return errNoView
	case req.GetSlots():
		// Any replica but the group's serving primary may lack the latest move of a slot.
		isGroupPrimary := req.GetGroup() == s.config.Group && m.ServingPrimary() != nil
		if !isGroupPrimary {
			return member.ErrNotPrimary.GRPCStatus().Err()
		}
		return stream.Send(&pb.ViewResponse{Slots: s.app.OwnedSlots().Digest()})
	}

	reading, cancel := context.WithTimeout(ctx, groupview.ReadTimeout)
	defer cancel()

	// There is no directory for a group of another service. The client has then been given the
	// wrong replica as its first contact (its seed).
	directory := s.config.Directory(reading, req.GetGroup())
	if directory == nil {
		return status.Errorf(codes.FailedPrecondition,
			"understudy: the seed belongs to group %q; correct the group's name or the seed", s.config.Group)
	}

	// If the store is unreachable, the cached record may still lead the client to the replicas.
	view, err := directory.Read(reading)
	cached := err != nil
	return sendViews(ctx, stream, directory, view, cached, m.Context().Done())
}

// sendViews sends the group's record (view) to a client that has no access to the store, and then
// its changes and heartbeats. cached means that this replica could not reach the store either. It
// then sends its last known record and ends the stream, so that the client tries another replica.
func sendViews(
	ctx context.Context, stream pb.Connection_ViewServer, directory Directory, view election.State, cached bool,
	stopped <-chan struct{},
) error {
	heartbeat := time.NewTicker(groupview.HeartbeatInterval)
	defer heartbeat.Stop()

	var sent []byte
	for {
		// The cache may be behind the record that View has read from the store.
		latest, changed := directory.Latest()
		if latest.Revision > view.Revision {
			view = latest
		}

		// A wakeup need not change what the client sees, so send only a record that differs.
		record, err := groupview.Marshal(view)
		if err == nil && !bytes.Equal(record, sent) {
			sent = record
			err = stream.Send(&pb.ViewResponse{Record: record, Revision: view.Revision, Cached: cached})
		}
		if err != nil || cached {
			return err
		}

		select {
		case <-changed:
		case <-heartbeat.C: // lets the client tell an unchanged record from a dead connection
			if err := stream.Send(new(pb.ViewResponse)); err != nil {
				return err
			}
		case <-stopped:
			return errNoView
		case <-ctx.Done():
			return StatusOf(context.Cause(ctx))
		}
	}
}
