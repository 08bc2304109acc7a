package member

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
)

// StreamReaper aborts streaming calls whose client has disappeared or that block a snapshot.
type StreamReaper struct {
	pr    *Primary
	began time.Duration // start of the epoch; disconnect timeouts count from here at the earliest
	// blockedSince is when non-resumable calls began to block a snapshot, or 0.
	blockedSince time.Duration
	streaming    map[orderstate.Session]struct{} // see selectClients
	lastCheck    time.Duration
	aborting     sync.Map // the IDs of the calls whose abort waits for a key

	hasNoUnfinished bool // see executor.Machine.UnfinishedStreams

	// CanceledDue has capacity 1, and signals that TakeCanceled has calls to return.
	CanceledDue chan struct{}
	canceled    []orderstate.MessageID
	// queued has the calls that abortSoon has seen since the last check. Each report of a session
	// repeats them, and each repetition would otherwise add an entry to the log.
	queued map[orderstate.MessageID]bool
}

func newStreamReaper(pr *Primary, began time.Duration) *StreamReaper {
	return &StreamReaper{pr: pr, began: began, CanceledDue: make(chan struct{}, 1),
		queued: map[orderstate.MessageID]bool{}}
}

// StreamAborts lists abandoned streaming calls. If Join is set, all non-resumable calls must also
// be aborted, so that a replica can join.
type StreamAborts struct {
	Calls   []orderstate.MessageID
	Evicted []orderstate.MessageID // their callers hold too much memory
	Join    bool
}

// Due returns the streaming calls that the primary should abort now because their clients have
// closed them or disappeared. It sets due.Join if the streams that block a snapshot must be aborted
// too. The primary calls it periodically.
func (r *StreamReaper) Due() (due StreamAborts) {
	m := r.pr.m
	m.mu.Lock()
	defer m.mu.Unlock()

	// A client with streams sends ticks, whose age is measured in elapsed time. The timeouts below
	// use the run time, which excludes pauses of this process, so that a pause does not make
	// healthy clients look silent.
	elapsed := m.Clock()
	now := m.runTimeAt(elapsed)
	if !r.pr.serving || now-r.lastCheck < PollInterval { // limit the scans of thousands of sessions
		return due
	}
	r.lastCheck = now
	clear(r.queued) // lets abortSoon queue its calls again

	// Skip a call whose abort already waits for its key, or each check would order another.
	add := func(s orderstate.Session, calls []orderstate.SeqNum) {
		for _, q := range calls {
			if id := (orderstate.MessageID{Session: s, SeqNum: q}); !r.isAborting(id) {
				due.Calls = append(due.Calls, id)
			}
		}
	}

	// A connected client loses the calls that it has closed. It loses all of them if its ticks
	// stop, because its connection may be half-open.
	for _, cs := range r.selectClients() {
		add(cs.session, m.clients.pruneAbandoned(cs.session))
		if cs.ticks.isFresh(elapsed) {
			continue
		}

		// A tick may be waiting behind an upload. A client that this primary has not yet informed
		// of its epoch still sends its ticks to the former one.
		run := m.Executor.RunningStreams(cs.session)
		expectsTick := len(run) > 0 && !cs.isReceiving() && cs.isInformed()
		if cs.ticks.checkTimeout(now, m.Timeouts().OrphanStream(), expectsTick) {
			add(cs.session, run)
		}
	}

	// A disconnected client gets time to resume its calls, and that time restarts with each
	// primary.
	for s, since := range m.clients.absent {
		if now-max(since, r.began) > m.Timeouts().OrphanStream() {
			add(s, m.Executor.RunningStreams(s))
		}
	}

	// A forced recovery ends the streams that may have ended in its lost entries. No later stream
	// is among them, so the search stops for good once it finds none.
	if !r.hasNoUnfinished {
		unfinished := m.Executor.UnfinishedStreams()
		r.hasNoUnfinished = len(unfinished) == 0
		for _, id := range unfinished {
			if !slices.Contains(due.Calls, id) {
				add(id.Session, []orderstate.SeqNum{id.SeqNum})
			}
		}
	}

	// Streams that cannot be resumed block snapshots. They get time to end, but must not keep a
	// replica from joining indefinitely.
	switch {
	case m.blockedSnapshots == 0 && !r.pr.Backups.wantsBarrier():
		// No snapshot is blocked, here or at a backup.
		r.blockedSince = 0
	case r.blockedSince == 0:
		// A snapshot has become blocked since the last check.
		r.blockedSince = now
	case now-r.blockedSince > streamDrainTimeout,
		r.pr.Backups.belowFloor(): // no call can finish until the joiner is in-sync
		due.Join = true
		r.blockedSince = 0
	}
	return due
}

