package node

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/transfer"
	"github.com/understudy-rpc/understudy/replica/internal/wal"
)

// fetchState obtains a joiner's state from its own journal, or else from a donor. w is the message
// with which the primary has accepted the joiner and named the donor, and start lists where the
// group's epochs begin. timer cancels ctx if the transfer stalls. Later entries arrive on the
// replication stream.
func (in *incarnation) fetchState(
	ctx context.Context, timer *transfer.StallTimer, w *pb.ReplicateWelcome, start *pb.EpochStart,
) (state *joinState, err error) {
	if start == nil || len(w.GetSecret()) != secretSize || w.GetGroup() == 0 {
		return nil, errors.New("replica: malformed welcome from primary")
	}

	// A join may overwrite the journal, so check that it has no stable entry that the group lacks.
	contents, err := in.loadJournal()
	if err != nil {
		return nil, err
	}
	log, err := in.readJournal(contents, timer.Reset)
	if err != nil {
		return nil, err
	}
	if err := in.checkJoin(ctx, log, start); err != nil {
		log.Close()
		return nil, err
	}

	// Prefer the journal, which saves the transfer of a checkpoint. That is impossible if it ends
	// with entries that the group has dropped in a failover; diverged counts those.
	diverged := compareJournal(log, start)
	err = errJournalAhead
	if diverged.entries == 0 {
		state, err = in.catchUp(ctx, timer, log, w, start)
	}
	log.Close()
	switch {
	case err == nil:
		return state, nil
	case ctx.Err() != nil:
		return nil, context.Cause(ctx)
	case errors.Is(err, format.ErrNewer):
		// Data from a later release is not corrupt, and must not be replaced.
		return nil, err
	case !errors.Is(err, errNoUsableJournal):
		in.log.Info("cannot catch up from journal; fetching a checkpoint", "err", err)
	}

	// Fetch a checkpoint. It must cover the entries that the primary no longer retains.
	in.abandonRestart()

	// Assume that this donor fails, so that the next attempt asks for another. Success undoes that.
	in.n.joins.avoidDonor(w.GetDonor())
	staged, err := in.fetchCheckpoint(ctx, timer, w.GetDonorAddr(), &pb.FetchCheckpointRequest{
		Group: w.GetGroup(), Replica: in.self.Name, Incarnation: in.self.Incarnation, Epoch: start.GetEpoch(),
		ExecutedAtLeast: w.GetRetainedAbove(),
	}, func(string) error { return nil })
	if err != nil {
		return nil, fmt.Errorf("replica: fetch checkpoint from %s: %w", w.GetDonor(), err)
	}
	defer staged.Close()
	in.n.joins.avoidDonor("")

	state = new(joinState)
	state.deferred, err = in.install(ctx, staged, installation{
		secret: w.GetSecret(), timer: timer, joining: true,
		prepare: func(past executor.ProtocolState) error {
			if err := in.checkStagedIndexes(ctx, timer, staged); err != nil {
				return err
			}
			return state.startAt(past, start)
		},
		commit: func() error { return in.resetJournal(staged, w, diverged) },
	})
	return state, err
}

// joinState is the state that a joiner has obtained from a donor or from its journal.
type joinState struct {
	backup   *orderstate.Backup
	prefix   *member.Prefix
	deferred member.Staged                        // the checkpoint that a cold backup restores at takeover
	absent   map[orderstate.Session]time.Duration // how long each client has been disconnected
}

// startAt gives s an empty log that follows a checkpoint.
func (s *joinState) startAt(past executor.ProtocolState, start *pb.EpochStart) error {
	history, err := orderstate.NewHistory(past.Executed, past.LastTime, past.Starts, past.Sessions)
	if err != nil {
		return err
	}
	s.absent = past.Absent
	s.backup, err = orderstate.NewBackup(history, orderstate.Epoch(start.GetEpoch()),
		orderstate.OrderNum(start.GetFirstOrderNum()))
	return err
}

var errNoUsableJournal = errors.New("replica: no usable journal")

