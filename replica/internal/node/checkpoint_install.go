package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/schema"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
	"github.com/understudy-rpc/understudy/replica/internal/transfer"
	"github.com/understudy-rpc/understudy/replica/internal/wal"
)

var (
	errRestoreStalled = fmt.Errorf("replica: Restore has neither read nor returned for %v", membership.PauseTimeout)
	errRestoreBlocked = errors.New("replica: Restore is blocked by a handler that has not returned")
)

// installation describes how a staged state becomes the replica's.
type installation struct {
	secret []byte // the group's
	// timer must cancel the context of install. It is nil if a slow Restore must be awaited.
	timer *transfer.StallTimer
	// prepare may refuse the state while the service is still unchanged. It may be nil.
	prepare func(executor.ProtocolState) error
	// commit makes the journal hold the state. It may be nil.
	commit func() error
	// joining means that the replica can take a later checkpoint, and so refuses one with a stream
	// that it cannot resume.
	joining bool

	// At most one of these is set. Otherwise this is the first state of the incarnation.
	deferred bool           // a passive backup restores the checkpoint that it holds
	resync   *member.Resync // a backup replaces its state once it has executed the same entries
}

// install loads the checkpoint s into the service; no state reaches the service in another way. It
// validates s (how.prepare), restores it, and only then stores it in the journal (how.commit),
// which thus keeps the old state until the new one has proved usable.
//
// For a cold backup, install returns the checkpoint to keep. A passive backup restores a kept
// checkpoint with another call, in which how.deferred is set.
func (in *incarnation) install(
	ctx context.Context, s *transfer.Staged, how installation,
) (unrestored member.Staged, err error) {
	// Even a cold backup must restore now to take over (deferred), to replace its state after a
	// mismatch (resync), or to create a group from a snapshot file (recovering).
	isNeededNow := how.deferred || how.resync != nil || in.recovering.Load()
	isCold := in.n.config.Standby == member.Cold && !isNeededNow

	// Validate the checkpoint while the service is still unchanged.
	c, past, saved, err := in.decodeStaged(s)
	if err == nil && how.prepare != nil {
		err = how.prepare(past)
	}

	restore := func(ctx context.Context) error { return in.restoreMachine(ctx, c, saved, how) }
	switch {
	case err != nil:
		// The checkpoint was refused.
	case isCold:
		// Restore nothing, and only measure the checkpoint for the state quota. Also forget the
		// streaming handlers that an earlier checkpoint has failed to resume.
		in.n.unresumed.record(nil)
		err = in.measureHeld(ctx, how.timer, c)
	case how.resync != nil:
		// The backup is executing the log, and must first reach the checkpoint's last entry.
		err = in.restoreAtEntry(ctx, how.resync, c.Header, restore)
	default:
		err = in.restoreNow(ctx, how.timer, restore)
	}

	switch {
	case err != nil && how.deferred:
		// The backup has discarded the log before this checkpoint, so it must retry or rejoin.
		in.handleRestoreError(err)
	case err == nil && how.commit != nil:
		err = how.commit()
	}
	if err != nil {
		return nil, err
	}

	in.m.SetCheckpointSize(c.Size())
	if !isCold {
		in.n.loadFailure.Store(nil)
		return nil, nil
	}
	return s.Detach(), nil
}

// restoreMachine restores c. If streaming handlers fail to resume, it restores c again without
// them, unless the replica is joining. The caller must hold the state lock.
func (in *incarnation) restoreMachine(
	ctx context.Context, c *checkpoint.Checkpoint, saved executor.SavedState, how installation,
) error {
	var failures []executor.ResumeFailure
	defer func() { in.n.unresumed.record(failures) }()

	for { // ends, because each round starts fewer handlers
		how.timer.SetTimeout(membership.PauseTimeout, errRestoreStalled)
		err := in.machine.Restore(how.secret, saved, how.timer.Reader(ctx, in.countRestored(c.State())))
		failed, ok := errors.AsType[*executor.ResumeError](err)
		if !ok {
			return err
		}

		in.log.Error("cannot resume streams from a checkpoint; they will be aborted", "streams", len(failed.Failures),
			"err", err)
		failures = append(failures, failed.Failures...)
		if how.joining {
			return err
		}
		saved = saved.WithoutHandlers(failed)
	}
}

// decodeStaged decodes the header of a staged checkpoint, and fails if this release must not
// restore it. It does not change the service.
func (in *incarnation) decodeStaged(
	s *transfer.Staged,
) (c *checkpoint.Checkpoint, past executor.ProtocolState, saved executor.SavedState, err error) {
	if c, err = s.Checkpoint(); err == nil {
		err = format.CheckProtocol("the checkpoint has protocol", c.Header.GetProtocol(), in.n.config.Protocol)
	}
	if err == nil {
		err = in.checkSchema(c)
	}
	if err == nil {
		past, saved, err = in.machine.ReadHeader(c.Header)
	}
	return c, past, saved, err
}

// checkSchema returns an IncompatibleError if this release must not restore c.
func (in *incarnation) checkSchema(c *checkpoint.Checkpoint) error {
	return incompatibleSchema(schema.CheckState(c.Header.GetSchema(), in.m.Release))
}

