package member

import (
	"context"
	"errors"
	"fmt"

	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// ErrNoState is returned by FinalSnapshot on a replica that does not execute entries.
var ErrNoState = errors.New("replica: a passive backup has no state of its own to checkpoint")

var errUnconfirmed = errors.New("replica: the state is not confirmed by the primary to match its own")

// HasLog reports whether there are entries after the journal's checkpoint.
func (m *Member) HasLog() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	h := m.role.history()
	return h != nil && h.Last() > m.writer.checkpointAt
}

// FinalSnapshot captures the state of a stopping replica, and returns it with the journal position
// that it covers. The context from limit bounds the wait for pending entries to execute. It then
// waits up to the failure timeout until they are stable and their output matches the primary's. If
// only that wait fails, it returns both the snapshot and the error.
func (m *Member) FinalSnapshot(
	ctx context.Context, limit func() (context.Context, func()),
) (*executor.Snapshot, JournalPosition, error) {
	at, _ := m.CheckpointDue()
	if err := m.RetainQuarantine(ctx); err != nil { // not possible once the incarnation has ended
		return nil, at, err
	}
	execution, stop := limit()
	defer stop()
	state, err := m.capture(execution, at)
	if err != nil {
		return nil, at, err
	}
	ctx, cancel := context.WithTimeout(ctx, m.Timeouts().Step())
	defer cancel()
	return state, at, m.awaitConfirmed(ctx, state, state.Executed())
}

// AwaitConfirmed waits until the output of every entry in state has matched the primary's, and
// fails after a mismatch. An earlier checkpoint could replace the only log from which the correct
// state can be rebuilt.
func (m *Member) AwaitConfirmed(ctx context.Context, state *executor.Snapshot) error {
	return m.awaitConfirmed(ctx, state, 0)
}

// ConfirmDonation waits until a snapshot for a peer is verified (see AwaitConfirmed), if this
// backup and the primary run different builds. A passive recipient could not verify it itself.
func (m *Member) ConfirmDonation(ctx context.Context, state *executor.Snapshot) error {
	m.mu.Lock()
	bk := m.backup()
	mixed := bk != nil && bk.compared.build != m.Build
	m.mu.Unlock()
	if !mixed {
		return nil
	}
	return m.awaitConfirmed(ctx, state, 0)
}

// awaitConfirmed is like AwaitConfirmed, but also waits for the stable point to reach stable. It
// polls, because a wake-up after each digest comparison would slow down replication.
func (m *Member) awaitConfirmed(ctx context.Context, state *executor.Snapshot, stable orderstate.OrderNum) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	for {
		role := m.role
		if e, ok := role.(stopped); ok {
			role = e.role
		}
		bk, isBackup := role.(*backup)
		switch {
		case m.Quarantine.evidence().state != nil:
			return ErrQuarantined
		case role.stable() >= stable && (!isBackup || bk.compared.covers(state.Executed())):
			return nil
		case ctx.Err() != nil || m.ctx.Err() != nil:
			return errUnconfirmed
		}
		_ = m.awaitChange(ctx, PollInterval/10)
	}
}

// covers reports whether the entries up to k need no further comparison with the primary.
func (c *comparison) covers(k orderstate.OrderNum) bool {
	return k <= c.since || c.with != nil && k <= c.with.UpTo()
}

// capture takes a snapshot that includes entry at.Last. Unlike a donor's snapshot it needs no
// current epoch, which a primary no longer has after its handover.
func (m *Member) capture(ctx context.Context, at JournalPosition) (*executor.Snapshot, error) {
	m.mu.Lock()
	err := ErrNoState
	if executed := func() bool { return m.Executor.Executed() >= at.Last }; m.standby == nil ||
		!m.standby.needsRestore() && (m.primary() != nil || executed()) {
		err = m.awaitProgress(ctx, executed)
	}
	m.mu.Unlock()
	if err == nil {
		err = m.Executor.LockState(ctx)
	}
	if err != nil {
		return nil, err
	}
	defer m.Executor.UnlockState()
	if method, _ := m.Executor.NonResumableStreams(); method != "" {
		return nil, fmt.Errorf("replica: an open stream of %s cannot be resumed from a checkpoint", method)
	}
	m.mu.Lock()
	past := m.executedProtocolState()
	usable := m.ctx.Err() == nil && !m.Executor.Abandoned() && !m.standby.needsRestore()
	m.mu.Unlock()
	if !usable {
		return nil, errUnconfirmed
	}
	return m.Executor.Snapshot(past)
}
