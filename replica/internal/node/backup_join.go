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

// fetchState obtains a joiner's state from its own journal, or from the donor that the primary has
// named. Later entries arrive on the replication stream.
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

	// Prefer the journal, which saves the transfer of a checkpoint. That is possible only if the
	// group's log continues it.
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
	in.n.joins.avoidDonor(w.GetDonor()) // cleared if the transfer succeeds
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

	// Streams that could not be resumed from the journal would fail again. Additional indexes may
	// exceed the quota, and only a checkpoint can be measured before it is restored.
	if !in.n.unresumed.isEmpty() || in.hasAdditionalIndexes() {
		return nil, errNoUsableJournal
	}

	if in.n.crashes.isLooping() { // the donor's checkpoint avoids replaying the poison entry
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

	// The result must reach the entries that the primary sends on the replication stream.
	backup, absent, err := rec.Join(start, orderstate.OrderNum(w.GetRetainedAbove()))
	if err != nil {
		if deferred != nil {
			_ = deferred.Close()
		}
		return nil, err
	}

	in.log.Info("catching up from journal", "order_num", backup.Last())
	in.feedPrefix(rec, log)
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
	mu     sync.Mutex // guards the fields below
	failed int
	cause  string
	avoid  string // the donor of the last failed transfer
}

// record notes how an incarnation ended, and returns the number of consecutive failed joins.
func (j *joinAttempts) record(joined bool, cause error) int {
	j.mu.Lock()
	defer j.mu.Unlock()
	if joined {
		j.failed = 0
		j.cause = ""
		j.avoid = ""
		return 0
	}
	j.failed++
	j.cause = cause.Error()
	return j.failed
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
