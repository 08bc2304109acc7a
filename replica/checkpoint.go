package replica

import (
	"cmp"
	"context"
	"errors"
	"io"
	"time"

	"github.com/understudy-rpc/understudy/replica/internal/member"
)

const (
	// checkpointAge is how long an entry stays in the journal's log before a checkpoint replaces
	// it. It limits what a new release has to replay after a crash.
	checkpointAge = 30 * time.Second
	// checkpointSpacing raises that age to a multiple of the duration of the last checkpoint, so
	// that a large state is not written continuously. The age never exceeds 10 minutes.
	checkpointSpacing = 20
	// stopCheckpointTimeout limits the checkpoint of a graceful stop that has no deadline.
	stopCheckpointTimeout = 20 * time.Second
)

// checkpointTimer decides when the age of the log calls for a checkpoint.
type checkpointTimer struct {
	since time.Duration // when the log was last empty, or a checkpoint was last attempted
	cost  time.Duration // the duration of that attempt
}

// expired reports whether a checkpoint is due at the time now.
func (t *checkpointTimer) expired(now time.Duration, hasLog bool) bool {
	if !hasLog {
		t.since = now
	}
	return now-t.since >= max(checkpointAge, checkpointSpacing*min(t.cost, checkpointAge))
}

// checkpointAndEnd calls end, which stops the replica, and leaves the journal with a checkpoint of
// the final state, so that the next process has nothing to replay. It calls end as soon as the
// state is captured, and writes afterwards. If it fails or ctx ends, the journal keeps its log.
func (in *incarnation) checkpointAndEnd(ctx context.Context, mayWait func() bool, end func()) {
	defer end()
	if !in.r.hasJournal() || in.ctx.Err() != nil || !in.m.HasLog() {
		return
	}
	if _, ok := ctx.Deadline(); !ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, stopCheckpointTimeout)
		defer cancel()
	}
	done := make(chan error, 1)
	go func() { done <- in.writeFinalCheckpoint(ctx, mayWait, end) }() // Snapshot or the disk may hang
	var err error
	select {
	case err = <-done:
	case <-ctx.Done():
		err = context.Cause(ctx)
	}
	if err != nil && !errors.Is(err, member.ErrNoState) {
		in.log.Warn("stopping without a checkpoint; the next start replays the journal", "err", err)
	}
}

func (in *incarnation) writeFinalCheckpoint(ctx context.Context, mayWait func() bool, end func()) error {
	// Stop's deadline extends the wait for a running handler, unless that would delay a failover.
	busy := func() bool {
		view := in.m.View()
		return mayWait() && in.r.app.Executes() != "" && (view.Primary != in.self || len(view.InSync) == 1)
	}
	limit := func() (context.Context, func()) { return withIdleTimeout(ctx, member.Silence, busy) }
	state, at, err := in.m.FinalSnapshot(ctx, limit)
	if end(); err != nil {
		if state != nil {
			_ = state.Write(io.Discard) // lets the service release its snapshot
		}
		return err
	}
	c, err := in.r.config.journal.Cut()
	if err != nil {
		return err
	}
	defer c.Close()
	if err := state.Write(c); err != nil {
		return err
	}
	return journaling{in}.keep(ctx, c, at)
}

// stopContext returns the context that limits a graceful stop.
func (r *Replica) stopContext() context.Context {
	r.mu.Lock()
	defer r.mu.Unlock()
	return cmp.Or(r.stopCtx, context.Background())
}
