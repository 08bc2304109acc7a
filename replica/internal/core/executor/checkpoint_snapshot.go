package executor

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Snapshot is a checkpoint that has been captured but not yet written.
type Snapshot struct {
	app    *App
	header *pb.CheckpointHeader
	finish func() // completes header
	write  func(io.Writer) error
}

// Names under which the watchdog reports the service's Restore and Snapshot methods.
var restoring, snapshotting = "Restore", "Snapshot"

// RestoreTime returns the duration of the latest Restore, or 0.
func (m *Machine) RestoreTime() time.Duration { return time.Duration(m.restoreTime.Load()) }

// InSnapshotOrRestore reports whether the service's Snapshot or Restore method is running.
func (m *Machine) InSnapshotOrRestore() bool {
	name := m.app.Executing()
	return name == snapshotting || name == restoring
}

// Snapshot captures the state. protocol must be as of Executed. The caller must hold the state
// lock.
func (m *Machine) Snapshot(protocol ProtocolState) (*Snapshot, error) {
	return m.snapshot(protocol, m.streams.states)
}

// snapshot is like Snapshot, and calls streams to encode the streaming calls.
func (m *Machine) snapshot(protocol ProtocolState, streams func() ([]*pb.StreamState, error)) (*Snapshot, error) {
	h, finish, err := m.saveTables(protocol)
	if err == nil {
		err = m.saveParked(h)
	}
	if err == nil {
		h.Streams, err = streams()
	}
	if err != nil {
		return nil, status.Errorf(codes.Internal, "understudy: %v", err)
	}

	// A restored replica continues the sum of the digests, so that its peers can compare it.
	_, sums := m.Digests.Newest(false, nil)
	h.Digest = sums[0]

	write, err := m.app.snapshot()
	if err != nil {
		return nil, err
	}
	return &Snapshot{app: m.app, header: h, finish: finish, write: write}, nil
}

// snapshot calls the service's Snapshot. The caller must hold the state lock.
func (a *App) snapshot() (write func(io.Writer) error, err error) {
	a.turns.setExecuting(&snapshotting)
	err = a.RunIsolated(context.Background(), snapshotting, func() (err error) {
		write, err = a.state.Snapshot()
		return err
	})
	if err == nil && write == nil {
		err = errors.New("returned a nil function and a nil error")
	}
	if err != nil {
		return nil, status.Errorf(codes.Internal, "understudy: Snapshot: %v", err)
	}
	return write, nil
}

// Executed returns the last entry that the snapshot includes.
func (s *Snapshot) Executed() orderstate.OrderNum {
	return orderstate.OrderNum(s.header.GetExecuted())
}

// Write writes the snapshot in checkpoint format. It may run concurrently with later turns.
func (s *Snapshot) Write(w io.Writer) error {
	s.finish()
	return checkpoint.Write(w, split(s.header), func(w io.Writer) error {
		return s.app.RunIsolated(context.Background(), "writing a snapshot", func() error { return s.write(w) })
	})
}

// Restore replaces the state of the service and of the machine with a checkpoint. After an error
// other than ErrReplayFailed, nothing may be executed until a later Restore succeeds. The caller
// must hold the state lock.
func (m *Machine) Restore(secret []byte, saved SavedState, state io.Reader) error {
	h := saved.header
	executed := orderstate.OrderNum(saved.header.GetExecuted())
	began := m.app.clock()
	defer func() { m.restoreTime.Store(int64(m.app.clock() - began)) }()

	// End the old handlers first, or they could modify the new state. A log replay reverses the
	// order: old handlers cannot reach its new instance, and its failure must change nothing.
	first := m.endHandlers
	second := func() error { return m.app.restore(state) }
	if m.app.replayLog != nil {
		first, second = second, first
	}
	if err := first(); err != nil {
		return err
	}
	if err := second(); err != nil {
		return err
	}

	m.secret = secret
	callAll(saved.tables) // first the tables, then the parked turns that use them, then the streams
	m.steps.executed.Store(uint64(executed))
	m.visible.reset(executed)
	m.Digests.reset(executed, h.GetDigest())

	defer m.streams.out.reset() // the saved sum already includes restored outputs
	if err := m.restoreParked(h.GetParkedTurns(), h.GetParkedResults()); err != nil {
		return err
	}
	m.streamsMayDiffer.Store(len(saved.unresumed) > 0)
	return m.streams.restore(h.GetStreams(), saved.unresumed)
}

// EndHandlers ends the parked turns and the streams ahead of a Restore. Nothing may be executed
// until that has succeeded. It acquires the state lock.
func (m *Machine) EndHandlers(ctx context.Context) {
	if m.LockState(ctx) == nil {
		defer m.UnlockState()
		_ = m.endHandlers() // Restore repeats it
	}
}

// endHandlers ends the parked turns and the streams.
func (m *Machine) endHandlers() error {
	if err := m.discardParked(); err != nil {
		return err
	}
	m.streams.drain() // the drain-before-restore rule: old handlers must not modify the new state
	m.streams.reset()
	return nil
}

// restore calls the service's Restore. The caller must hold the state lock.
func (a *App) restore(state io.Reader) error {
	a.turns.setExecuting(&restoring)
	err := a.RunIsolated(context.Background(), restoring, func() error { return a.state.Restore(state) })
	if err != nil {
		return fmt.Errorf("replica: Restore: %w", err)
	}
	return nil
}
