package node

import (
	"context"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// sendCheckpoint is the donor's side of fetchCheckpoint.
func sendCheckpoint(
	ctx context.Context, donor *member.Member, req *pb.FetchCheckpointRequest,
	stream grpc.ServerStreamingServer[pb.FetchCheckpointResponse], timer *stallTimer,
) error {
	w := &chunkSender{ctx: ctx, donor: donor, stream: stream, timer: timer, lock: make(chan struct{}, 1)}
	defer w.startKeepalive()()
	snapshot, err := donor.Snapshot(ctx, req, func(method string) error {
		w.advanced.Store(true)
		return w.send(&pb.FetchCheckpointResponse{BlockingMethod: method})
	})
	if err != nil {
		return err
	}
	w.writing.Store(true)
	err = snapshot.Write(w)
	if err != nil && w.err == nil {
		err = status.Errorf(codes.Internal, "understudy: writing the snapshot: %v", err)
	}
	w.writing.Store(false)
	if err == nil {
		err = donor.ConfirmDonation(ctx, snapshot)
	}
	return err
}

// chunkSender sends each write as a checkpoint chunk, and records the last error.
type chunkSender struct {
	ctx      context.Context
	donor    *member.Member
	stream   grpc.ServerStreamingServer[pb.FetchCheckpointResponse]
	timer    *stallTimer
	lock     chan struct{} // capacity 1; serializes Send
	writing  atomic.Bool   // the service is encoding its snapshot
	advanced atomic.Bool   // there was progress since the last keepalive check
	err      error
}

// Write implements io.Writer.
func (w *chunkSender) Write(b []byte) (int, error) {
	w.advanced.Store(true)
	// b needs no copy: Send encodes it before returning, and the peer server has no stats handler
	// that could read it later.
	if w.err = w.send(&pb.FetchCheckpointResponse{Chunk: b}); w.err != nil {
		return 0, w.err
	}
	return len(b), nil
}

func (w *chunkSender) send(resp *pb.FetchCheckpointResponse) error {
	w.lock <- struct{}{}
	defer func() { <-w.lock }()
	if err := context.Cause(w.ctx); err != nil {
		return err
	}
	defer w.timer.reset()
	return w.stream.Send(resp)
}

// startKeepalive sends empty messages while the service captures or encodes its state, for up to
// PauseTimeout between chunks. The receiver can thus tell a slow donor from an unreachable one.
func (w *chunkSender) startKeepalive() (stop func()) {
	ctx, cancel := context.WithCancel(w.ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		for idle := time.Duration(0); !closedWithin(time.Second, ctx.Done()); idle += time.Second {
			if w.advanced.Swap(false) {
				idle = 0
			} else if idle < member.PauseTimeout && (w.writing.Load() || w.donor.Executor.InSnapshotOrRestore()) {
				_ = w.send(&pb.FetchCheckpointResponse{}) // a failure also ends the stream's context
			}
		}
	}()
	return func() {
		cancel()
		<-done
	}
}
