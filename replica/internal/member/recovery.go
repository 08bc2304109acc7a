package member

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// Heir is a replica that has from its journal what an earlier incarnation of it has held, which is
// in-sync still (D4). It is a backup that knows of no epoch's start: it executes nothing before it
// is told one, or was elected.
type Heir struct {
	Staleness Staleness // set before Begins

	m      *Member
	group  uint64
	backup *orderstate.Backup
	past   executor.Past
	view   election.State

	own  orderstate.OrderNum // what its own journal has
	same bool                // another journal has the last entry of that, too

	results []*pb.RecoveryResult // that an interrupted Recovery appended after the last entry
}

// NewHeir makes one of a member that has nothing yet, as of the journal's cut. Recall adds what was
// ordered since; then Begins must follow, or nothing.
func NewHeir(m *Member, of journal.Owner, past executor.Past, view election.State) (*Heir, error) {
	history, err := orderstate.NewHistory(past.Executed, past.LastTime, past.Starts, past.Sessions)
	if err != nil {
		return nil, err
	}
	b, err := orderstate.RecoverBackup(history, orderstate.Epoch(view.Epoch), m.keeper.journal != nil)
	if err != nil {
		return nil, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.secret, m.seal = of.Secret, wire.NewSeal(of.Secret)
	m.resetChecksums(history, b.Epoch())
	if past.Store != nil && view.Group.ID == of.Group {
		m.Store.Learn(markFromProto(of.Group, past.Store))
	}
	return &Heir{m: m, group: of.Group, backup: b, past: past, view: view}, nil
}

var errElsewhere = errors.New("replica: the other journal doesn't go on where this one ends")

// Recall takes a record of the journal. Of another one's, the first that has an order must have the
// last entry of its own.
func (h *Heir) Recall(record []byte) error {
	var kept pb.Kept
	if err := proto.Unmarshal(record, &kept); err != nil {
		return err
	}
	announced, err := wire.RunsFromProto(kept.GetOrder())
	if err != nil {
		return err
	}
	var order []orderstate.Ordered
	for _, a := range announced {
		r, err := h.m.seal.Open(a)
		if err != nil {
			return err
		}
		for _, o := range r.Entries {
			order = append(order, orderstate.Ordered{OrderInfo: o, Epoch: r.Epoch})
		}
	}
	messages := make([]orderstate.Message, len(kept.GetMessages()))
	for i, p := range kept.GetMessages() {
		if messages[i], err = h.m.messageOf(p); err != nil {
			return err
		}
	}
	if kept.GetMark() != nil && h.view.Group.ID == h.group { // else it was another store
		h.m.Store.Learn(markFromProto(h.group, kept.GetMark()))
	}
	if result := kept.GetRecoveryResult(); result != nil {
		h.results = append(h.results, result)
	} else if len(order) > 0 {
		h.results = nil // the group continued, and that recovery was abandoned
	}
	if len(order) > 0 && h.own != 0 && !h.same {
		if order[0].OrderNum > h.own || order[len(order)-1].OrderNum < h.own {
			return errElsewhere
		}
		h.same = true
	}
	if err := h.backup.Replay(wire.StartsFromProto(kept.GetStarts()), order, messages); err != nil {
		return err
	}
	h.m.mu.Lock()
	defer h.m.mu.Unlock()
	h.m.storeChecksums(kept.GetChecksums(), h.Last())
	h.m.replay.recovered.Store(uint64(h.Last()))
	return nil
}

// Last is the last turn that was ordered, of those that it knows.
func (h *Heir) Last() orderstate.OrderNum { return h.backup.Last() }

// LastTime returns the recorded time of the last entry, in microseconds since 1970.
func (h *Heir) LastTime() int64 { return h.backup.History().LastTime() }

// IsLong says whether it has half of what a log may have. With more than that it may not join: it
// would be sent away while it executes that, and come back with more.
func (h *Heir) IsLong() bool { return h.backup.History().Logged() >= h.m.Memory.ForLog()/2 }

// Others says that the records that follow are of another replica's journal.
func (h *Heir) Others() { h.own = h.backup.Last() }

// Joins makes a backup of it in an epoch that others have begun, if it has all up to least, and
// what its own journal has was the group's.
func (h *Heir) Joins(
	start *pb.EpochStart, least orderstate.OrderNum,
) (b *orderstate.Backup, absent map[orderstate.Session]time.Duration, err error) {
	if !h.same || h.backup.Last() < least {
		return nil, nil, errElsewhere
	}
	_, err = h.backup.Start(orderstate.Epoch(start.GetEpoch()), orderstate.OrderNum(start.GetFirstOrderNum()),
		wire.StartsFromProto(start.GetEarlier()))
	return h.backup, h.past.Absent, err
}

// RecordEnds is the last turn in a record of a journal, 0 if it has none.
func RecordEnds(record []byte) (orderstate.OrderNum, error) {
	var kept pb.Kept
	err := proto.Unmarshal(record, &kept)
	if runs := kept.GetOrder(); len(runs) > 0 {
		last := runs[len(runs)-1]
		return orderstate.OrderNum(last.GetFirst() + uint64(last.GetCount()) - 1), err
	}
	if c := kept.GetChecksums(); len(c.GetValues()) > 0 && len(kept.GetStarts()) == 0 {
		return orderstate.OrderNum(c.GetFirst() + uint64(len(c.GetValues())) - 1), err
	}
	return 0, err
}

// Begins makes the member what it was, in a group as it was seen. later is the cut's state, or nil
// if the application has it.
func (h *Heir) Begins(later State) {
	m, f := h.m, newFollowing(h.m, h.backup, nil)
	f.inSync, f.heir, f.staleness = true, true, h.Staleness
	m.mu.Lock()
	defer m.mu.Unlock()
	now := m.Clock()
	for _, s := range h.backup.History().Sessions() { // nobody had a stream while it was away
		m.sources.absent[s] = now
	}
	m.role, m.group, m.leader, m.fence = f, h.group, h.view.Primary, h.view.Fence
	m.recorded(h.view.Group) // sources are told the protocol from now on
	m.keeper.begins(h.backup)
	m.standby.begins(h.backup.History().CutAt(), later)
	m.after(moved{rare: true})
}

// Executes makes a backup of it that nobody leads, and which executes all that it has. It returns
// when that is done. Nothing else can come of this life. later is as in Begins.
func (h *Heir) Executes(ctx context.Context, later State) error {
	if _, err := h.backup.Start(recoveryEpoch, h.backup.Last()+1, nil); err != nil {
		return err
	}
	m, f := h.m, newFollowing(h.m, h.backup, nil)
	f.inSync = true
	m.mu.Lock()
	defer m.mu.Unlock()
	m.role, m.group = f, h.group
	if m.standby.begins(h.backup.History().CutAt(), later); m.standby != nil {
		m.standby.awake = true
	}
	m.after(moved{rare: true, begun: true})
	return m.awaitProgress(ctx, func() bool { return m.Machine.Executed() >= h.backup.Last() && !m.Quarantined() })
}

// AwaitOthers waits until all that are in-sync are registered, as themselves or by their heirs.
func (h *Heir) AwaitOthers(ctx context.Context) {
	m := h.m
	m.mu.Lock()
	defer m.mu.Unlock()
	_ = m.await(ctx, func() bool {
		for _, other := range m.view.InSync {
			if r, ok := m.view.Replica(other.Name); !ok || !r.Is(other) {
				return false
			}
		}
		return true
	})
}

// MayLack says whether a replica is an heir that may lack what others have on their disks: so it
// may leave nobody out, unless an operator accepts that (D6).
func (m *Member) MayLack() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	f := m.following()
	return f != nil && f.mayLack()
}

