package node

import (
	"context"
	"errors"
	"fmt"
	"io"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/archive"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// maxBlockedSeconds is how long SaveSnapshot waits for streams that it may not abort.
const maxBlockedSeconds = 10

// SaveSnapshot implements pb.AdminServer.
func (a *adminServer) SaveSnapshot(
	req *pb.SaveSnapshotRequest, stream grpc.ServerStreamingServer[pb.SaveSnapshotResponse],
) error {
	if err := a.checkGroup(req.GetGroup()); err != nil {
		return err
	}
	in := a.n.current()
	if in == nil {
		return errNotRunning
	}
	ctx, timer, stop := withStallTimer(stream.Context(), member.PauseTimeout, &errStalled)
	defer stop()
	sent := make(chan error, 1)
	go func() { // if the receiver stops reading, Send blocks until this handler returns
		sent <- in.writeArchive(ctx, req.GetAbortStreams(), archive.ChunkWriter(func(chunk []byte) error {
			timer.reset()
			return stream.Send(&pb.SaveSnapshotResponse{Chunk: chunk})
		}))
	}()
	select {
	case err := <-sent:
		if err != nil {
			return adminError(ctx, err)
		}
		return nil
	case <-ctx.Done():
		return adminError(ctx, context.Cause(ctx))
	}
}

// writeArchive writes a snapshot file. It requires the primary, because only the primary has
// executed every acknowledged call.
func (in *incarnation) writeArchive(ctx context.Context, abortStreams bool, w io.Writer) error {
	primary := in.m.ServingPrimary()
	if primary == nil {
		return errors.New("replica: save snapshot: this replica is not a serving primary")
	}
	blocked := 0
	req := &pb.FetchCheckpointRequest{Epoch: uint64(primary.Epoch), WaitForStreams: !abortStreams}
	state, err := in.m.Snapshot(ctx, req, func(method string) error {
		if blocked++; abortStreams || blocked < maxBlockedSeconds {
			return nil
		}
		return fmt.Errorf("replica: save snapshot: an open stream of %s cannot be saved; "+
			"use understudy.StreamState in its handler, or pass --abort-streams", method)
	})
	if err != nil {
		return err
	}
	header := &pb.SnapshotHeader{Group: in.n.group, Replica: in.self.Name, SavedAt: in.n.wall().UnixMicro(),
		Versions: new(in.n.config.Versions.String()), Protocol: in.m.Status().Protocol}
	header.GroupId, header.Secret = in.m.Identity()
	return archive.Write(w, header, state.Write, nil)
}
