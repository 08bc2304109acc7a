package member

import (
	"context"
	"errors"
	"io"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
	"github.com/understudy-rpc/understudy/replica/internal/wal"
)

// snapshotCounter is an application that counts its unwritten snapshots.
type snapshotCounter struct {
	stateless
	unwritten int
}

func (s *snapshotCounter) Snapshot() (func(io.Writer) error, error) {
	s.unwritten++
	return func(io.Writer) error {
		s.unwritten--
		return nil
	}, nil
}

// openStream executes entries 1 and 2, which open a session and a stream that is not resumable.
func openStream(m *State) {
	const method = "/a.B/Stream"
	m.Executor.App().Register(executor.NewStreaming(method, nil, &grpc.StreamDesc{ClientStreams: true,
		Handler: func(_ any, stream grpc.ServerStream) error { return stream.RecvMsg(new(pb.Command)) }}, nil))
	m.Executor.Bootstrap(make([]byte, secretSize))
	m.skip(orderstate.OrderInfo{OrderNum: 1, Session: 1, Kind: orderstate.Open})

	input := wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, Number: 1}
	request := &orderstate.Message{Body: &wire.Body{Method: method, Payload: input.Wrap(nil)}}
	run(m.Executor.NewTurn(request), orderstate.OrderInfo{OrderNum: 2, Session: 1, SeqNum: 1})
}

func TestCaptureLeaksNoSnapshotOfBarrier(t *testing.T) {
	for name, afterBarrier := range map[string]func(context.CancelFunc) error{
		"poll":  func(context.CancelFunc) error { return nil },
		"error": func(context.CancelFunc) error { return errors.New("the recipient is gone") },
		"cancellation": func(cancel context.CancelFunc) error {
			cancel()
			return nil
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				state := new(snapshotCounter)
				m, _ := newTestMemberWithState(t, "a", clock.System(), state)
				defer m.Executor.Close()
				openStream(m)
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()

				// OnBlocked runs between two polls, while Capture is not waiting for the barrier.
				options := CaptureOptions{AnyEpoch: true, Streams: AwaitStreams, OnBlocked: func(string) error {
					m.skip(orderstate.OrderInfo{OrderNum: 3, Session: 1, Kind: orderstate.Expire})
					m.skip(orderstate.OrderInfo{OrderNum: 4, Kind: orderstate.Barrier})
					return afterBarrier(cancel)
				}}
				captured, err := m.Capture(ctx, options)
				if err == nil {
					err = captured.Write(io.Discard)
				}
				if executed := m.Executor.Executed(); err != nil || state.unwritten != 0 || executed != 4 {
					t.Errorf("got %v, %d unwritten snapshots, Executed %d; want nil, 0, 4",
						err, state.unwritten, executed)
				}
			})
		})
	}
}

// A restart from such a checkpoint would replay nothing, and so would hold back no work.
func TestAcceptedReplayIsNotCheckpointedBeforeAPrimaryServes(t *testing.T) {
	m := newTestPrimary(t)
	m.Quarantine.Use(func(q *verify.Quarantine) { q.RequireConsent(1, "old", "new") })
	m.AcceptReplay()

	if _, ok := m.CheckpointOptions(wal.Position{}, false); ok {
		t.Fatal("a routine checkpoint is allowed before the primary serves")
	}
	if err := (&Captured{m: m}).AwaitConfirmed(t.Context()); !errors.Is(err, ErrQuarantined) {
		t.Errorf("confirming a captured state returned %v, want ErrQuarantined", err)
	}

	m.Quarantine.Clear()
	if _, ok := m.CheckpointOptions(wal.Position{}, false); !ok {
		t.Error("a routine checkpoint is refused although the primary serves")
	}
}
