package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/transfer"
	"github.com/understudy-rpc/understudy/replica/internal/wal"
)

// journalIO runs a blocking journal operation. If ctx ends first, f is left running.
func journalIO(ctx context.Context, f func() error) error {
	done := make(chan error, 1)
	go func() { done <- f() }()
	select {
	case err := <-done:
		if err != nil {
			return journalError{fmt.Errorf("replica: journal: %w", err)}
		}
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

func (in *incarnation) loadJournal() (journal.Contents, error) {
	var contents journal.Contents
	err := journalIO(in.ctx, func() (err error) {
		contents, err = in.n.config.Journal.Load()
		return err
	})
	if err != nil { // Load may still be running, so contents must not be read
		return journal.Contents{}, err
	}
	return contents, nil
}

// readJournal is like wal.Read, but fails if the journal has a version that this build does not
// read. The callers would otherwise treat it as corrupt, and replace it.
func (in *incarnation) readJournal(contents journal.Contents, progress func()) (*wal.Log, error) {
	log := wal.Read(contents, progress)
	err := format.CheckProtocol("the journal has protocol", log.Protocol, in.n.config.Protocol)
	if errors.Is(log.Err, format.ErrNewer) {
		err = log.Err
	}
	if err != nil {
		log.Close()
		return nil, fmt.Errorf("replica: journal: %w", err)
	}
	return log, nil
}

func (in *incarnation) owner(group uint64, secret []byte) journal.Owner {
	return journal.Owner{Group: group, Service: in.n.group, Replica: in.self.Name, Secret: secret}
}

// initJournal writes the initial checkpoint of a new group. No epoch has started yet, so the
// capture must not require one.
func (in *incarnation) initJournal(group uint64, secret []byte) error {
	if !in.n.hasJournal() {
		return nil
	}
	state, err := in.m.Capture(in.ctx, member.CaptureOptions{AnyEpoch: true})
	if err != nil {
		return err
	}
	return journalIO(in.ctx, func() error {
		return in.saveCheckpoint(state, func(c journal.CheckpointWriter) error {
			return in.n.config.Journal.Reset(in.owner(group, secret), in.self.Incarnation, c)
		})
	})
}

// claimJournal adds this incarnation to the writers of the journal, and syncs the journal.
func (in *incarnation) claimJournal() error {
	return journalIO(in.ctx, func() error { return in.n.config.Journal.AddIncarnation(in.self.Incarnation) })
}

// resetJournal replaces the journal's contents with the checkpoint that a joiner has fetched. The
// replica must not become in-sync before that is durable. It does nothing without a journal.
func (in *incarnation) resetJournal(staged *transfer.Staged, w *pb.ReplicateWelcome, d divergence) error {
	c := staged.Uncommitted
	if c == nil {
		return nil
	}
	if err := in.setAsideIfAhead(d); err != nil {
		return err
	}
	j := in.n.config.Journal
	owner := in.owner(w.GetGroup(), w.GetSecret())
	former, retained := in.retainedIncarnation()

	// Reset may outlast the incarnation. If the caller closed c meanwhile, that would delete a file
	// to which the journal is about to refer.
	staged.Uncommitted = nil
	return journalIO(in.ctx, func() error {
		defer c.Close()
		if !retained {
			return j.Reset(owner, in.self.Incarnation, c)
		}
		// Keep the former in-sync incarnation as an owner, so that the journal can still be used
		// for a takeover. This is safe because the snapshot has every acknowledged write.
		if err := j.Reset(owner, former, c); err != nil {
			return err
		}
		return j.AddIncarnation(in.self.Incarnation)
	})
}

// startJournal starts the goroutines that maintain the journal.
func (in *incarnation) startJournal() {
	if in.n.hasJournal() {
		in.spawn(in.flushLoop)
		in.spawn(in.slowWriteLoop)
		in.spawn(in.durabilityLoop)
		in.spawn(in.checkpointLoop)
		in.spawn(in.diskWatchdog)
		in.spawn(in.maintainWatermark)
		in.spawn(in.raiseDurability)
		in.spawn(in.clearFloorLowered)
	}
}

// raiseDurability runs for the whole incarnation, and raises the durability in the group's record
// once all replicas have a stronger one, for example after a rolling change from disk.Async to
// disk.Sync. A recovery then trusts the journals to have every acknowledged write. Only the serving
// primary knows whether they do, so only it makes the change.
func (in *incarnation) raiseDurability() {
	for in.awaitNextPeriod(time.Second) == nil {
		view := in.m.View()
		primary := in.m.ServingPrimary()
		d := view.CommonDurability()
		if d == view.Group.Durability {
			continue
		}

		// A view of another epoch may list other members than those that this primary waits for.
		isServing := primary != nil && view.Epoch == uint64(primary.Epoch)
		if !isServing {
			continue
		}

		// A failed journal, or that of a retained member, may lack acknowledged writes.
		if in.hasJournalFailed() || len(in.m.Status().Retained) > 0 {
			continue
		}

		if in.n.store.Configure(primary.Ctx, view, record.Durability(d)) == nil {
			in.log.Info("raised the group's durability", "durability", d)
		}
	}
}

// clearFloorLowered lets a group with a lowered floor recover from a single journal again, once
// that is safe. The write fails if the floor has changed since the view was read. FloorLowered
// records that a journal may still lack writes that were acknowledged under the higher floor,
// without waiting for the slowest disk.
func (in *incarnation) clearFloorLowered() {
	for in.awaitNextPeriod(member.PollInterval) == nil {
		view := in.m.View()
		if !view.Group.FloorLowered {
			continue
		}
		if p := in.m.ServingPrimary(); p != nil && view.Epoch == uint64(p.Epoch) && p.Backups.HasCompleteJournals() {
			_ = in.n.store.Configure(p.Ctx, view, record.JournalsComplete{}) // retried in the next period
		}
	}
}

// flushDelay is the batching delay for journal writes that no call is waiting for.
const flushDelay = 25 * time.Millisecond

// flushLoop writes buffered entries to the journal after flushDelay.
func (in *incarnation) flushLoop() {
	for ; ; in.m.FlushJournal() {
		select {
		case <-in.m.JournalDue():
		case <-in.ctx.Done():
			return
		}
		if in.flushWhileLogGrows() != nil {
			return
		}
	}
}

// flushWhileLogGrows writes only entries, until none has arrived for flushDelay. Their records also
// carry the checksums and the stable point, which would otherwise cost a sync of their own.
func (in *incarnation) flushWhileLogGrows() error {
	for {
		before := in.m.LastEntry()
		if err := in.pause(flushDelay); err != nil {
			return err
		}
		if in.m.LastEntry() == before {
			return nil
		}
		in.m.FlushEntries()
	}
}

// slowWriteLoop reports the journal writes that are overdue.
func (in *incarnation) slowWriteLoop() {
	for {
		select {
		case <-in.m.WriteOverdue():
			in.m.ReportSlowWrite()
		case <-in.ctx.Done():
			return
		}
	}
}

// durabilityLoop reports the journal's durable index to the member.
func (in *incarnation) durabilityLoop() {
	for upTo := uint64(0); ; {
		var err error
		if upTo, err = in.n.config.Journal.WaitDurable(in.ctx, upTo); err == nil && in.m.NeedsSync(upTo) {
			err = in.n.config.Journal.AddIncarnation(in.self.Incarnation) // changes nothing, but syncs
		}
		if err != nil {
			if in.ctx.Err() == nil {
				in.outliveJournal(journalError{fmt.Errorf("replica: journal: %w", err)})
			}
			return
		}
		in.m.SetDurable(upTo)
	}
}

const (
	// journalFailureDelay is how long a replica with a failed journal waits before it asks its
	// peers. The cause may affect them too, and a disk journal checks its files only once a second.
	journalFailureDelay = 1250 * time.Millisecond
	// lastCopyInterval is how often it then asks them again.
	lastCopyInterval = 500 * time.Millisecond
)

// outliveJournal ends the incarnation with the journal's error once another replica can serve.
// Until then this replica's memory may hold the last copy of the state.
func (in *incarnation) outliveJournal(cause error) {
	in.journalErr.Store(&cause)
	defer in.end(cause)

	// A joiner has no state that the group depends on.
	if !in.m.Status().Joined {
		return
	}

	in.spawn(func() { // a graceful stop can write nothing more
		select {
		case <-in.n.stopping:
			in.end(cause)
		case <-in.ctx.Done():
		}
	})

	// Stop ordering, but let the clients retry their writes, because a failover is likely.
	in.m.SetJournalFailed(false)

	// A backup can acknowledge nothing now, so calls and joiners must not wait for it. Leaving the
	// primary discards no state, and therefore need not wait for the whole delay.
	if in.pause(lastCopyInterval) != nil {
		return
	}
	in.m.LeavePrimary(cause)

	for wait := journalFailureDelay - lastCopyInterval; in.pause(wait) == nil; wait = lastCopyInterval {
		in.m.LeavePrimary(cause)
		canServe, storeErr := in.canPeerServe()
		if canServe {
			return
		}

		// No failover will follow, so refuse the writes.
		in.m.SetJournalFailed(true)
		in.logLastCopy(cause, storeErr)
	}
}

// logLastCopy tells the operator how to save this replica's state. storeErr is the error of
// canPeerServe, and may be nil.
func (in *incarnation) logLastCopy(cause, storeErr error) {
	attrs := []any{"err", cause}
	remedy := "before you stop this replica, run understudyctl snapshot save --from " + in.n.peerAddr
	if storeErr != nil { // the peers may be healthy, but none can be elected
		attrs = append(attrs, "store_err", storeErr)
		remedy = "repair the election store; " + remedy
	}

	in.log.During(logs.Outage).RateLimited(in.n.clock(), slog.LevelError,
		"journal has failed and no other replica can serve; keeping the state in memory and refusing writes",
		append(attrs, "remedy", remedy)...)
}

// canPeerServe asks the other eligible replicas whether one of them can serve the group. It
// returns false and an error if it cannot read them from the store.
func (in *incarnation) canPeerServe() (bool, error) {
	view, err := in.n.store.ReadOnce(in.ctx)
	if err != nil {
		return false, err
	}
	peers := slices.DeleteFunc(in.others(view.Replicas), func(r election.Replica) bool { return !view.Eligible(r) })
	return in.poll(in.ctx, identityQuery(in.m.Timeouts().Step()), peers...).CanServe(view), nil
}

// hasJournalFailed reports whether outliveJournal has been called.
func (in *incarnation) hasJournalFailed() bool { return in.journalErr.Load() != nil }

// mustKeepMembers reports whether a primary must not evict, because its own journal has failed. It
// orders no writes, and a recovery may need the members' journals. Only a joiner justifies an
// eviction, because it is admitted only once all members have acknowledged the log.
func (in *incarnation) mustKeepMembers() bool {
	view := in.m.View()
	hasFailed := in.hasJournalFailed() || in.m.HasJournalFailed()
	isJoiner := func(r election.Replica) bool { return !view.IsInSync(r.Member) }
	return hasFailed && !slices.ContainsFunc(view.Replicas, isJoiner)
}

var errDiskStalled = errors.New("replica: journal write timed out: the disk is stalled")

// diskWatchdog ends the incarnation if its disk has stalled and another replica can serve. If none
// can, this replica's memory may hold the last copy, and its journal counts as failed until the
// write completes. A primary then admits joiners without waiting for its own disk.
func (in *incarnation) diskWatchdog() {
	for in.awaitNextPeriod(member.PollInterval) == nil {
		if !in.m.CheckDiskStall() {
			continue
		}

		canServe, storeErr := in.canPeerServe()
		switch {
		case canServe:
			in.end(errDiskStalled)
		case in.m.SetDiskHung():
			in.logLastCopy(errDiskStalled, storeErr)
			_ = in.pause(lastCopyInterval) // spare the store; awaitNextPeriod returns the error
		}
	}
}

// errJournalAhead prevents a joiner from appending the group's log to a different history.
var errJournalAhead = errors.New("replica: the journal has entries that the group does not have")

// divergence is the result of comparing a journal with the history of the group.
type divergence struct {
	last    orderstate.OrderNum // the journal's last entry
	entries uint64              // how many entries the group is known not to have
	stable  bool                // some of those were stable, so that an ordinary failover cannot have dropped them
	unknown error               // why the comparison was inconclusive, or nil
}

// compareJournal compares a journal with the history of the primary that sent start.
func compareJournal(log *wal.Log, start *pb.EpochStart) (d divergence) {
	d.unknown = log.Err
	if d.unknown == nil && !log.IsEmpty() {
		d.last = log.Last
		d.entries, d.unknown = orderstate.CountDiverged(log.Starts, log.Last, wire.StartsFromProto(start.GetEarlier()))
		d.stable = log.Stable > log.Last-orderstate.OrderNum(d.entries)
	}
	return d
}

// setAsideIfAhead preserves the journal unless the group is known to have all its entries. It must
// succeed before the journal is overwritten, and must follow checkJoin. d counts the entries that
// the group lacks, and records whether any of them was stable or why the comparison has failed.
func (in *incarnation) setAsideIfAhead(d divergence) error {
	if d.entries == 0 && d.unknown == nil {
		return nil
	}

	var location string
	var failure error // ends only this attempt to join: the journal itself is intact
	if err := journalIO(in.ctx, func() error {
		location, failure = in.n.config.Journal.SetAside(d.entries)
		return nil
	}); err != nil {
		return err
	}

	switch {
	case failure != nil:
		return fmt.Errorf("replica: cannot set aside a journal that is ahead of the group: %w; "+
			"free disk space, or stop the replica and move its directory", failure)
	case d.unknown != nil:
		in.log.Warn("journal cannot be compared with the group and was set aside",
			"location", location, "last", d.last, "err", d.unknown)
	case !d.stable:
		in.log.Warn("journal ends with entries that may have been in flight at a failover, and was set aside",
			"location", location, "entries", d.entries, "last", d.last)
	default:
		in.log.Error("journal is ahead of the group and was set aside",
			"location", location, "entries", d.entries, "last", d.last,
			"remedy", "an operator or disk.Async has permitted the loss; "+
				"to undo it, pass the copy to understudyctl snapshot restore")
	}
	return nil
}