// mayLack is MayLack. All that was accepted is on each disk only at Stable, with journals that are
// durable and not stale.
func (f *following) mayLack() bool {
	stale := f.staleness.Copied || f.isBehind()
	return f.heir && (f.m.level() != understudy.Stable || !f.m.keeper.outlastsPower() || stale) && !f.m.AcceptsLoss
}

// GiveUp lets the takeover of an heir go on without an in-sync replica that may have more on its
// disk, by an operator's act.
func (m *Member) GiveUp(name string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	t := m.takingOver()
	if t == nil || !t.former.mayLack() {
		return errors.New("replica: this replica waits for nobody's disk")
	}
	for _, p := range t.peers {
		if r, ok := m.view.Replica(name); p.member.Name == name && !(ok && r.Is(p.member)) {
			t.without = append(t.without, name)
			return nil
		}
	}
	return fmt.Errorf("replica: this replica doesn't wait for what %q has on its disk", name)
}

// Patience is how long a takeover waits for a peer's answer before it may evict it (D6). An heir
// lets others come back, but not one whose name is back without what it had. If it may lack
// something, it never evicts.
func (t *TakingOver) Patience(peer election.Member) time.Duration {
	t.m.mu.Lock()
	defer t.m.mu.Unlock()
	switch {
	case !t.former.heir:
		return Silence
	case t.former.mayLack() && !slices.Contains(t.without, peer.Name):
		return math.MaxInt64
	}
	if r, ok := t.m.view.Replica(peer.Name); ok && !r.Is(peer) {
		return Silence
	}
	if t.waitsForMinInSync(peer) {
		return math.MaxInt64
	}
	return RecoverWait
}

// HeirOf is the replica that is registered as the heir of an in-sync peer.
func (t *TakingOver) HeirOf(peer election.Member) (election.Member, bool) {
	t.m.mu.Lock()
	defer t.m.mu.Unlock()
	if p := t.peers[replicaID(peer)]; t.over() || p != nil && p.retained {
		return election.Member{}, false // the takeover no longer waits for it, so it must join
	}
	r, ok := t.m.view.Replica(peer.Name)
	return r.Member, ok && r.Member != peer && r.Is(peer)
}

// Adopt counts a peer's heir in its place: it was written to in-sync, and is to be asked.
func (t *TakingOver) Adopt(peer, heir election.Member) {
	t.m.mu.Lock()
	defer t.m.mu.Unlock()
	if t.over() {
		return
	}
	delete(t.peers, replicaID(peer))
	t.state.Adopt(replicaID(peer), t.peers.add(heir, inSync).id)
}
