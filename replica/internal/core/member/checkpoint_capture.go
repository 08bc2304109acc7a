package member

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
)

// Errors of Capture.
var (
	ErrNoState     = errors.New("replica: a passive backup has no state of its own to checkpoint")
	ErrStreamsOpen = errors.New("replica: an open stream cannot be resumed from a checkpoint")

	errUnconfirmed = errors.New("replica: the state is not confirmed by the primary to match its own")
)

// CaptureOptions specifies the snapshot that Capture takes.
type CaptureOptions struct {
	// The snapshot includes entry AtLeast, and only entries from the log of Epoch. Capture fails
	// once the replica is in a later epoch, and for a quarantined state.
	AtLeast orderstate.OrderNum
	Epoch   orderstate.Epoch
	// AnyEpoch lifts the conditions on the epoch and the quarantine. A replica has no current epoch
	// before it creates a group, or after its last handover.
	AnyEpoch bool

	Streams   StreamPolicy
	OnBlocked func(method string) error // called every second while streams block Capture; may be nil
	Confirm   Confirmation

	// LockWait, if not nil, accumulates the time for which Capture waits for running handlers.
	LockWait *time.Duration
	// StreamWait, if not nil, accumulates the time for which it waits for streams to end.
	StreamWait *time.Duration
}

// StreamPolicy determines what Capture does while non-resumable streaming calls are open.
type StreamPolicy int

const (
	FailOnStreams StreamPolicy = iota // return ErrStreamsOpen
	AwaitStreams                      // wait until they end
	AbortStreams                      // wait; the primary eventually aborts them and orders a barrier
)

// Confirmation is the evidence for which Captured.AwaitConfirmed waits.
type Confirmation int

const (
	// ConfirmOutput waits until the output of every entry has matched the primary's. An earlier
	// checkpoint could replace the only log from which the correct state can be rebuilt.
	ConfirmOutput Confirmation = iota
	// ConfirmStable also waits until the entries are stable.
	ConfirmStable
	// ConfirmOtherBuild is ConfirmOutput if the primary runs another build, and otherwise waits for
	// nothing. It is for a donor, because a passive recipient could not verify the state itself.
	ConfirmOtherBuild
)

// Captured is a snapshot that Capture has taken. The caller must call Write, even if only to
// discard the output, so that the service can free its snapshot.
type Captured struct {
	*executor.Snapshot
	m       *State
	confirm Confirmation
}

// Capture takes a snapshot between two turns.
//
// A snapshot cannot hold a stream that is not resumable. While one is open, Capture polls for a
// moment without any, or waits for a barrier: an entry that the primary orders after it has aborted
// them all. Once the snapshot has begun, Capture returns it even if ctx ends.
func (m *State) Capture(ctx context.Context, o CaptureOptions) (*Captured, error) {
	if err := m.AwaitCapturable(ctx, o); err != nil {
		return nil, err
	}

	c := &pendingCapture{m: m, options: o}
	atBarrier := make(chan struct{})

	for n := 0; ; n++ {
		began := m.Clock()
		if err := m.Executor.LockState(ctx); err != nil {
			return c.abandon(err)
		}
		if o.LockWait != nil {
			*o.LockWait += m.Clock() - began
		}

		// method names an open stream that is not resumable, or is empty if there is none.
		method, _ := m.Executor.NonResumableStreams()
		switch {
		case method == "":
			defer m.Executor.UnlockState()
			c.take()
			return c.captured, c.err
		case o.Streams == FailOnStreams:
			m.Executor.UnlockState()
			return nil, fmt.Errorf("%w: %s", ErrStreamsOpen, method)
		case n == 0:
			// On the first attempt, register a callback for the barrier; the deferred call removes
			// it. The capture must run in the barrier's own turn, because a new stream could open
			// before the next poll.
			defer m.Executor.OnBarrier(func() {
				c.take()
				close(atBarrier)
			})()
			if o.Streams == AbortStreams {
				m.addBlockedSnapshots(1) // asks the primary for the barrier
				defer m.addBlockedSnapshots(-1)
			}
		}
		m.Executor.UnlockState()

		select {
		case <-atBarrier:
			return c.captured, c.err
		case <-time.After(PollInterval):
			if o.StreamWait != nil {
				*o.StreamWait += PollInterval
			}
		case <-ctx.Done():
			return c.abandon(context.Cause(ctx))
		}
		if n%10 == 9 && o.OnBlocked != nil { // once per second
			if err := o.OnBlocked(method); err != nil {
				return c.abandon(err)
			}
		}
	}
}

