package member

import (
	"context"
	"errors"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
	"github.com/understudy-rpc/understudy/replica/internal/wal"
)

// Resync is one attempt to compare a backup's state with the primary's, or to replace it. Both need
// the two states at the same entry. So the backup pauses execution, the primary captures its state,
// and the backup executes up to that entry. The backup logs and acknowledges throughout, and an
// attempt that fails before AtEntry leaves its state intact.
type Resync struct {
	Ctx      context.Context // ends when the stream to the primary does, or the log is half full
	Primary  election.Replica
	Request  *pb.FetchCheckpointRequest
	Replace  bool         // the state must be replaced rather than compared
	Position wal.Position // the journal records that the primary's checkpoint supersedes
	Secret   []byte       // the group's

	bk     *backup
	cancel context.CancelCauseFunc
	limit  orderstate.OrderNum // execution pauses after this entry; guarded by the member's mu
}

var (
	errResyncInterrupted = errors.New("replica: resynchronisation was interrupted")
	errResyncBacklog     = errors.New("replica: log full during resynchronisation; raise replica.WithMemoryLimit")
)

// AwaitMismatch waits until this backup has a primary that serves, and an unresolved mismatch or
// streams that may differ.
func (m *State) AwaitMismatch(ctx context.Context) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.await(ctx, m.needsResync)
}

func (m *State) needsResync() bool {
	mayDiffer := m.Quarantine.Pending() || m.Executor.StreamsMayDiffer()
	return mayDiffer && m.canPause()
}

// canPause reports whether this replica is a backup that follows a serving primary, and is not
// already paused for a resync.
func (m *State) canPause() bool {
	return m.backup() != nil && m.backup().resync == nil && m.followsServingPrimary()
}

// followsServingPrimary reports whether this replica is connected to a primary that serves.
// m.upstream is the replication stream from the primary, or nil without one.
func (m *State) followsServingPrimary() bool { return m.upstream != nil && m.upstream.serving }

// Pause pauses execution for a comparison that the primary of epoch e has requested, and returns
// the last entry that was started. The caller may call Inspect, and must call End.
func (m *State) Pause(ctx context.Context, e orderstate.Epoch) (*Resync, orderstate.OrderNum, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.standby != nil {
		return nil, 0, errors.New("a passive backup has no current state")
	}
	ctx, cancel := context.WithTimeout(ctx, m.Timeouts().Step())
	defer cancel()
	if m.await(ctx, func() bool { return m.canPause() && m.role.epoch() == e }) != nil {
		return nil, 0, errors.New("the backup is disconnected, resynchronising or in another comparison")
	}
	bk := m.backup()
	r := &Resync{Request: &pb.FetchCheckpointRequest{Epoch: uint64(e)}, bk: bk, limit: bk.state.Dispatched()}
	r.Ctx, r.cancel = context.WithCancelCause(m.upstream.ctx)
	bk.resync = r
	return r, r.limit, nil
}

// BeginResync begins to resolve a mismatch. It pauses execution only if the state must be replaced.
// Otherwise the caller requests a comparison, for which the primary calls Pause. The caller must
// call End on the result.
func (m *State) BeginResync() (*Resync, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	primary, ok := m.view.Locate(m.knownPrimary)
	if !ok || !m.needsResync() {
		return nil, errResyncInterrupted
	}

	// A comparison is pointless if the state is known to need replacing, or cannot be compared.
	bk := m.backup()
	e := m.Quarantine.Evidence()
	r := &Resync{
		Primary: primary, Replace: e.Replace || m.Executor.StreamsMayDiffer() ||
			!bk.live.CanCompareState(), Secret: m.secret, bk: bk, limit: bk.state.Dispatched(),
	}
	if r.Replace {
		bk.resync = r
		m.Journal.Invalidate()
	}

	r.Position = m.Journal.End()
	r.Request = &pb.FetchCheckpointRequest{
		Group: m.group, Replica: m.Self.Name, Incarnation: m.Self.Incarnation, Epoch: uint64(bk.epoch()),
		ExecutedAtLeast: uint64(bk.state.Last()),
		WaitForStreams:  e.Release != nil, // abort no streams for an incompatible build, which stays quarantined anyway
	}
	r.Ctx, r.cancel = context.WithCancelCause(m.upstream.ctx)
	return r, nil
}

