package member

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
	"github.com/understudy-rpc/understudy/replica/internal/wal"
)

// Quarantine records the evidence that a replica differs from its group. A quarantined replica
// stays in-sync and keeps its state and its log, because it may hold the last copy. But it is not
// ready, is no donor and no successor, does not campaign, and does not serve if it was elected.
//
// A Quarantine outlives incarnations, as the service's state does. The zero value is empty. It is
// safe for concurrent use; its lock is taken after the member's.
type Quarantine struct {
	// Stateless is constant. If it is set, a checkpoint resolves no mismatch, because it lacks
	// whatever state the service has.
	Stateless bool

	mu sync.Mutex // guards the fields below
	// pending holds, by method, the mismatches since the state was last verified or replaced.
	pending map[string]mismatch
	// harmless is true for a method whose mismatches have always left the state equal to the
	// primary's, and false for one that was involved in a divergence. Harmless methods do not
	// quarantine: a frequent listing in map order would otherwise leave no electable backup.
	harmless map[string]bool
	// release shows that this build is incompatible with the primary's. A resync does not clear it.
	release *executor.Mismatch
	// promotions counts the Promote calls in progress, which suspend the quarantine.
	promotions int
}

// mismatch summarises the pending mismatches of one method.
type mismatch struct {
	first   *executor.Mismatch
	upTo    orderstate.OrderNum // verifying or replacing the state at or after this entry clears the mismatches
	replace bool                // comparing the state cannot resolve them
}

// add records a mismatch that was found with the entries up to upTo executed.
func (q *Quarantine) add(d *executor.Mismatch, upTo orderstate.OrderNum, replace bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.pending == nil {
		q.pending = map[string]mismatch{}
	}
	for _, method := range append([]string{d.Method}, d.OtherMethods...) {
		old := q.pending[method]
		q.pending[method] = mismatch{cmp.Or(old.first, d), max(old.upTo, upTo), old.replace || replace}
	}
}

// setRelease records the first output mismatch between this build and the primary's. A nil d clears
// it.
func (q *Quarantine) setRelease(d *executor.Mismatch) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.release == nil || d == nil {
		q.release = d
	}
}

// compared records the result of comparing the state with the primary's at entry k.
func (q *Quarantine) compared(k orderstate.OrderNum, equal bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.harmless == nil {
		q.harmless = map[string]bool{}
	}
	for method, p := range q.pending {
		if p.first.First > k || p.replace {
			continue
		}
		if _, known := q.harmless[method]; !known || !equal {
			q.harmless[method] = equal
		}
		p.replace = !equal
		q.pending[method] = p
		if equal && p.upTo <= k {
			delete(q.pending, method)
		}
	}
}

// replaced records that the state was replaced by the primary's as of entry k.
func (q *Quarantine) replaced(k orderstate.OrderNum) {
	q.mu.Lock()
	defer q.mu.Unlock()
	maps.DeleteFunc(q.pending, func(_ string, p mismatch) bool { return p.upTo <= k && !q.Stateless })
}

// Clear discards the recorded mismatches. It is called when this replica's state and build become
// authoritative for the group.
func (q *Quarantine) Clear() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.pending, q.release = nil, nil
}

// evidence is a consistent view of a Quarantine.
type evidence struct {
	state    *executor.Mismatch // the first mismatch that makes the state suspect, or nil
	release  *executor.Mismatch
	pending  bool // the state must be compared or replaced
	replace  bool // the state must be replaced with the primary's; comparing them is not enough
	promoted bool
}

func (q *Quarantine) evidence() evidence {
	q.mu.Lock()
	defer q.mu.Unlock()
	e := evidence{release: q.release, pending: len(q.pending) > 0, promoted: q.promotions > 0}
	for method, p := range q.pending {
		e.replace = e.replace || p.replace
		if (p.replace || !q.harmless[method]) && (e.state == nil || p.first.First < e.state.First) {
			e.state = p.first
		}
	}
	return e
}

// anyHarmless reports whether a method is known to mismatch without affecting the state.
func (q *Quarantine) anyHarmless() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return slices.Contains(slices.Collect(maps.Values(q.harmless)), true)
}

// Pending reports whether the state must still be compared with the primary's, or replaced.
func (q *Quarantine) Pending() bool { return !q.Stateless && q.evidence().pending }

// Reason describes why the replica is quarantined, or returns "" if it is not.
func (q *Quarantine) Reason() string {
	switch e := q.evidence(); {
	case e.release != nil:
		return fmt.Sprintf("this release behaves differently from the primary's (%v); restart the replica with the "+
			"primary's release, or accept the difference with understudyctl promote", e.release)
	case e.state != nil && q.Stateless:
		return fmt.Sprintf("the service is declared Stateless, but seems to have state (%v); do not stop the primary, "+
			"which may have the only copy; use replica.LogReplay, State or Tables", e.state)
	case e.state != nil:
		return fmt.Sprintf("its state may differ from the group's (%v); start a replica that has the correct state "+
			"and release, or if none is left, accept this state with understudyctl promote", e.state)
	}
	return ""
}

