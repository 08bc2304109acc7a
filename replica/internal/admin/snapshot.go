package admin

import (
	"context"
	"io"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/snapshot"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
	"github.com/understudy-rpc/understudy/replica/internal/transfer"
)

// SaveSnapshot implements pb.AdminServer. It sends one snapshot at a time, because each keeps a
// version of the state in memory for as long as its receiver takes.
func (s *server) SaveSnapshot(
	req *pb.SaveSnapshotRequest, stream grpc.ServerStreamingServer[pb.SaveSnapshotResponse],
) error {
	if _, err := s.member(req.GetGroup()); err != nil {
		return err
	}
	select {
	case s.saving <- struct{}{}:
		defer func() { <-s.saving }()
	case <-stream.Context().Done():
		return toStatus(stream.Context(), stream.Context().Err())
	}
	send := func(ctx context.Context, timer *transfer.StallTimer) error {
		return s.node.SaveSnapshot(ctx, req.GetAbortStreams(), snapshot.ChunkWriter(func(chunk []byte) error {
			timer.Reset()
			return stream.Send(&pb.SaveSnapshotResponse{Chunk: chunk})
		}))
	}
	if err := transfer.Serve(stream.Context(), membership.PauseTimeout, send); err != nil {
		return toStatus(stream.Context(), err)
	}
	return nil
}

// RestoreSnapshot implements pb.AdminServer.
func (s *server) RestoreSnapshot(
	stream grpc.ClientStreamingServer[pb.RestoreSnapshotRequest, pb.RestoreSnapshotResponse],
) error {
	req, err := stream.Recv()
	if err != nil {
		return err
	}
	if _, err := s.member(req.GetGroup()); err != nil {
		return err
	}
	receive := func(w io.Writer) error { return snapshot.ReceiveChunks(w, stream.Recv) }
	id, err := s.node.RestoreSnapshot(stream.Context(), req.GetReplaces(), receive)
	if err != nil {
		return toStatus(stream.Context(), err)
	}
	return stream.SendAndClose(&pb.RestoreSnapshotResponse{Id: id})
}
