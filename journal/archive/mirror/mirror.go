package mirror

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/replica"
)

// The errors of [Run] that need an operator wrap these, or archive.ErrEncrypted.
var (
	ErrRelease  = errors.New("this release does not reproduce the log")
	ErrReplaced = errors.New("the archive has a group with another ID")
	ErrConflict = errors.New("another writer has changed the sink's position")
)

const (
	// maxBackoff is the longest pause after failed polls, as a multiple of the interval.
	maxBackoff = 8
	// baseCheckInterval is the time between two listings of the bases while the log continues.
	baseCheckInterval = time.Minute
	// stopTimeout is how long a stop waits for a handler.
	stopTimeout = 3 * time.Second
)

// Run mirrors a group from store to sink until ctx is done, and then returns nil. The arguments
// service, kind and register are those of the group's replicas; kind must come from replica.Tables.
// Run calls register again whenever it loads a base. The handlers run one at a time, and perform no
// side effects or nested calls.
//
// Run logs and retries the failures of the store and of the sink. It returns an error only if an
// operator must act: the arguments are invalid, the archive needs another key or another release,
// the group has been restored (see [WithAccept]), or another mirror writes to the sink.
//
// If a handler hangs, Run returns without it 3 s after ctx is done, and leaks its goroutine.
func Run(
	ctx context.Context, store archive.Store, sink Sink,
	service string, kind replica.Kind, register func(grpc.ServiceRegistrar), opts ...Option,
) error {
	o := newOptions(opts)
	if o.interval <= 0 || o.history < 0 {
		return errors.New("mirror: the interval must be positive, and the history must not be negative")
	}
	r, err := newRelease(service, kind, register, o)
	if err != nil {
		return fmt.Errorf("mirror: %w", err)
	}

	m := &mirror{release: r, sink: sink, reader: &archive.Reader{Store: timedStore{store}, Identities: o.identities}}
	if err := r.runUntilDone(ctx, &m.executing, m.run); err != nil && ctx.Err() == nil {
		return fmt.Errorf("mirror: %w", err)
	}
	return nil
}

// runUntilDone runs f, which must return once ctx is done unless a handler hangs. Nothing can
// interrupt a handler, so f runs in a goroutine that is then abandoned.
func (r *release) runUntilDone(ctx context.Context, executing *atomic.Uint64, f func(context.Context) error) error {
	done := make(chan error, 1)
	go func() { done <- f(ctx) }()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
	}

	select {
	case err := <-done:
		return err
	case <-time.After(stopTimeout):
		r.options.log.Warn("a handler has not returned; stopping without it", "entry", executing.Load())
		return context.Cause(ctx)
	}
}

// mirror is one call of Run. Only one goroutine uses it, apart from the field executing.
type mirror struct {
	*release
	reader *archive.Reader
	sink   Sink

	timelines   []archive.Timeline // oldest first
	basesListed time.Time

	status  Status
	hasRead bool   // status.Position has been read from the sink
	pending *Batch // a batch whose commit has not been confirmed

	state     *state        // nil until a base is loaded
	executed  Position      // of state; behind the sink's after a restart
	executing atomic.Uint64 // the next entry of state
}

func (m *mirror) run(ctx context.Context) error {
	defer m.closeState()

	backoff := 1
	for {
		began := time.Now()
		err := m.poll(ctx)
		if ctx.Err() != nil || needsOperator(err) {
			return err
		}
		m.report(began, err)

		pause := m.options.interval - time.Since(began)
		if err == nil {
			backoff = 1
		} else {
			pause = time.Duration(backoff) * m.options.interval
			backoff = min(2*backoff, maxBackoff)
		}

		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return nil
		}
	}
}

func needsOperator(err error) bool {
	fatal := []error{ErrRelease, ErrReplaced, ErrConflict, archive.ErrEncrypted, format.ErrNewer}
	return slices.ContainsFunc(fatal, func(target error) bool { return errors.Is(err, target) })
}

// report logs the result of a poll if it differs from the previous one, and publishes the status.
func (m *mirror) report(began time.Time, err error) {
	entry := m.status.Position.Entry
	wasBehind := m.status.Err != nil || m.status.Polled.IsZero() // it was waiting, or has just started
	switch {
	case err != nil && fmt.Sprint(m.status.Err) != err.Error():
		m.options.log.Warn("the mirror is waiting", "entry", entry, "err", err)
	case err == nil && wasBehind:
		m.options.log.Info("the mirror has caught up", "timeline", m.status.Position.Timeline, "entry", entry)
	}

	m.status.Err = err
	if err == nil {
		m.status.Polled = began
	}
	m.options.onStatus(m.status)
}