// ErrQuarantined is returned for an operation that a quarantined replica must not perform.
var ErrQuarantined = errors.New("replica: quarantined after a mismatch")

// Quarantined reports whether the replica is barred from becoming primary. It does not take mu.
func (m *Member) Quarantined() bool {
	e := m.Quarantine.evidence()
	return (e.state != nil || e.release != nil) && !e.promoted
}

// quarantineChanged notifies the journal, the primary and all waiters.
func (m *Member) quarantineChanged() {
	m.saveQuarantine(false)
	m.upstream.scheduleAck()
	m.notify(changes{state: true})
}

// SuspendQuarantine lets the replica become primary until resume is called. If it starts serving
// in the meantime, the quarantine ends.
func (m *Member) SuspendQuarantine() (resume func()) {
	count := func(n int) {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.Quarantine.mu.Lock()
		m.Quarantine.promotions += n
		m.Quarantine.mu.Unlock()
		m.quarantineChanged()
	}
	count(1)
	return func() { count(-1) }
}

// AwaitEligible waits until the replica is not quarantined, acknowledges an epoch above e, or ctx
// ends.
func (m *Member) AwaitEligible(ctx context.Context, e orderstate.Epoch) {
	m.mu.Lock()
	defer m.mu.Unlock()
	_ = m.await(ctx, func() bool { return !m.Quarantined() || m.role.epoch() > e })
}

// saveQuarantine appends the recorded mismatches to the journal if they have changed, or if there
// are any and repeat is set. It returns the number of the record, or 0 if it appended none.
func (m *Member) saveQuarantine(repeat bool) uint64 {
	e := m.Quarantine.evidence()
	// During WithRecoverFrom the journal is the new group's, and must stay empty.
	if m.role.history() == nil || m.role.epoch() == recoveryEpoch {
		return 0
	}
	if e.state != nil && e.state.Replayed { // a restart verifies the entry again, perhaps with other settings
		e.state = nil
	}
	return m.Journal.WriteQuarantine(
		&pb.Quarantine{Build: m.Build, State: mismatchToProto(e.state), Release: mismatchToProto(e.release)}, repeat)
}

// RetainQuarantine appends the recorded mismatches to the journal again and waits until they are
// durable. It must precede the commit of a checkpoint, which drops earlier records.
func (m *Member) RetainQuarantine(ctx context.Context) error {
	m.mu.Lock()
	number := m.saveQuarantine(true)
	m.mu.Unlock()
	return m.Journal.Await(ctx, number)
}

// LoadQuarantine restores the mismatches saved in a journal. It drops those that a different build
// recorded, unless the checkpoint may include the mismatched entry and thus hold a wrong state.
func (m *Member) LoadQuarantine(log *wal.Log) {
	saved, checkpoint := log.Quarantine, noLimit
	if log.Base != nil {
		checkpoint = orderstate.OrderNum(log.Base.Header.GetExecuted())
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	state, release := mismatchFromProto(saved.GetState()), mismatchFromProto(saved.GetRelease())
	m.Journal.SetQuarantine(saved)
	sameBuild := saved.GetBuild() == m.Build
	if state != nil && (sameBuild || checkpoint >= state.First && !m.Quarantine.Stateless) {
		m.Quarantine.add(state, 0, true)
	}
	if release != nil && sameBuild {
		m.Quarantine.setRelease(release)
		m.Stats.FirstMismatch.CompareAndSwap(nil, release)
	}
}

func mismatchToProto(d *executor.Mismatch) *pb.Mismatch {
	if d == nil {
		return nil
	}
	return &pb.Mismatch{First: uint64(d.First), Last: uint64(d.Last), Method: d.Method,
		Description: strings.ToValidUTF8(d.Detail, "?")} // it may quote an error
}

func mismatchFromProto(p *pb.Mismatch) *executor.Mismatch {
	if p == nil {
		return nil
	}
	return &executor.Mismatch{
		First: orderstate.OrderNum(p.GetFirst()), Last: orderstate.OrderNum(p.GetLast()), Method: p.GetMethod(),
		Detail: p.GetDescription(),
	}
}

// awaitResynced gives quarantined backups time to fetch the state of a primary that is about to
// stop and has no other successor.
func (b *Backups) awaitResynced(ctx context.Context) {
	timeout := b.m.Timeouts().Transfer()
	if deadline, ok := ctx.Deadline(); ok {
		timeout = time.Until(deadline) * 3 / 4 // the rest is for the handover and the checkpoint
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	_ = b.m.await(ctx, func() bool {
		next, _ := b.successor("")
		return !b.tracker.IsRepairing() || !b.pr.serving || next != nil
	})
}
