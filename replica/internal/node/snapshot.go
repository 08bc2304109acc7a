package node

import (
	"context"
	"fmt"
	"io"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/archive"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/member"
	"github.com/understudy-rpc/understudy/replica/internal/membership"
	"github.com/understudy-rpc/understudy/replica/internal/transfer"
)

// maxBlockedSeconds is how long SaveSnapshot waits for streams that it may not abort.
const maxBlockedSeconds = 10

// SaveSnapshot implements pb.AdminServer. It sends one snapshot at a time, because each keeps a
// version of the state in memory for as long as its receiver takes.
func (a *adminServer) SaveSnapshot(
	req *pb.SaveSnapshotRequest, stream grpc.ServerStreamingServer[pb.SaveSnapshotResponse],
) error {
	if err := a.checkGroup(req.GetGroup()); err != nil {
		return err
	}
	select {
	case a.saving <- struct{}{}:
		defer func() { <-a.saving }()
	case <-stream.Context().Done():
		return adminError(stream.Context(), stream.Context().Err())
	}
	in := a.n.current()
	if in == nil {
		return errNotRunning
	}
	send := func(ctx context.Context, timer *transfer.StallTimer) error {
		return in.writeArchive(ctx, req.GetAbortStreams(), archive.ChunkWriter(func(chunk []byte) error {
			timer.Reset()
			return stream.Send(&pb.SaveSnapshotResponse{Chunk: chunk})
		}))
	}
	if err := transfer.Serve(stream.Context(), membership.PauseTimeout, send); err != nil {
		return adminError(stream.Context(), err)
	}
	return nil
}

// writeArchive writes a snapshot file. It requires the serving primary, because only that has
// executed every acknowledged call. A replica with a failed journal is an exception: it cannot
// start to serve, and may hold the last copy of the state.
func (in *incarnation) writeArchive(ctx context.Context, abortStreams bool, w io.Writer) error {
	options, primary := member.CaptureOptions{Streams: member.AwaitStreams}, in.m.ServingPrimary()
	if primary != nil {
		options.Epoch = primary.Epoch
	} else if err := in.m.ExecuteLastCopy(ctx); err != nil {
		return fmt.Errorf("replica: save snapshot: %w", err)
	}
	options.AnyEpoch = primary == nil // it cannot make the start of an epoch durable
	switch blocked := 0; {
	case !abortStreams:
		options.OnBlocked = func(method string) error {
			if blocked++; blocked < maxBlockedSeconds {
				return nil
			}
			return fmt.Errorf("replica: save snapshot: an open stream of %s cannot be saved; "+
				"use understudy.StreamState in its handler, or pass --abort-streams", method)
		}
	case primary != nil:
		options.Streams = member.AbortStreams
	default: // no primary orders the aborts, and this replica will execute no further entry
		options.OnBlocked = func(string) error { in.machine.DrainStreams(); return nil }
	}
	state, err := in.m.Capture(ctx, options)
	if err != nil {
		return err
	}
	header := &pb.SnapshotHeader{Group: in.n.group, Replica: in.self.Name, SavedAt: in.n.wall().UnixMicro(),
		Versions: new(in.n.config.Versions.String()), Protocol: in.m.Status().Protocol}
	header.GroupId, header.Secret = in.m.Identity()
	return archive.Write(w, header, state.Write, nil)
}