// pendingCapture holds the result of one call of Capture. A barrier can coincide with a poll or a
// cancellation. Only the first sets the result, because the service could never free a snapshot
// that Capture does not return.
type pendingCapture struct {
	m       *State
	options CaptureOptions

	once     sync.Once // sets the fields below
	captured *Captured
	err      error
}

// take takes the snapshot, unless c has a result. The caller must hold the state lock.
func (c *pendingCapture) take() {
	c.once.Do(func() { c.captured, c.err = c.m.captureLocked(c.options) })
}

// abandon returns cause. If a barrier has begun the snapshot, it waits for that result instead.
func (c *pendingCapture) abandon(cause error) (*Captured, error) {
	c.once.Do(func() { c.err = cause })
	return c.captured, c.err
}

// AwaitCapturable waits until the replica has executed the entries that o requires. It is the first
// step of Capture.
func (m *State) AwaitCapturable(ctx context.Context, o CaptureOptions) error {
	m.mu.Lock()
	o.AtLeast = max(o.AtLeast, m.prefix.end()) // the log cannot describe the sessions before that
	m.mu.Unlock()

	if !o.AnyEpoch {
		return m.awaitExecuted(ctx, o.Epoch, o.AtLeast)
	}

	m.mu.Lock()
	defer m.mu.Unlock()

	executed := func() bool { return m.Executor.Executed() >= o.AtLeast }
	if m.standby.needsRestore() {
		return ErrNoState
	}
	isPassiveBackup := m.standby != nil && m.primary() == nil
	if isPassiveBackup && !executed() { // it only logs, so waiting would not help
		return ErrNoState
	}
	return m.awaitProgress(ctx, executed)
}

// captureLocked takes the snapshot. The caller must hold the state lock, but not mu.
func (m *State) captureLocked(o CaptureOptions) (*Captured, error) {
	past, err := m.capturedProtocolState(o)
	if err != nil {
		return nil, err
	}
	snapshot, err := m.Executor.Snapshot(past)
	if err != nil {
		return nil, err
	}
	return &Captured{snapshot, m, o.Confirm}, nil
}

// capturedProtocolState returns the protocol state that belongs in a checkpoint of the executed
// entries, or the reason why this replica must not take one. It acquires mu.
func (m *State) capturedProtocolState(o CaptureOptions) (executor.ProtocolState, error) {
	switch {
	case m.ctx.Err() != nil:
		return executor.ProtocolState{}, context.Cause(m.ctx)
	case m.Executor.Abandoned():
		return executor.ProtocolState{}, errUnconfirmed
	case !o.AnyEpoch:
		return m.protocolState(o.Epoch)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case m.standby.needsRestore():
		return executor.ProtocolState{}, errUnconfirmed
	case m.role.history() == nil: // the replica is creating a group
		return m.Executor.Origin(), nil
	}
	return m.executedProtocolState(), nil
}

// AwaitConfirmed waits until a captured snapshot is known to be correct, so that the caller may
// commit it to the journal or let a peer use it. A checkpoint replaces the log, from which a wrong
// state could otherwise be rebuilt.
//
// At a backup, the output of all entries in the snapshot must have matched the primary's digests.
// AwaitConfirmed fails after a mismatch. It polls, because a wake-up after each comparison would
// slow down replication.
func (c *Captured) AwaitConfirmed(ctx context.Context) error {
	m := c.m
	minStable := orderstate.OrderNum(0)
	m.mu.Lock()
	defer m.mu.Unlock()

	switch c.confirm {
	case ConfirmOtherBuild:
		// A donor, which sends the snapshot to a peer, waits only if it is a backup that runs
		// another binary than the primary. bk.live is its comparison with the primary's digests.
		if bk := m.backup(); bk == nil || bk.live.SameBuild() {
			return nil
		}
	case ConfirmStable:
		// The entries must also be stable, so that no new primary can drop them.
		minStable = c.Executed()
	}

	for {
		// If this replica is stopping or restarting, use what its last role had confirmed.
		role := m.role
		if e, ok := role.(stopped); ok {
			role = e.role
		}

		// Only a backup has a primary to compare its output with. Covers reports whether that is
		// done up to the snapshot's last entry.
		bk, isBackup := role.(*backup)
		isCompared := !isBackup || bk.live.Covers(c.Executed())
		switch {
		case m.mustKeepLog(): // the state may have diverged, and only the log could rebuild it
			return ErrQuarantined
		case role.stable() >= minStable && isCompared:
			return nil
		case ctx.Err() != nil || m.ctx.Err() != nil:
			return errUnconfirmed
		}
		_ = m.awaitChange(ctx, PollInterval/10) // unlocks mu; the next iteration checks ctx
	}
}

