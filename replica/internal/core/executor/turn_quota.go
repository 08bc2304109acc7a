package executor

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"math"
	"runtime/metrics"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/replica/internal/quota"
)

// This file applies the state quota; see package quota. Only tables can roll back, so a service
// with its own state is never refused.

// errStateQuota has no figures, because every replica must produce the same reply.
var errStateQuota = status.Error(codes.ResourceExhausted,
	"understudy: state quota exceeded: the call could grow the state; delete rows, or give the replicas more memory")

// SetStateQuota sets the group's quota in bytes.
func (m *Machine) SetStateQuota(bytes int) { m.stateQuota.Store(int64(bytes)) }

// StateQuota returns the argument of SetStateQuota. Initially there is no limit.
func (m *Machine) StateQuota() int { return int(m.stateQuota.Load()) }

// recordLimit returns the bytes that the state quota leaves to new idempotency records.
func (m *Machine) recordLimit() int {
	if !m.HasTables() {
		return math.MaxInt
	}
	return quota.RecordLimit(m.StateQuota())
}

// StateStatus converts to replica.StateStatus, which documents the fields.
type StateStatus struct {
	Bytes, Quota int
	Enforced     bool
}

// State returns the size of the state and its quota.
func (m *Machine) State() StateStatus {
	if m.HasTables() {
		return StateStatus{m.rows.Footprint() + m.idempotent.Size(), m.StateQuota(), true}
	}
	heap := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	metrics.Read(heap)
	return StateStatus{int(heap[0].Value.Uint64()), m.StateQuota(), false}
}

// MeasureState returns the size that the tables would have after restoring the service's part of a
// checkpoint, or 0 if the service has its own state.
func (a *App) MeasureState(state io.Reader) (int, error) {
	if !a.HasTables() {
		return 0, nil
	}
	return a.catalog.Measure(state)
}

// DecideQuota returns the value of OrderInfo.Quota for a turn that the primary is about to order.
func (t *Turn) DecideQuota() uint8 {
	if t.scope != scopeKeys {
		return 0
	}
	u := t.m.usage()
	if t.method == nil { // a Resume entry, whose stream is not known yet
		return uint8(u.Decide(nil))
	}
	u.Call = t.predictGrowth()
	return uint8(u.Decide(&t.method.growth))
}

func (m *Machine) usage() quota.Usage {
	records := m.idempotent.Size()
	return quota.Usage{Quota: m.StateQuota(), Size: m.rows.Footprint() + records, Records: records,
		Expected: int(m.expectedGrowth.Load())}
}

// errNoSpace means that the result of a side effect must be ordered later.
var errNoSpace = errors.New("the state has no space for the writes that may follow a side effect")

const (
	noSpaceInterval = time.Second // the pause after errNoSpace
	maxResuming     = 8           // results that are ordered, but that their handlers have not received
)

// admitResult calls order, which orders the result of a side effect of t, or returns errNoSpace. t
// may be nil. ctx must end when the handler receives the result.
//
// A turn is not delayed while others wait for its keys, because they may be the deletions, expiries
// or moves that would free space. New calls of its method are refused before their side effects.
//
// Only a few results may be on their way to handlers, so that each decision sees the writes of all
// but the handlers that are running.
func (m *Machine) admitResult(ctx context.Context, t *Turn, order func() error) error {
	if t == nil || t.scope != scopeKeys || t.method == nil || !m.isLeading() { // a recovery must end all turns
		return order()
	}
	semaphore := m.resuming
	if t.runsAtPrimaryOnly() { // it holds a processor, for which the other turns may be waiting
		semaphore = m.committing
	}
	select {
	case semaphore <- struct{}{}:
		defer func() { <-semaphore }()
	case <-ctx.Done():
		return ctx.Err()
	}
	if m.usage().DelaysResult(t.flags(), &t.method.growth) && !m.app.locks.IsAwaited(&t.lock) {
		m.app.logThrottled(slog.LevelWarn, "state is far above its quota; calls wait after their side effects",
			*t.name, "method", *t.name)
		return errNoSpace
	}
	if err := order(); err != nil {
		return err
	}
	<-ctx.Done()
	return nil
}

// turnGrowth is a turn's part in the accounting of the state's size.
type turnGrowth struct {
	expected atomic.Int64 // its part of Machine.expectedGrowth; math.MaxInt64 once the turn has ended
	actual   int          // of its commits so far
	effects  int          // the side effects and nested calls that it has started, except one-way calls
	refused  bool         // by the quota
}

