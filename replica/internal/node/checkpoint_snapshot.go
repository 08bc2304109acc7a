package node

import (
	"context"
	"fmt"
	"io"

	"github.com/understudy-rpc/understudy/internal/snapshot"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
)

// maxBlockedSeconds is how long SaveSnapshot waits for streams that it may not abort.
const maxBlockedSeconds = 10

// SaveSnapshot writes a snapshot file. It requires the serving primary, because only that has
// executed every acknowledged call. A replica with a failed journal is an exception: it cannot
// start to serve, and may hold the last copy of the state.
func (n *Node) SaveSnapshot(ctx context.Context, abortStreams bool, w io.Writer) error {
	in := n.current()
	if in == nil {
		return ErrNotRunning
	}

	options := member.CaptureOptions{Streams: member.AwaitStreams}
	primary := in.m.ServingPrimary()
	if primary != nil {
		options.Epoch = primary.Epoch
	} else if err := in.m.ExecuteLastCopy(ctx); err != nil {
		return fmt.Errorf("replica: save snapshot: %w", err)
	}
	options.AnyEpoch = primary == nil // it cannot make the start of an epoch durable

	// A stream that cannot be saved blocks the capture. Wait for it to end, unless the operator
	// allows aborting it.
	switch blocked := 0; {
	case !abortStreams:
		options.OnBlocked = func(method string) error {
			blocked++
			if blocked < maxBlockedSeconds {
				return nil
			}
			return fmt.Errorf("replica: save snapshot: an open stream of %s cannot be saved; "+
				"use understudy.StreamState in its handler, or pass --abort-streams", method)
		}
	case primary != nil:
		options.Streams = member.AbortStreams
	default:
		options.OnBlocked = func(string) error { return in.m.AbortStreamsOfLastCopy() }
	}

	state, err := in.m.Capture(ctx, options)
	if err != nil {
		return err
	}
	header := &pb.SnapshotHeader{Group: n.group, Replica: in.self.Name, SavedAt: n.wall().UnixMicro(),
		Versions: new(n.config.Versions.String()), Protocol: in.m.Status().Protocol}
	header.GroupId, header.Secret = in.m.Identity()
	return snapshot.Write(w, header, state.Write, nil)
}
