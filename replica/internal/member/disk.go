package member

import (
	"context"
	"errors"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/machine"
)

// SetDurable takes the number up to which the journal's records are durable.
func (m *Member) SetDurable(upTo uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	before, any := m.keeper.settles(upTo)
	if !any || m.ctx.Err() != nil {
		return
	}
	what, now := orderstate.Moved{}, m.keeper.durable
	if l := m.leading(); l != nil {
		what = l.primary.Durable(now.epoch, now.last)
	} else if f := m.role.logs(); f != nil {
		f.backup.Durable(now.epoch, now.last)
		if now.epoch > before.epoch {
			m.upstream.isDue()
		}
		f.holds(before.last, now.last)
	}
	m.after(moved{Moved: what})
}

// JournalDue tells when there is something for the journal that nobody waits for. It may be written a
// little later, with what comes meanwhile.
func (m *Member) JournalDue() <-chan struct{} { return m.keeper.due }

// FlushJournal writes it.
func (m *Member) FlushJournal() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.ctx.Err() == nil {
		m.keeper.wants(m.role.history())
		m.keeper.writeChecksums()
	}
}

// errDiskHangs is why a replica leaves whose disk takes nothing.
var errDiskHangs = errors.New("replica: the journal's disk has taken nothing for too long")

// CheckDiskStall ends this life if the disk has taken nothing for so long that the others are better off
// without it (R6).
func (m *Member) CheckDiskStall() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if l := m.leading(); m.keeper.hangs() && (l == nil || !l.Roster.isLast()) {
		m.end(errDiskHangs)
	}
}

// Mark is how far the journal has come: a cut as of the turn Last, or a later one, replaces the
// records up to Number.
type Mark struct {
	Number uint64
	Last   orderstate.OrderNum
	logged int // bytes since the cut before

	generation int // of the state; see keeper
}

// CutDue says whether the journal has enough behind its cut for another one.
func (m *Member) CutDue() (Mark, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	k, least := &m.keeper, 1
	if m.leading() != nil { // a Snapshot holds up calls there
		least = 2
	}
	due := k.logged >= least*m.Memory.Bound()/4 || k.written.last >= k.cutAt+orderstate.OrderNum(least*cutTurns)
	return k.position(), due && m.role.stable() > k.cutAt
}

// JournalHas says whether the journal has the entry of a turn behind its cut, with all that came then.
func (m *Member) JournalHas(k orderstate.OrderNum) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.keeper.journal != nil && m.keeper.cutAt < k && k <= m.keeper.written.last
}

// JournalSnapshot gives the state after the turn least, or a later one, for a cut. A passive backup has
// none but those that it takes from others. While a streaming call is open whose handler can't be
// entered again, it gives none, unless the log is at its bound: then the primary breaks such calls
// (S15).
func (m *Member) JournalSnapshot(ctx context.Context, least orderstate.OrderNum) (*machine.Snapshot, error) {
	m.mu.Lock()
	k := &m.keeper
	epoch, full := m.role.epoch(), k.logged >= m.Memory.Bound()/4*3 || k.written.last >= k.cutAt+4*cutTurns
	idles := m.following() != nil && m.standby.idles()
	m.mu.Unlock()
	if idles || m.Quarantine.evidence().state != nil {
		return nil, nil
	}
	if !full {
		if err := m.Machine.Take(ctx); err != nil {
			return nil, err
		}
		method, _ := m.Machine.Stays()
		m.Machine.End()
		if method != "" {
			return nil, nil
		}
	}
	return m.Snapshot(ctx, &pb.SnapshotRequest{Epoch: uint64(epoch), ExecutedAtLeast: uint64(least)},
		func(string) error { return nil })
}

// IsStable says whether the order is known to be stable up to a turn: only then may a cut as of
// that be used (D1).
func (m *Member) IsStable(k orderstate.OrderNum) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.role.stable() >= k
}

// NeedsCheckpoint says whether the journal begins with an earlier cut than one that replaces all up to a
// mark.
func (m *Member) NeedsCheckpoint(at Mark) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return at.Last >= m.keeper.cutAt && at.generation == m.keeper.generation
}

// RecordCheckpoint notes that the journal begins with a cut that replaces all up to a mark.
func (m *Member) RecordCheckpoint(at Mark) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.keeper.cutAt = at.Last
	m.keeper.logged -= at.logged
}
