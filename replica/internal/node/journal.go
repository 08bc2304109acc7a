package node

import (
	"context"
	"errors"
	"fmt"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/journal"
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
