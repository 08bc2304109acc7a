package node

import (
	"context"
	"errors"
	"io"
	"time"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/peer"
	"github.com/understudy-rpc/understudy/replica/internal/wal"
)

// Replicas that stop together take these steps, so that each can confirm the entries of its last
// checkpoint (the final checkpoint rule):
//
//  1. A stopping backup captures its state, and asks the primary to let it leave. It keeps
//     acknowledging meanwhile.
//  2. If the floor allows it, the primary evicts the backup, whose journal no takeover then needs.
//  3. Otherwise the primary names its last entry, and orders nothing more until another replica
//     starts. The backup captures its state again if that entry is later.
//  4. A stopping primary without a successor waits until its stopping backups have left, because
//     they need its stable point and its digests.
//
// Each wait ends after 500 ms, or after the failure timeout if that is longer. A replica whose
// entries are not confirmed by then keeps its log.

// stopCheckpointTimeout limits the checkpoint of a graceful stop that has no deadline. The journal
// then keeps its log.
const stopCheckpointTimeout = 20 * time.Second

// maxLeaveRounds limits how often a stopping replica starts again because its log has grown, or
// because it has become the primary meanwhile.
const maxLeaveRounds = 3

// leave performs a graceful stop: it hands over if this replica is the primary, captures the final
// state, and calls end, which stops the incarnation. It then writes that state as a checkpoint, so
// that the next process has nothing to replay. If that fails or ctx ends, the journal keeps its
// log.
func (in *incarnation) leave(ctx context.Context, end func()) {
	defer end()
	in.resign(in.n.stopMayWait)

	if _, ok := ctx.Deadline(); !ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, stopCheckpointTimeout)
		defer cancel()
	}

	done := make(chan error, 1)
	go func() { // Snapshot or the disk may hang
		final, err := in.awaitFinalState(ctx)
		end()
		if final.state != nil { // nil after an error, or if there is no log to replace
			err = in.saveCheckpoint(final.state, func(c journal.CheckpointWriter) error {
				return in.commitCheckpoint(ctx, c, final.at)
			})
		}
		done <- err
	}()

	var err error
	select {
	case err = <-done:
	case <-ctx.Done():
		err = context.Cause(ctx)
	}

	// A replica without a state or a journal had no checkpoint to write.
	if err != nil && !errors.Is(err, member.ErrNoState) && in.n.hasJournal() {
		in.log.Warn("stopping without a checkpoint; the next start replays the journal", "err", err)
	}
}

// A finalState is a confirmed snapshot that replaces the journal up to a position.
type finalState struct {
	state *member.Captured // nil if there is nothing to write
	at    wal.Position
}

// discard lets the service free its snapshot.
func (f finalState) discard() {
	if f.state != nil {
		_ = f.state.Write(closedWriter{}) // the error saves encoding the state
	}
}

// closedWriter fails every write.
type closedWriter struct{}

// Write implements io.Writer.
func (closedWriter) Write([]byte) (int, error) { return 0, io.ErrClosedPipe }

// awaitFinalState captures the state for the checkpoint of a graceful stop. It then stays in the
// group while its peers need its acknowledgements for their own checkpoints (the final checkpoint
// rule). It captures first, because the wait may end with an eviction, which ends the incarnation.
func (in *incarnation) awaitFinalState(ctx context.Context) (finalState, error) {
	for round := 1; ; round++ {
		final, err := in.captureFinalState(ctx)
		in.awaitPeers(ctx)

		// During the wait, the log may have grown, or this replica may have become the primary. The
		// rounds are limited, because a busy group could otherwise prevent the stop.
		end, _ := in.m.CheckpointDue()
		hasLaterEntries := in.n.hasJournal() && end.Last > final.at.Last
		isOutdated := hasLaterEntries || in.m.ServingPrimary() != nil
		mayRepeat := round < maxLeaveRounds && in.ctx.Err() == nil && ctx.Err() == nil
		if !isOutdated || !mayRepeat {
			return final, err
		}

		final.discard()
		in.resign(in.n.stopMayWait)
	}
}

// captureFinalState takes a snapshot and waits until its entries are confirmed. The result has no
// state after an error, or if the journal has no log.
func (in *incarnation) captureFinalState(ctx context.Context) (final finalState, err error) {
	final.at, _ = in.m.CheckpointDue()
	if !in.n.hasJournal() || in.ctx.Err() != nil || !in.m.HasLog() {
		return final, nil
	}
	if err := in.m.RetainQuarantine(ctx); err != nil { // not possible once the incarnation has ended
		return final, err
	}

	execution, stop := withIdleTimeout(ctx, in.m.Timeouts().Step(), in.mayAwaitHandler)
	defer stop()
	state, err := in.m.Capture(execution,
		member.CaptureOptions{AtLeast: final.at.Last, AnyEpoch: true, Confirm: member.ConfirmStable})
	if err != nil {
		return final, err
	}

	confirmation, cancel := context.WithTimeout(ctx, in.m.Timeouts().Step())
	defer cancel()
	if err := state.AwaitConfirmed(confirmation); err != nil {
		finalState{state: state}.discard()
		return final, err
	}
	final.state = state
	return final, nil
}

// mayAwaitHandler reports whether a handler is running for which the final checkpoint should wait,
// as long as Stop's deadline allows.
func (in *incarnation) mayAwaitHandler() bool {
	view := in.m.View()
	delaysFailover := view.Primary == in.self && len(view.InSync) != 1

	// The result of a side effect never arrives once the primary, or its last backup, has stopped.
	isStuck := in.machine.ParkedMethod() != "" && !in.m.MayStabilize()
	return in.n.stopMayWait() && in.n.app.Executing() != "" && !delaysFailover && !isStuck
}

// awaitPeers keeps this replica in the group while its peers need it for their checkpoints. It
// takes at most one step, and half of the time that stop has left.
func (in *incarnation) awaitPeers(stop context.Context) {
	limit := in.m.Timeouts().Step()
	if deadline, ok := stop.Deadline(); ok {
		limit = min(limit, time.Until(deadline)/2)
	}
	ctx, cancel := context.WithTimeout(in.ctx, limit)
	defer cancel()

	for ctx.Err() == nil {
		// An interrupted takeover would leave entries that no replica can confirm.
		finishesTakeover := in.n.hasJournal() && in.m.IsTakingOver()
		if !finishesTakeover && in.askToLeave(ctx, limit) {
			break
		}
		closedWithin(stopPollInterval, ctx.Done())
	}
	if in.m.ServingPrimary() == nil { // otherwise it must resign first
		in.m.AwaitStoppingBackups(ctx)
	}
}

// askToLeave tells the primary that this backup is about to stop, and reports whether it need not
// ask again.
//
// The primary evicts the backup, which ends the incarnation, and does not count that as a failure.
// If the floor needs the backup, the primary stops ordering instead. A backup that left any earlier
// would leave entries that can never become stable, and so keep the primary from its checkpoint.
// FinalEntry is the primary's last entry once it has stopped ordering, and otherwise 0.
func (in *incarnation) askToLeave(ctx context.Context, timeout time.Duration) (isDone bool) {
	primary, req := in.m.LeaveRequest()
	if req == nil {
		return true
	}

	r := in.poll(ctx, peer.Query{Request: req, Timeout: timeout}, primary)[0]
	if !r.IsAlive() {
		return true
	}
	return r.FinalEntry != 0 && in.m.IsStable(orderstate.OrderNum(r.FinalEntry))
}