// catchUp restores a joiner from its own journal and fetches the missing entries from the donor's.
// If it fails, the joiner needs a full checkpoint.
func (in *incarnation) catchUp(
	ctx context.Context, timer *transfer.StallTimer, log *wal.Log, w *pb.ReplicateWelcome, start *pb.EpochStart,
) (*joinState, error) {
	// After a mismatch, the journal may only reproduce the state that differed.
	if !in.n.hasJournal() || in.n.quarantine.Pending() {
		return nil, errNoUsableJournal
	}

	// If an earlier attempt could not resume a streaming handler, the same journal would fail
	// again. And if this release has indexes that the primary lacks, the state may exceed this
	// replica's quota. Only a donor's checkpoint can be measured before it is restored.
	if !in.n.unresumed.isEmpty() || in.hasAdditionalIndexes() {
		return nil, errNoUsableJournal
	}

	// One entry of this journal has crashed the process repeatedly. With the donor's checkpoint,
	// this replica need not execute it.
	if in.n.crashes.isLooping() {
		in.n.crashes.clearRecord()
		return nil, errNoUsableJournal
	}
	if log.Owner.Group != w.GetGroup() || log.IsEmpty() {
		return nil, errNoUsableJournal
	}

	// Restore the journal, and append the donor's later records to its log.
	donor, err := in.peers.Client(w.GetDonorAddr())
	if err != nil {
		return nil, err
	}
	view := in.m.View()
	view.Epoch = start.GetEpoch()
	in.beginRestart()
	how := installation{timer: timer, joining: true, commit: in.claimJournal}
	rec, deferred, err := in.installJournal(ctx, log, view, how, func(rec *member.Recovery) error {
		if err := rec.BeginPeerRecords(); err != nil {
			return err
		}
		req := &pb.FetchLogRequest{Group: w.GetGroup(), From: uint64(rec.Last())}
		return transfer.FetchLog(ctx, timer, donor, req, rec.AddPeerRecord)
	})
	if err != nil {
		return nil, err
	}

	// The primary can send only the entries after RetainedAbove, so Join fails if the log ends
	// earlier. deferred is a checkpoint that a passive backup keeps to restore later, or nil.
	backup, absent, err := rec.Join(start, orderstate.OrderNum(w.GetRetainedAbove()))
	if err != nil {
		if deferred != nil {
			_ = deferred.Close()
		}
		return nil, err
	}

	in.log.Info("catching up from journal", "order_num", backup.Last())
	in.feedPrefix(rec, log) // reads the entries that are not in memory again, to execute them
	return &joinState{backup, rec.Prefix, deferred, absent}, nil
}

// retainedIncarnation returns the earlier incarnation of this replica that is still in the in-sync
// set, if there is one.
func (in *incarnation) retainedIncarnation() (uint64, bool) {
	for _, m := range in.m.View().InSync {
		if m.Name == in.self.Name && m != in.self {
			return m.Incarnation, true
		}
	}
	return 0, false
}

// joinAttempts tracks the failed joins since the replica was last in-sync. It is safe for
// concurrent use.
type joinAttempts struct {
	mu       sync.Mutex // guards the fields below
	failed   int
	accepted int // the failed joins that a primary had accepted
	cause    string
	avoid    string // the donor of the last failed transfer
}

// reset forgets the failed joins.
func (j *joinAttempts) reset() {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.failed = 0
	j.accepted = 0
	j.cause = ""
	j.avoid = ""
}

// recordFailure notes a failed join, and returns the number of consecutive ones and the pause
// before the next. wasAccepted is set if a primary had accepted the joiner.
func (j *joinAttempts) recordFailure(cause error, wasAccepted bool) (failed int, pause time.Duration) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.failed++
	j.cause = cause.Error()

	// The group has spent no snapshot and no log on this attempt. After a long pause, it would lack
	// a copy long after the cause has ended, and stop writing if another replica failed meanwhile.
	if !wasAccepted {
		return j.failed, min(rejoinBackoff(j.failed), maxUnacceptedJoinPause)
	}

	j.accepted++
	return j.failed, rejoinBackoff(j.accepted)
}

// failure returns the cause of the last failed join.
func (j *joinAttempts) failure() string {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.cause
}

// avoidDonor sets the donor that the next transfer should not use.
func (j *joinAttempts) avoidDonor(donor string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.avoid = donor
}

// fillHello sets hello.AvoidDonor to the replica from which the last state transfer failed.
func (j *joinAttempts) fillHello(hello *pb.ReplicateHello) {
	j.mu.Lock()
	defer j.mu.Unlock()
	hello.AvoidDonor = j.avoid
}