// restoreNow calls restore as soon as it has the state lock.
func (in *incarnation) restoreNow(
	ctx context.Context, timer *transfer.StallTimer, restore func(context.Context) error,
) error {
	timer.SetTimeout(in.m.Timeouts().Transfer(), errRestoreBlocked)
	if err := in.machine.LockState(ctx); err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}
	defer in.machine.UnlockState()
	return restore(ctx)
}

// restoreAtEntry calls restore once the backup has executed the entries of the checkpoint with the
// header h. From then on only the end of the incarnation interrupts it.
func (in *incarnation) restoreAtEntry(
	ctx context.Context, r *member.Resync, h *pb.CheckpointHeader, restore func(context.Context) error,
) error {
	var failure error
	err := r.AtEntry(ctx, orderstate.OrderNum(h.GetExecuted()), func() {
		// Remember the old rows, so that the report of the mismatch can name those that differed.
		for differences := in.machine.Baseline(); in.ctx.Err() == nil; {
			failure = restore(in.ctx)
			if failure == nil {
				if rows := differences(); rows != "" {
					r.NameRows(rows)
				}
				return
			}
			if errors.Is(failure, executor.ErrReplayFailed) { // the old state is intact, and stays quarantined
				in.machine.AdoptDigest(h.GetDigest())
				return
			}

			// The state may be partly restored, so execution must not resume before a retry
			// succeeds.
			in.handleRestoreError(failure)
		}
	})
	return errors.Join(err, failure)
}

// handleRestoreError handles a failure that may have left a backup's state partly restored. It ends
// the incarnation, or pauses before a retry if this replica may hold the last copy of the state.
func (in *incarnation) handleRestoreError(err error) {
	if in.ctx.Err() == nil {
		in.n.loadFailure.Store(&err)
	}
	switch {
	case in.ctx.Err() != nil:
	case in.m.HasLastCopy():
		in.log.During(logs.Outage).Error("cannot restore what may be the only copy of the state; retrying", "err", err)
		_ = in.pause(in.m.Timeouts().Step())
	default:
		in.end(err)
	}
}

// installJournal installs the state in a journal, and returns its log for the member to adopt. It
// calls extend once it has read the log, before it changes the service. The caller must have
// called beginRestart.
func (in *incarnation) installJournal(
	ctx context.Context, log *wal.Log, view election.State, how installation, extend func(*member.Recovery) error,
) (rec *member.Recovery, unrestored member.Staged, err error) {
	progress := in.restart.Load()
	s, err := transfer.FromJournal(log)
	if err != nil {
		return nil, nil, err
	}
	defer s.Close()
	progress.setExtent(log)

	how.secret = log.Owner.Secret
	how.prepare = func(past executor.ProtocolState) (err error) {
		if rec, err = member.NewRecovery(in.m, log.Owner.Group, log.Owner.Secret, past, view); err != nil {
			return err
		}

		// Rebuild the log. No entry is executed yet.
		for record, err := range s.Log {
			how.timer.Reset()
			if err == nil {
				err = rec.ReplayRecord(record)
			}
			if err != nil {
				return err
			}
		}
		if err := extend(rec); err != nil {
			return err
		}

		// The log may have changed the schema since the checkpoint, which install has checked.
		if err := incompatibleSchema(rec.Conflict()); err != nil {
			return err
		}
		in.guard.cover(rec)
		return nil
	}

	unrestored, err = in.install(ctx, s, how)
	progress.loaded.Store(err == nil)
	return rec, unrestored, err
}

// feedPrefix supplies the part of a recovered log that is not in memory, if there is one. That
// prefix is read from the journal again in the background, for its execution.
func (in *incarnation) feedPrefix(rec *member.Recovery, log *wal.Log) {
	if rec.Prefix == nil {
		return
	}
	records := log.All()
	in.spawn(func() {
		if err := rec.Prefix.Feed(records); err != nil {
			in.end(journalError{fmt.Errorf("replica: journal: %w", err)})
		}
	})
}

// fetchCheckpoint stages the checkpoint of the donor at addr. See transfer.Stager.Fetch. The
// request names the streams whose handlers this replica could not resume from an earlier
// checkpoint, so that the primary aborts them.
func (in *incarnation) fetchCheckpoint(
	ctx context.Context, timer *transfer.StallTimer, addr string, req *pb.FetchCheckpointRequest,
	onBlocked func(method string) error,
) (*transfer.Staged, error) {
	donor, err := in.peers.Client(addr)
	if err != nil {
		return nil, err
	}
	in.n.unresumed.fillRequest(req)
	return in.stager.Fetch(ctx, timer, donor, req, onBlocked)
}

// newStager returns the stager of an incarnation with the given memory budget.
func (n *Node) newStager(memory *budget.Budget) *transfer.Stager {
	st := &transfer.Stager{NewSpool: func() *checkpoint.Spool {
		return checkpoint.NewSpool(n.config.SpoolDir, memory.CheckpointSpoolLimit(), &memory.Transfer)
	}}
	if n.hasJournal() {
		st.NewCheckpoint = func() (journal.CheckpointWriter, error) {
			c, err := n.config.Journal.NewCheckpoint()
			if err != nil {
				return nil, journalError{err}
			}
			return c, nil
		}
	}
	return st
}