func (t *Turn) predictGrowth() int {
	if t.body == nil {
		return t.method.growth.Expect(0)
	}
	return t.method.growth.Expect(len(t.body.Payload))
}

// beginGrowth counts the turn's expected growth until endGrowth, so that calls in progress do not
// all rely on the same free space. Backups do so too, because they may take over.
func (t *Turn) beginGrowth() {
	if t.scope == scopeKeys && t.method != nil && t.flags()&quota.NoEffects == 0 {
		t.expect(t.predictGrowth())
	}
}

// expect raises the turn's expected growth to bytes. It is safe for concurrent use, and does
// nothing after endGrowth.
func (t *Turn) expect(bytes int) {
	for old := t.growth.expected.Load(); old < int64(bytes); old = t.growth.expected.Load() {
		if t.growth.expected.CompareAndSwap(old, int64(bytes)) {
			t.m.expectedGrowth.Add(int64(bytes) - old)
		}
	}
}

// exceedsExpected reports whether tx, which may be nil, has buffered more than was expected.
func (t *Turn) exceedsExpected(tx *tables.Tx) bool {
	return tx != nil && int64(tx.Size()) > t.growth.expected.Load() && tx.Err() == nil
}

// expectWrites counts the buffered writes of a handler that has to wait before it commits them.
func (t *Turn) expectWrites(tx *tables.Tx) {
	if t.exceedsExpected(tx) {
		t.expect(max(tx.Delta().Growth, tx.Size()))
	}
}

func (t *Turn) endGrowth() {
	if expected := t.growth.expected.Swap(math.MaxInt64); expected > 0 {
		t.m.expectedGrowth.Add(-expected)
	}
	switch {
	case t.growth.refused && !t.fromLog:
		t.m.OnRefused()
	case !t.growth.refused && t.scope == scopeKeys && t.method != nil:
		t.method.growth.Observe(t.growth.actual, t.growth.effects > 0)
	}
}

// A quotaRule is quota.Flags.AllowsCommit or quota.Flags.AllowsEffect.
type quotaRule func(quota.Flags, tables.Delta) bool

func (t *Turn) flags() quota.Flags { return quota.Flags(t.entry.Quota) }

// violates reports whether f refuses the buffered writes of tx, which may be nil.
func violates(f quota.Flags, allows quotaRule, tx *tables.Tx) bool {
	return f&quota.Exceeded != 0 && tx != nil && tx.Err() == nil && !allows(f, tx.Delta())
}

// enforceQuota fails the transaction of a unary handler that violates the rule, unless the handler
// has started a side effect.
func (t *Turn) enforceQuota(allows quotaRule) {
	if t.growth.effects == 0 && violates(t.flags(), allows, t.env.Tx) {
		t.growth.refused = true
		t.env.Tx.Fail(errStateQuota)
	}
}

// enforceQuota is like Turn.enforceQuota. It spares a second run, because the first may have had
// side effects. The caller must hold r.mu.
func (r *primaryRun) enforceQuota(allows quotaRule) {
	t := r.t
	tx := r.env.Tx
	f := r.t.flags()
	if t.exceedsExpected(tx) { // only the result is replicated, so the primary may decide again
		if now := t.m.usage().Decide(nil); now&quota.NoReserve != 0 {
			f |= now
		}
	}
	if !r.hasEffects && !r.info.Retry && violates(f, allows, tx) {
		r.refused = true
		tx.Fail(errStateQuota)
	}
	t.expectWrites(tx)
}

// admitEffect returns an error if the quota refuses the handler's first side effect.
func (r *primaryRun) admitEffect() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.enforceQuota(quota.Flags.AllowsEffect)
	if r.refused {
		return errStateQuota
	}
	r.hasEffects = true
	return nil
}

// reportGrowth copies what a finished run knows to its turn.
func (r *primaryRun) reportGrowth(g *turnGrowth) {
	r.mu.Lock()
	defer r.mu.Unlock()
	g.refused = r.refused
	g.effects = 0
	if r.hasEffects {
		g.effects = 1
	}
}

// enforceQuota drops a streaming handler's buffered writes and aborts the call, if the quota
// refuses them. The transaction stays usable, so that the handler can clean up.
func (st *Stream) enforceQuota() {
	if t := st.runtime.current; violates(t.flags(), quota.Flags.AllowsCommit, st.turn.Tx) {
		t.growth.refused = true
		st.refused = true
		st.rollback()
		st.abort(errStateQuota)
	}
}
