package executor

import (
	"context"
	"slices"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// AbortStreams cancels every open streaming call, each in a turn of its own that is recorded with
// the given epoch and time. Unlike in Unwind, the handlers' cleanup may schedule timers and perform
// side effects.
//
// It first forgets the sessions at other groups. They may have expired, and entries that this
// machine has not seen may have used their next sequence numbers.
func (m *Machine) AbortStreams(ctx context.Context, epoch orderstate.Epoch, now int64) error {
	if err := m.Take(ctx); err != nil {
		return err
	}
	clear(m.outside.at)
	m.End()
	for _, st := range m.streams.all() {
		if st.out.hasEnded() {
			continue
		}
		turns := []Entry{{Ordered: orderstate.Ordered{Epoch: epoch, OrderInfo: orderstate.OrderInfo{
			OrderNum: m.Executed() + 1, Kind: orderstate.Break, Session: st.ID.Session, SeqNum: st.ID.SeqNum,
			First: epoch, Time: now,
		}}}}
		done := make(chan struct{})
		go func() { // user code may call runtime.Goexit
			defer close(done)
			m.Replay(ctx, &turns, func([]Entry) {})
		}()
		select {
		case <-done:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return context.Cause(ctx)
}

// Export returns the library state that a recovered group starts with: the order number, the time
// and the sessions of past, the sessions' replies, and the timers. The caller must hold the turn.
func (m *Machine) Export(past Past) (*pb.History, error) {
	h, err := m.replies.history(past)
	if err != nil {
		return nil, err
	}
	h.Timers = slices.Clone(m.outside.timers.all)
	return h, nil
}

// Import installs the result of Export in a machine that has executed nothing. It leaves the
// application's state unchanged.
func (m *Machine) Import(ctx context.Context, h *pb.History) error {
	past, replies, err := ReadHistory(h)
	if err != nil {
		return err
	}
	if err := m.Take(ctx); err != nil {
		return err
	}
	defer m.End()
	m.origin = past
	m.outside.timers.begin(slices.Clone(replies.timers))
	m.replies.begin(replies.log)
	m.executed.Store(uint64(past.Executed))
	m.Checksums.Reset(past.Executed)
	m.Digests.begins(past.Executed, Digest{})
	return nil
}

// Origin returns the protocol state with which this machine bootstraps a group. It is zero unless
// Import was called.
func (m *Machine) Origin() Past { return m.origin }
