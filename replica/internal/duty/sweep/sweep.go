// Package sweep removes what no call does: old idempotency records, and the tombstones that deleted
// keys of topics leave; see package numbering.
package sweep

import (
	"context"
	"time"

	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/locks"
)

const (
	// batchInterval is how long tombstones accumulate, so that many share one log entry.
	batchInterval = 100 * time.Millisecond
	// maxBatchRows limits the tombstones of one entry. Calls for their keys wait for it.
	maxBatchRows = 256
)

// A counter identifies the row of a topic's key.
type counter struct{ table, key string }

// newLock returns a request for the row's key.
func (c counter) newLock() *locks.Request {
	return &locks.Request{Method: "Topic.Delete", Keys: []string{c.key}}
}

// sweeper is the state of Run.
type sweeper struct {
	pr   *member.Primary
	feed *tables.Feed
	// pending holds the rows that were tombstones when the feed reported them.
	pending map[counter]struct{}
	backoff locks.Backoff
}

// Run removes tombstones until the epoch of pr ends. pr must have started serving.
//
// A tombstone is the row that a deleted key of a topic leaves, with its last event number. Run
// collects them for batchInterval, so that one log entry removes many.
func Run(pr *member.Primary) {
	rows := pr.Member().Executor.Rows()
	if !rows.Catalog().HasTopics() {
		return
	}

	s := &sweeper{pr: pr, feed: rows.Follow(rows.Catalog().IsCounterTable), pending: map[counter]struct{}{}}
	defer s.feed.Close()

	var due <-chan time.Time // nil unless a removal is scheduled
	for {
		select {
		case <-s.feed.Ready():
			s.readFeed()
		case <-due:
			due = nil
			s.removeAll()
		case <-pr.Ctx.Done():
			return
		}

		// Schedule the removal of new tombstones, or of those that removeAll has left. Do not
		// restart a running timer, or steady deletions would postpone the removal forever.
		if due == nil && len(s.pending) > 0 {
			due = time.After(batchInterval)
		}
	}
}

func (s *sweeper) readFeed() {
	for change := range s.feed.Take() {
		if tables.DeletedNumber(change.Value) != 0 {
			s.pending[counter{change.Table, change.Key}] = struct{}{}
		}
	}
}

// removeAll removes the pending tombstones. If the primary refuses writes, or slow handlers hold
// their keys, the rest stay pending.
func (s *sweeper) removeAll() {
	for len(s.pending) > 0 {
		if s.pr.AwaitWritable(s.pr.Ctx) != nil || s.removeBatch() != nil {
			return
		}
	}
	s.backoff = locks.Backoff{} // later tombstones start with the shortest timeout
}

// removeBatch removes some of the pending tombstones in one entry.
func (s *sweeper) removeBatch() error {
	m := s.pr.Member().Executor
	batch, unlock, err := s.lockBatch(s.pr.Ctx, m.App().Locks())
	if err != nil {
		return err
	}
	defer unlock()

	var writes tables.Writes
	deletedUpTo := map[string]uint64{}
	for _, c := range batch {
		// The key may have been used again, or its slot may have left the group.
		row := tables.Row{Table: c.table, Key: c.key}
		number := tables.DeletedNumber(m.Rows().Get(c.table, c.key))
		if number != 0 && row.IsIn(m.Rows().Owned()) {
			writes = append(writes, row.Writes()...)
			deletedUpTo[c.table] = max(deletedUpTo[c.table], number)
		}
	}

	// The same entry records the highest number of the removed tombstones, so that a key that is
	// used again repeats no event number.
	if len(writes) > 0 {
		update := &pb.RowUpdate{Writes: writes, Discarded: &pb.Discarded{DeletedUpTo: deletedUpTo}}
		if _, err := s.pr.Propose(s.pr.Ctx, &pb.Command{Kind: &pb.Command_Rows{Rows: update}}); err != nil {
			return err
		}
	}
	for _, c := range batch {
		delete(s.pending, c)
	}
	return nil
}

// lockBatch locks the keys of at least one pending row, which excludes handlers and moves. It waits
// only if it finds no free key, because waiting while it holds others could deadlock with a call.
// s.pending must not be empty.
func (s *sweeper) lockBatch(ctx context.Context, table *locks.Table) (batch []counter, unlock func(), err error) {
	var candidates []counter
	for c := range s.pending {
		candidates = append(candidates, c)
		if len(candidates) == maxBatchRows {
			break
		}
	}

	var held []*locks.Request
	lockFree := func(rows []counter) {
		for _, c := range rows {
			if lock := c.newLock(); table.TryAcquire(lock) {
				held = append(held, lock)
				batch = append(batch, c)
			}
		}
	}
	lockFree(candidates)

	// Keys that are always in use require a wait. It is limited, or a stuck handler would stop the
	// removal of all tombstones, and block the calls that queue behind this request.
	if len(held) == 0 {
		lock := candidates[0].newLock()
		if err := s.backoff.Acquire(ctx, table, lock); err != nil {
			return nil, nil, err
		}
		held = append(held, lock)
		batch = append(batch, candidates[0])
		lockFree(candidates[1:])
	}

	return batch, func() {
		for _, lock := range held {
			table.Free(lock)
		}
	}, nil
}
