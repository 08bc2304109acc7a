package member

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
	"github.com/understudy-rpc/understudy/replica/internal/wal"
)

// Quarantine is a verify.Quarantine that is safe for concurrent use. It outlives incarnations, as
// the service's state does. Its lock is taken after the member's.
type Quarantine struct {
	executor.Shared[verify.Quarantine]
}

// Evidence calls verify.Quarantine.Evidence.
func (q *Quarantine) Evidence() (e verify.Evidence) {
	q.Use(func(q *verify.Quarantine) { e = q.Evidence() })
	return e
}

// Pending reports whether the state must still be compared with the primary's, or replaced.
func (q *Quarantine) Pending() bool { return q.Evidence().Pending }

// Reason describes why the replica is quarantined, or returns "" if it is not.
func (q *Quarantine) Reason() string { return q.Evidence().Reason() }

// Clear calls verify.Quarantine.Clear.
func (q *Quarantine) Clear() { q.Use((*verify.Quarantine).Clear) }

// ErrQuarantined is returned for an operation that a quarantined replica must not perform.
var ErrQuarantined = errors.New("replica: the replica is quarantined")

// Quarantined reports whether the replica is barred from becoming primary. It does not take mu.
func (m *State) Quarantined() bool { return m.Quarantine.Evidence().IsQuarantined() }

// mustKeepLog reports whether the journal must keep its log, and not replace it with a checkpoint.
// e.State is set if this replica's output has differed from the primary's. Only the log can then
// rebuild the correct state.
func (m *State) mustKeepLog() bool {
	e := m.Quarantine.Evidence()

	// An operator has accepted a replay that may differ from the original execution. The next
	// primary must hold back the tasks and calls that may have run then, and only the replay shows
	// which those are. So a restart must be able to repeat it until a primary has served.
	mayNeedReplay := e.IsAccepted() && !m.followsServingPrimary()
	return e.State != nil || mayNeedReplay
}

// quarantineChanged notifies the journal, the primary and all waiters.
func (m *State) quarantineChanged() {
	m.saveQuarantine(false)
	m.upstream.scheduleAck()
	m.notify(changes{state: true})
}

// SuspendQuarantine lets the replica become primary until resume is called. If it starts serving
// in the meantime, the quarantine ends.
func (m *State) SuspendQuarantine() (resume func()) {
	count := func(n int) {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.addPromotions(n)
	}
	count(1)
	return func() { count(-1) }
}

// addPromotions changes the number of promotions in progress.
func (m *State) addPromotions(n int) {
	m.Quarantine.Use(func(q *verify.Quarantine) { q.Promotions += n })
	m.quarantineChanged()
}

// AwaitEligible waits until the replica is not quarantined, acknowledges an epoch above e, or ctx
// ends.
func (m *State) AwaitEligible(ctx context.Context, e orderstate.Epoch) {
	m.mu.Lock()
	defer m.mu.Unlock()
	_ = m.await(ctx, func() bool { return !m.Quarantined() || m.role.epoch() > e })
}

// saveQuarantine appends the recorded mismatches to the journal if they have changed, or if there
// are any and repeat is set. It returns the number of the record, or 0 if it appended none.
func (m *State) saveQuarantine(repeat bool) uint64 {
	e := m.Quarantine.Evidence()

	// A replica without a log has no state yet to which a mismatch could refer.
	if m.role.history() == nil {
		return 0
	}
	state, release := e.Persistent()
	return m.Journal.WriteQuarantine(
		&pb.Quarantine{Build: m.Build, State: mismatchToProto(state), Release: mismatchToProto(release)}, repeat)
}

// RetainQuarantine appends the recorded mismatches to the journal again and waits until they are
// durable. It must precede the commit of a checkpoint, which drops earlier records.
func (m *State) RetainQuarantine(ctx context.Context) error {
	m.mu.Lock()
	number := m.saveQuarantine(true)
	m.mu.Unlock()
	return m.Journal.Await(ctx, number)
}

// LoadQuarantine restores the mismatches saved in a journal. One may concern the state, and one the
// release; the latter applies only to the build that saved it.
func (m *State) LoadQuarantine(log *wal.Log) {
	saved := log.Quarantine
	checkpoint := noLimit
	if log.Base != nil {
		checkpoint = orderstate.OrderNum(log.Base.Header.GetExecuted())
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	state := mismatchFromProto(saved.GetState())
	release := mismatchFromProto(saved.GetRelease())
	m.Journal.SetQuarantine(saved)
	sameBuild := saved.GetBuild() == m.Build
	m.Quarantine.Use(func(q *verify.Quarantine) { q.Load(state, release, sameBuild, checkpoint) })
	if release != nil && sameBuild {
		m.Stats.FirstMismatch.CompareAndSwap(nil, release)
	}
}

func mismatchToProto(d *verify.Mismatch) *pb.Mismatch {
	if d == nil {
		return nil
	}
	return &pb.Mismatch{First: uint64(d.First), Last: uint64(d.Last), Method: d.Method,
		Description: strings.ToValidUTF8(d.Detail, "?")} // it may quote an error
}

func mismatchFromProto(p *pb.Mismatch) *verify.Mismatch {
	if p == nil {
		return nil
	}
	return &verify.Mismatch{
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
		next, _ := b.successor(b.m.lastResort(nil))
		return !b.tracker.IsRepairing() || !b.pr.serving || next != nil
	})
}
