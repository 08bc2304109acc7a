package transfer

import (
	"context"
	"io"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/snapshot"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/wal"
)

// Serve runs the sending part of a streaming RPC handler, and returns early if send does not reset
// its timer for limit. It needs a goroutine, because a send to a receiver that has stopped reading
// blocks until the handler returns.
func Serve(ctx context.Context, limit time.Duration, send func(context.Context, *StallTimer) error) error {
	ctx, timer, stop := WithStallTimer(ctx, limit, ErrStalled)
	defer stop()
	sent := make(chan error, 1)
	go func() { sent <- send(ctx, timer) }()
	select {
	case err := <-sent:
		return err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// SendLog is the donor's side of FetchLog. It sends the records in chunks, so that both sides see
// progress within a large one.
func SendLog(
	stream grpc.ServerStreamingServer[pb.FetchLogResponse], timer *StallTimer, c journal.Contents,
	from orderstate.OrderNum,
) error {
	for record, err := range wal.Tail(c, from) {
		if err != nil {
			return err
		}
		left := len(record.Bytes)
		for chunk := range slices.Chunk(record.Bytes, checkpoint.ChunkSize) {
			timer.Reset()
			left -= len(chunk)
			if err := stream.Send(&pb.FetchLogResponse{Record: chunk, Continued: left > 0}); err != nil {
				return err
			}
		}
	}
	return nil
}

// Sender is the donor's side of Stager.Fetch.
type Sender struct {
	ctx      context.Context
	stream   grpc.ServerStreamingServer[pb.FetchCheckpointResponse]
	timer    *StallTimer
	lock     chan struct{} // capacity 1; serializes the use of stream
	writing  atomic.Bool   // the service is encoding its snapshot
	advanced atomic.Bool   // there was progress since the last keepalive check
}

// NewSender returns a Sender that fails once ctx is done.
func NewSender(
	ctx context.Context, stream grpc.ServerStreamingServer[pb.FetchCheckpointResponse], timer *StallTimer,
) *Sender {
	return &Sender{ctx: ctx, stream: stream, timer: timer, lock: make(chan struct{}, 1)}
}

// ReportBlocked notifies the receiver that open streams of method delay the checkpoint.
func (s *Sender) ReportBlocked(method string) error {
	s.advanced.Store(true)
	return s.send(&pb.FetchCheckpointResponse{BlockingMethod: method})
}

// Send sends the checkpoint that write produces.
func (s *Sender) Send(write func(io.Writer) error) error {
	s.writing.Store(true)
	defer s.writing.Store(false)
	var sendErr error
	err := write(snapshot.ChunkWriter(func(chunk []byte) error {
		s.advanced.Store(true)
		// chunk needs no copy: the stream encodes it before returning, and the peer server has no
		// stats handler that could read it later.
		sendErr = s.send(&pb.FetchCheckpointResponse{Chunk: chunk})
		return sendErr
	}))

	// An error of the stream keeps its status. Any other comes from producing the checkpoint.
	if err != nil && sendErr == nil {
		return status.Errorf(codes.Internal, "understudy: writing the snapshot: %v", err)
	}
	return err
}

func (s *Sender) send(resp *pb.FetchCheckpointResponse) error {
	s.lock <- struct{}{}
	defer func() { <-s.lock }()
	if err := context.Cause(s.ctx); err != nil {
		return err
	}
	defer s.timer.Reset()
	return s.stream.Send(resp)
}

// KeepAlive sends empty messages during Send and while capturing returns true, for up to limit
// between chunks. The receiver can thus distinguish a slow donor from an unreachable one.
func (s *Sender) KeepAlive(limit time.Duration, capturing func() bool) (stop func()) {
	ctx, cancel := context.WithCancel(s.ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		for idle := time.Duration(0); ; idle += time.Second {
			select {
			case <-time.After(time.Second):
			case <-ctx.Done():
				return
			}

			if s.advanced.Swap(false) {
				idle = 0
				continue // the receiver has just had a message
			}

			// Stop at the limit, or a Snapshot that hangs would keep the receiver waiting forever.
			if idle < limit && (s.writing.Load() || capturing()) {
				_ = s.send(&pb.FetchCheckpointResponse{}) // a failure also ends the stream's context
			}
		}
	}()
	return func() {
		cancel()
		<-done
	}
}