// AtEntry executes the log up to entry k, calls adopt while holding the turn, and resumes
// execution. adopt must leave the machine with the primary's digest sum at k, or end the
// incarnation.
func (r *Resync) AtEntry(ctx context.Context, k orderstate.OrderNum, adopt func()) error {
	return r.Inspect(ctx, k, func() {
		adopt()
		r.bk.m.mu.Lock()
		defer r.bk.m.mu.Unlock()
		r.bk.live.RestartAfter(k)
	})
}

// Inspect is like AtEntry for a function that leaves the digests unchanged.
func (r *Resync) Inspect(ctx context.Context, k orderstate.OrderNum, f func()) error {
	m := r.bk.m
	m.mu.Lock()
	r.limit = k
	m.notify(changes{runnable: true})
	err := m.awaitProgress(ctx, func() bool { return m.Executor.Executed() >= k })
	sameEpoch := uint64(m.role.epoch()) == r.Request.GetEpoch() // a later epoch may order other entries up to k
	m.mu.Unlock()
	if err != nil {
		return err
	}
	if !sameEpoch || m.Executor.Executed() != k {
		return errResyncInterrupted
	}

	// Check the position again under the state lock: f must see the state at exactly entry k.
	m.Executor.InterruptState()
	if err := m.Executor.LockState(m.ctx); err != nil {
		return err
	}
	defer m.Executor.UnlockState()
	if m.Executor.Executed() != k {
		return errResyncInterrupted
	}
	f()

	m.mu.Lock()
	defer m.mu.Unlock()
	r.resume()
	return context.Cause(m.ctx)
}

func (r *Resync) resume() {
	r.limit = noLimit
	r.bk.m.notify(changes{runnable: true})
}

const noLimit = ^orderstate.OrderNum(0)

// paused reports whether this resync currently limits how far the backup executes. r may be nil.
func (r *Resync) paused() bool { return r != nil && r.limit != noLimit }

// abortIfBacklogged cancels a resync that has paused execution once the log is half full, because
// the primary evicts a backup with a full log. r may be nil.
func (r *Resync) abortIfBacklogged() {
	if !r.paused() {
		return
	}
	b := r.bk.state
	isLong := b.Last()-b.Dispatched() >= maxLog/2 ||
		b.History().Logged() >= budget.LogLong.Of(r.bk.m.Memory.LogLimit())

	// Execution pauses at r.limit. A backlog before that entry is not caused by the resync.
	if b.Dispatched() >= r.limit && isLong {
		r.cancel(errResyncBacklog)
	}
}

// Compared records whether the state equalled the primary's at entry k.
func (r *Resync) Compared(k orderstate.OrderNum, equal bool) {
	r.bk.m.Quarantine.Use(func(q *verify.Quarantine) { q.Compared(k, equal) })
}

// Replaced records that the service and the journal hold the primary's state as of entry k.
func (r *Resync) Replaced(k orderstate.OrderNum) {
	r.bk.m.Quarantine.Use(func(q *verify.Quarantine) { q.Replaced(k) })
}

// NameRows reports the rows in which the replaced state differed from the primary's.
func (r *Resync) NameRows(rows string) {
	m := r.bk.m
	m.Log.Error("rows differed from the primary's", "mismatch", rows)
	m.Quarantine.Use(func(q *verify.Quarantine) { q.NameRows(rows) })
	if d := m.Stats.FirstMismatch.Load(); d != nil {
		m.Stats.FirstMismatch.Store(d.WithRows(rows))
	}
}

// End resumes execution and publishes the result of the attempt. It may be called repeatedly.
func (r *Resync) End() {
	r.cancel(nil)
	m := r.bk.m
	m.mu.Lock()
	defer m.mu.Unlock()

	// A repeated call must not unregister a later attempt.
	if r.bk.resync == r {
		r.bk.resync = nil
	}
	r.resume()
	m.quarantineChanged()
}

// Inspect calls f while holding the turn, in epoch e and with at least entry k executed.
func (m *State) Inspect(ctx context.Context, e orderstate.Epoch, k orderstate.OrderNum, f func() error) error {
	if err := m.awaitExecuted(ctx, e, k); err != nil {
		return err
	}
	if err := m.Executor.LockState(ctx); err != nil {
		return err
	}
	defer m.Executor.UnlockState()

	// The epoch may have changed during the wait for the lock.
	if _, err := m.protocolState(e); err != nil {
		return err
	}
	return f()
}