// selectClients returns the clients that have streaming calls, or had some at its previous call.
// The latter need one more check, which ends the wait for their heartbeats.
func (r *StreamReaper) selectClients() (selected []*SessionStream) {
	m := r.pr.m
	current := m.Executor.StreamingSessions()
	sessions := maps.Clone(current)
	maps.Copy(sessions, r.streaming)
	r.streaming = current

	for s := range sessions {
		if cs := m.clients.bySession[s]; cs != nil {
			selected = append(selected, cs)
		}
	}
	return selected
}

// abortSoon queues calls for TakeCanceled, so that they need not wait for Due. It requires mu.
func (r *StreamReaper) abortSoon(s orderstate.Session, calls []orderstate.SeqNum) {
	for _, q := range calls {
		id := orderstate.MessageID{Session: s, SeqNum: q}

		// A session repeats its canceled calls in every report. Skip those that were queued since
		// the last check or are being aborted, or each repetition would add an entry to the log.
		if !r.queued[id] && !r.isAborting(id) {
			r.queued[id] = true
			r.canceled = append(r.canceled, id)
			signal(r.CanceledDue)
		}
	}
}

// TakeCanceled returns the calls that entry replicas have canceled since its last call.
func (r *StreamReaper) TakeCanceled() StreamAborts {
	r.pr.m.mu.Lock()
	defer r.pr.m.mu.Unlock()
	due := StreamAborts{Calls: r.canceled}
	r.canceled = nil
	return due
}

// Reclaim reclaims memory, and returns the calls to abort because their callers hold too much.
func (r *StreamReaper) Reclaim() StreamAborts {
	m := r.pr.m
	m.ReclaimEarly()
	return StreamAborts{Evicted: slices.DeleteFunc(m.Executor.TakeOverShare(), r.isAborting)}
}

func (r *StreamReaper) isAborting(id orderstate.MessageID) bool {
	_, waiting := r.aborting.Load(id)
	return waiting
}

// IsEmpty reports whether there is nothing to abort.
func (d StreamAborts) IsEmpty() bool { return len(d.Calls)+len(d.Evicted) == 0 && !d.Join }

// Abort ends streaming calls on all replicas, by ordering an abort entry for each: due.Calls, whose
// clients are gone, and due.Evicted, whose callers hold too much memory.
//
// due.Join means that a joiner needs a snapshot, which cannot hold streams that are not resumable.
// Abort then ends all of those too, and orders a barrier.
func (r *StreamReaper) Abort(due StreamAborts, spawn func(func())) {
	pr := r.pr

	// With tables, an abort locks only its stream's key. spawn starts a goroutine for each, so that
	// a busy key delays no other.
	if pr.m.Executor.HasTables() && !due.Join {
		for _, id := range due.Calls {
			spawn(func() { r.abortKeyed(pr.Ctx, id, orderstate.CallerGone) })
		}
		for _, id := range due.Evicted {
			spawn(func() { r.abortKeyed(pr.Ctx, id, orderstate.OverShare) })
		}
		return
	}

	// Otherwise lock the whole state, which also keeps new streams from opening before the barrier.
	// Each handler finishes its cleanup before the next abort is ordered, as it will at a backup.
	// Errors need no handling: the next periodic check, here or at a successor, finds the remaining
	// calls.
	all := pr.m.Executor.NewControlTurn(orderstate.Barrier)
	defer all.Unlock()
	if all.Lock(pr.Ctx, pr.Ctx) != nil || r.abortEach(due.Calls, orderstate.CallerGone) != nil ||
		r.abortEach(due.Evicted, orderstate.OverShare) != nil || !due.Join {
		return
	}

	method, calls := pr.m.Executor.NonResumableStreams()
	if r.abortEach(calls, orderstate.ReplicaJoins) != nil {
		return
	}
	pr.m.Log.Warn("aborted non-resumable streaming calls so that a replica can join; use understudy.StreamState",
		"method", method, "calls", len(calls))

	// No such stream is open at the barrier, so any replica can take its snapshot there.
	_ = pr.runTurn(pr.Ctx, all, func(at int64) (orderstate.OrderInfo, bool) {
		o, _, _ := pr.state.OrderBarrier(at)
		return o, true
	})
}