// DonorOptions records a peer's request for a checkpoint, and returns the options to capture it.
func (m *State) DonorOptions(req *pb.FetchCheckpointRequest) CaptureOptions {
	m.recordSnapshotRequest(req)
	o := CaptureOptions{AtLeast: orderstate.OrderNum(req.GetExecutedAtLeast()), Epoch: orderstate.Epoch(req.GetEpoch()),
		Streams: AbortStreams, Confirm: ConfirmOtherBuild}
	if req.GetWaitForStreams() {
		o.Streams = AwaitStreams
	}
	return o
}

// errEpochChanged makes the requester restart a state transfer that began in another epoch.
var errEpochChanged = status.Error(codes.Unavailable, "understudy: the epoch has changed")

// inEpoch reports whether r is the primary of epoch e, or a backup that knows where e starts. Only
// then are its executed entries known to be part of that epoch's log.
func inEpoch(r role, e orderstate.Epoch) bool {
	if bk, ok := r.(*backup); ok {
		in, _, ok := bk.state.Acknowledgement()
		return ok && in == e
	}
	pr, ok := r.(*Primary)
	return ok && pr.Epoch == e
}

// awaitExecuted waits until this replica has executed entry minimum in epoch e. It acquires mu.
func (m *State) awaitExecuted(ctx context.Context, e orderstate.Epoch, minimum orderstate.OrderNum) error {
	m.mu.Lock()
	defer m.mu.Unlock()

	err := m.awaitProgress(ctx, func() bool {
		if m.role.epoch() > e {
			return true
		}
		return m.Executor.Executed() >= minimum && inEpoch(m.role, e)
	})
	if err == nil && !inEpoch(m.role, e) {
		err = errEpochChanged
	}
	return err
}

// addBlockedSnapshots adjusts the number of snapshots that wait for streams. It acquires mu.
func (m *State) addBlockedSnapshots(n int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.blockedSnapshots += n
}

// protocolState returns the library's part of a checkpoint, such as the sessions, as of the last
// executed entry. It fails unless this replica's state is known to be the result of the log of
// epoch e, with which the checkpoint's user will continue. It acquires mu.
func (m *State) protocolState(e orderstate.Epoch) (executor.ProtocolState, error) {
	m.mu.Lock()
	defer m.mu.Unlock()

	// In another epoch, the same order numbers may mean other entries. And if this replica's
	// journal has failed (refusesWrites) and it does not serve, an operator's snapshot may have
	// aborted its streams without log entries; see AbortStreamsOfLastCopy.
	mayHaveDrainedStreams := m.refusesWrites && m.servingPrimary() == nil
	if !inEpoch(m.role, e) || mayHaveDrainedStreams {
		return executor.ProtocolState{}, errEpochChanged
	}

	// A state that may have diverged must not spread to the replica that restores this checkpoint.
	// That applies after a mismatch, and to a backup whose streams may differ from the primary's
	// because one of the two could not resume a stream.
	if m.Quarantine.Evidence().State != nil {
		return executor.ProtocolState{}, ErrQuarantined
	}
	if m.backup() != nil && m.Executor.StreamsMayDiffer() {
		return executor.ProtocolState{}, errUnconfirmed
	}
	return m.executedProtocolState(), nil
}

// executedProtocolState returns the protocol state as of the last executed entry. The caller must
// hold the state lock and mu.
func (m *State) executedProtocolState() executor.ProtocolState {
	h := m.role.history()
	executed := m.Executor.Executed()
	past := executor.ProtocolState{
		Executed: executed, LastTime: h.TimeAt(executed), Starts: h.Starts(), Store: m.storeVersion(),
		Sessions: h.SessionStates(executed), Absent: make(map[orderstate.Session]time.Duration, len(m.clients.absent)),
		Stable: min(m.role.stable(), executed), Synced: min(m.syncedPoint(), executed),
	}
	now := m.runTime()
	for s, since := range m.clients.absent {
		past.Absent[s] = now - since
	}
	return past
}