// poll delivers what the archive has now.
func (m *mirror) poll(ctx context.Context) error {
	if err := m.readPosition(ctx); err != nil {
		return err
	}
	if err := m.commit(ctx); err != nil {
		return err
	}

	// This listing precedes that of the log, so an old timeline is finished before it is left.
	newest, err := m.newestTimeline(ctx)
	if err != nil {
		return err
	}
	err = m.advance(ctx, newest)
	isBaseCheckDue := err == nil && time.Since(m.basesListed) >= baseCheckInterval
	if !isDeadEnd(err) && !isBaseCheckDue {
		return err
	}

	// A listing can miss a segment that arrives meanwhile. A base follows its segments, so only a
	// hole that remains after the bases were listed is real.
	bases, err := m.reader.Bases(ctx, newest)
	if err != nil {
		return err
	}
	m.basesListed = time.Now()
	cause := m.advance(ctx, newest)
	if cause == nil {
		cause = checkEndOfLog(m.status.Position, bases)
	}
	if !isDeadEnd(cause) {
		return cause
	}

	if err := m.checkGroupID(newest); err != nil {
		return err
	}
	if err := m.reset(ctx, newest, bases, cause); err != nil {
		return err
	}
	return m.advance(ctx, newest)
}

// checkEndOfLog returns an error if a base is ahead of the log, whose end has then been deleted.
// Without this check, the sink of an idle group would lack those entries and look healthy.
func checkEndOfLog(end Position, newestFirst []archive.Base) error {
	if len(newestFirst) == 0 {
		return nil
	}
	if b := newestFirst[0]; b.Entry > end.Entry && !b.Time.Before(end.inLog().Time) {
		return fmt.Errorf("%w: the log lacks entries %d to %d", archive.ErrMissing, end.Entry+1, b.Entry)
	}
	return nil
}

var errEmptySink = errors.New("the sink has no position")

// isDeadEnd reports whether err means that the log does not continue from a position.
func isDeadEnd(err error) bool {
	causes := []error{
		archive.ErrMissing, archive.ErrDamaged, archive.ErrNotArchived, archive.ErrDiscarded, errEmptySink,
	}
	return slices.ContainsFunc(causes, func(target error) bool { return errors.Is(err, target) })
}

// newestTimeline returns the timeline that the group writes. It lists the timelines' contents only
// if their names have changed.
func (m *mirror) newestTimeline(ctx context.Context) (archive.Timeline, error) {
	names, err := m.reader.TimelineNames(ctx, m.Group)
	if err != nil {
		return archive.Timeline{}, err
	}

	isUnknown := func(t archive.Timeline) bool { return !slices.Contains(names, t.Name) }
	if len(names) != len(m.timelines) || slices.ContainsFunc(m.timelines, isUnknown) {
		if m.timelines, err = m.reader.Timelines(ctx, m.Group); err != nil {
			return archive.Timeline{}, err
		}
	}

	for _, t := range slices.Backward(m.timelines) {
		if !t.Superseded {
			return t, nil
		}
	}
	return archive.Timeline{}, fmt.Errorf("the archive has no group %q; check its name, the shard and the location",
		m.Group)
}

// checkGroupID keeps a test restore, which has used the same archive, from replacing the rows.
func (m *mirror) checkGroupID(newest archive.Timeline) error {
	previous := m.timelines[0]
	if t, err := archive.NamedTimeline(m.Group, m.status.Position.Timeline); err == nil {
		previous = t
	}

	if newest.GroupID == previous.GroupID || newest.GroupID == m.options.accepted {
		return nil
	}
	return fmt.Errorf("%w: if a restore has replaced %016x, restart with -mirror-accept %016x; if it was a test, "+
		"delete its timeline %s", ErrReplaced, previous.GroupID, newest.GroupID, newest.Name)
}

// readPosition reads the sink's position, which also resolves the outcome of a failed commit.
func (m *mirror) readPosition(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	at, err := m.sink.Position(ctx)
	if err != nil {
		return sinkError("read the position", err)
	}

	switch {
	case m.pending != nil && at == m.pending.To:
		m.confirm()
	case at == m.status.Position:
	case !m.hasRead:
		m.status.Position = at
	case at.isZero(): // an operator has deleted the position to force a reset
		m.status.Position = at
		m.pending = nil
		// The reset discards the history after its base, which may need an earlier release.
		m.options.history = 0
	default:
		return fmt.Errorf("%w from entry %d to %d; run only one mirror for each sink",
			ErrConflict, m.status.Position.Entry, at.Entry)
	}
	m.hasRead = true
	return nil
}

// commit commits the pending batch, if there is one. After an error it stays pending.
func (m *mirror) commit(ctx context.Context) error {
	if m.pending == nil {
		return nil
	}
	// After a stop, the handler that has delayed it may return. The sink may be closed by then.
	if err := ctx.Err(); err != nil {
		return err
	}

	if err := m.sink.Commit(ctx, *m.pending); err != nil {
		return sinkError("commit", err)
	}
	m.confirm()
	return nil
}

// confirm records that the sink has the pending batch.
func (m *mirror) confirm() {
	if m.pending.Reset != "" && !m.pending.From.isZero() {
		m.status.Resets++
	}
	m.status.Position = m.pending.To
	m.pending = nil
	m.options.onStatus(m.status)
}

// sinkError does not wrap err, so that no error of a sink can look like a dead end of the log.
func sinkError(operation string, err error) error {
	return errors.New(operation + " in the sink: " + err.Error())
}

func (m *mirror) closeState() {
	m.state.close()
	m.state = nil
}
