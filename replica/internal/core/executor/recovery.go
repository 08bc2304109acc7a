package executor

import (
	"context"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
)

// AbortStreams cancels every open streaming call, each in a turn of its own that is recorded with
// the given epoch and time. Unlike in DrainStreams, the handlers' cleanup may set timers and
// perform side effects. It calls settle to complete each turn after its first step.
func (m *Machine) AbortStreams(ctx context.Context, epoch orderstate.Epoch, now int64, settle func() error) error {
	abort := func(id orderstate.MessageID, cause orderstate.Cause) error {
		if !m.Stream(id).isRunning() {
			return nil
		}
		err := m.Step(ctx, Entry{Ordered: orderstate.Ordered{Epoch: epoch, OrderInfo: orderstate.OrderInfo{
			OrderNum: m.Executed() + 1, Kind: orderstate.Abort, Session: id.Session, SeqNum: id.SeqNum,
			First: epoch, Time: now, Digest: uint64(cause),
		}}})
		if err != nil {
			return err
		}
		return settle()
	}

	// These come first, or the other aborts would count as turns that their handlers have missed.
	for _, id := range m.UnresumedStreams() {
		if err := abort(id, orderstate.HandlerLost); err != nil {
			return err
		}
	}
	for _, st := range m.streams.all() {
		if err := abort(st.ID, orderstate.CallerGone); err != nil {
			return err
		}
	}
	return context.Cause(ctx)
}

// CompleteTurns performs side effects, as after Lead, until no turn is open.
func (m *Machine) CompleteTurns(ctx context.Context, epoch orderstate.Epoch) error {
	leading, stop := context.WithCancel(ctx)
	m.lead(&leader{ctx: leading, epoch: uint64(epoch), recovering: true})
	err := m.awaitTurns()
	stop()
	if err != nil {
		return err
	}

	if err := m.LockState(ctx); err != nil { // waits for an entry that is still being ordered
		return err
	}
	m.UnlockState()
	return nil
}

// Export returns the library state that a recovered group starts with: the order number, the time
// and the sessions of protocol, and the replicated tables. The caller must hold the state lock.
func (m *Machine) Export(protocol ProtocolState) (*pb.CheckpointHeader, error) {
	m.caller.RetireSessions()
	h, finish, err := m.saveTables(protocol)
	if err != nil {
		return nil, err
	}
	finish()
	return h, nil
}

// Import installs the result of Export in a machine that has executed nothing. It leaves the
// application's state unchanged.
func (m *Machine) Import(ctx context.Context, h *pb.CheckpointHeader) error {
	protocol, saved, err := m.ReadHeader(h)
	if err != nil {
		return err
	}

	if err := m.LockState(ctx); err != nil {
		return err
	}
	defer m.UnlockState()

	m.origin = protocol
	callAll(saved.tables)
	m.steps.executed.Store(uint64(protocol.Executed))
	m.visible.reset(protocol.Executed)
	m.Checksums.Use(func(l *verify.ChecksumLog) { l.Reset(protocol.Executed) })
	m.Digests.reset(protocol.Executed, 0)
	return nil
}

// Origin returns the protocol state with which this machine bootstraps a group. It is zero unless
// Import was called.
func (m *Machine) Origin() ProtocolState { return m.origin }