// AbortUnresumed aborts those of the calls that are still open, because a replica could not resume
// them. It gives up if ctx ends or the primary does not serve.
func (r *StreamReaper) AbortUnresumed(ctx context.Context, calls []orderstate.MessageID) {
	ex := r.pr.m.Executor
	for _, id := range calls {
		if slices.Contains(ex.RunningStreams(id.Session), id.SeqNum) {
			r.abortKeyed(ctx, id, orderstate.ResumeFailed)
		}
	}
}

// AbortForSnapshot is AbortUnresumed for the snapshot of a peer.
//
// An abort needs its stream's key. A call may hold that key for a side effect that waits for
// MinInSync, and thus for this very peer. The tracker breaks that cycle once it knows of the wait.
func (r *StreamReaper) AbortForSnapshot(ctx context.Context, calls []orderstate.MessageID) {
	count := func(n int) {
		r.pr.m.mu.Lock()
		defer r.pr.m.mu.Unlock()
		r.pr.m.abortingSnapshots += n
	}
	count(1)
	defer count(-1)

	r.AbortUnresumed(ctx, calls)
}

// AcceptStreams calls executor.Machine.AcceptStreams. It returns false instead if this replica is
// no longer the primary, and must therefore take the streams of its successor.
func (r *StreamReaper) AcceptStreams() bool {
	r.pr.m.mu.Lock()
	defer r.pr.m.mu.Unlock()
	if r.pr.isOver() {
		return false
	}
	r.pr.m.Executor.AcceptStreams()
	return true
}

// abortEach aborts the calls in order. The caller must have locked the whole state.
func (r *StreamReaper) abortEach(calls []orderstate.MessageID, cause orderstate.Cause) error {
	for _, id := range calls {
		if err := r.runAbort(r.pr.m.Executor.NewAbortTurn(id), id, cause); err != nil {
			return err
		}
	}
	return nil
}

// abortKeyed waits for a call's key and aborts the call.
func (r *StreamReaper) abortKeyed(ctx context.Context, id orderstate.MessageID, cause orderstate.Cause) {
	r.aborting.Store(id, nil)
	defer r.aborting.Delete(id)
	t := r.pr.m.Executor.NewAbortTurn(id)
	defer t.Unlock()
	if t.Lock(ctx, r.pr.Ctx) == nil {
		_ = r.runAbort(t, id, cause) // after a failure the call becomes due again
	}
}

// runAbort orders and executes the abort of a streaming call. A stream is unresumed if this replica
// restored it from a checkpoint without its handler.
func (r *StreamReaper) runAbort(t *executor.Turn, id orderstate.MessageID, cause orderstate.Cause) error {
	if r.pr.m.Executor.Stream(id).IsUnresumed() { // a backup that has the handler must learn of the difference
		cause = orderstate.HandlerLost
	}
	return r.pr.runTurn(r.pr.Ctx, t, func(at int64) (orderstate.OrderInfo, bool) {
		o, _, ch := r.pr.state.OrderAbort(id.Session, id.SeqNum, cause, at)
		return o, ch.Push
	})
}

// ticks records the newest tick of a client that has streaming calls. The lease in a stream output
// is relative to it.
type ticks struct {
	newest uint64
	at     time.Duration // when the newest heartbeat arrived
	missed time.Duration // run time when the wait for the client's next heartbeat began, or 0
}

// record stores client heartbeat n, and reports whether the previous one was missing or too old.
func (t *ticks) record(n uint64, now time.Duration) (isNew bool) {
	if n <= t.newest {
		return false
	}
	isNew = !t.isFresh(now)
	t.newest = n
	t.at = now
	t.missed = 0
	return isNew
}

func (t *ticks) isFresh(now time.Duration) bool { return t.newest != 0 && now-t.at < maxTickAge }

// checkTimeout reports whether an expected heartbeat is so late that the client counts as
// disconnected. Its connection may be half-open.
func (t *ticks) checkTimeout(now, timeout time.Duration, expected bool) bool {
	// t.missed is when the wait for the heartbeat began, or 0 if none is awaited.
	switch {
	case !expected:
		t.missed = 0
	case t.missed == 0:
		t.missed = now
	}
	return t.missed > 0 && now-t.missed > timeout
}
