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
type Recovery struct {
	Staleness Staleness // set before Begins

	m      *Member
	group  uint64
	backup *orderstate.Backup
	past   executor.ProtocolState
	view   election.State

	localLast orderstate.OrderNum // what its own journal has
	overlaps  bool                // another journal has the last entry of that, too

	results []*pb.RecoveryResult // that an interrupted Recovery appended after the last entry
}

// NewHeir makes one of a member that has nothing yet, as of the journal's cut. Recall adds what was
// ordered since; then Begins must follow, or nothing.
func NewRecovery(m *Member, of journal.Owner, past executor.ProtocolState, view election.State) (*Recovery, error) {
	history, err := orderstate.NewHistory(past.Executed, past.LastTime, past.Starts, past.Sessions)
	if err != nil {
		return nil, err
	}
	b, err := orderstate.RecoverBackup(history, orderstate.Epoch(view.Epoch), m.writer.journal != nil)
	if err != nil {
		return nil, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.secret, m.seal = of.Secret, wire.NewSeal(of.Secret)
	m.resetChecksums(history, b.Epoch())
	if past.Store != nil && view.Group.ID == of.Group {
		m.Store.Learn(storeVersionFromProto(of.Group, past.Store))
	}
	return &Recovery{m: m, group: of.Group, backup: b, past: past, view: view}, nil
}

var errJournalGap = errors.New("replica: the other journal doesn't go on where this one ends")

// Recall takes a record of the journal. Of another one's, the first that has an order must have the
// last entry of its own.
func (rec *Recovery) ReplayRecord(record []byte) error {
	var kept pb.JournalRecord
	if err := proto.Unmarshal(record, &kept); err != nil {
		return err
	}
	announced, err := wire.RunsFromProto(kept.GetOrder())
	if err != nil {
		return err
	}
	var order []orderstate.Ordered
	for _, a := range announced {
		r, err := rec.m.seal.Open(a)
		if err != nil {
			return err
		}
		for _, o := range r.Entries {
			order = append(order, orderstate.Ordered{OrderInfo: o, Epoch: r.Epoch})
		}
	}
	messages := make([]orderstate.Message, len(kept.GetMessages()))
	for i, p := range kept.GetMessages() {
		if messages[i], err = rec.m.decodeMessage(p); err != nil {
			return err
		}
	}
	if kept.GetStoreVersion() != nil && rec.view.Group.ID == rec.group { // else it was another store
		rec.m.Store.Learn(storeVersionFromProto(rec.group, kept.GetStoreVersion()))
	}
	if result := kept.GetRecoveryResult(); result != nil {
		rec.results = append(rec.results, result)
	} else if len(order) > 0 {
		rec.results = nil // the group continued, and that recovery was abandoned
	}
	if len(order) > 0 && rec.localLast != 0 && !rec.overlaps {
		if order[0].OrderNum > rec.localLast || order[len(order)-1].OrderNum < rec.localLast {
			return errJournalGap
		}
		rec.overlaps = true
	}
	if err := rec.backup.Replay(wire.StartsFromProto(kept.GetStarts()), order, messages); err != nil {
		return err
	}
	rec.m.mu.Lock()
	defer rec.m.mu.Unlock()
	rec.m.storeChecksums(kept.GetChecksums(), rec.Last())
	rec.m.replay.recovered.Store(uint64(rec.Last()))
	return nil
}

// Last is the last turn that was ordered, of those that it knows.
func (rec *Recovery) Last() orderstate.OrderNum { return rec.backup.Last() }

// LastTime returns the recorded time of the last entry, in microseconds since 1970.
func (rec *Recovery) LastTime() int64 { return rec.backup.History().LastTime() }

// IsLong says whether it has half of what a log may have. With more than that it may not join: it
// would be sent away while it executes that, and come back with more.
func (rec *Recovery) IsLogHalfFull() bool {
	return rec.backup.History().Logged() >= rec.m.Memory.LogLimit()/2
}

// Others says that the records that follow are of another replica's journal.
func (rec *Recovery) BeginPeerRecords() { rec.localLast = rec.backup.Last() }

// Joins makes a backup of it in an epoch that others have begun, if it has all up to least, and
// what its own journal has was the group's.
func (rec *Recovery) Join(
	start *pb.EpochStart, minimum orderstate.OrderNum,
) (b *orderstate.Backup, absent map[orderstate.Session]time.Duration, err error) {
	if !rec.overlaps || rec.backup.Last() < minimum {
		return nil, nil, errJournalGap
	}
	_, err = rec.backup.Start(orderstate.Epoch(start.GetEpoch()), orderstate.OrderNum(start.GetFirstOrderNum()),
		wire.StartsFromProto(start.GetEarlier()))
	return rec.backup, rec.past.Absent, err
}

// RecordEnds is the last turn in a record of a journal, 0 if it has none.
func LastEntryInRecord(record []byte) (orderstate.OrderNum, error) {
	var kept pb.JournalRecord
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
func (rec *Recovery) Start(later State) {
	m, bk := rec.m, newBackup(rec.m, rec.backup, nil)
	bk.inSync, bk.recovering, bk.staleness = true, true, rec.Staleness
	m.mu.Lock()
	defer m.mu.Unlock()
	now := m.Clock()
	for _, s := range rec.backup.History().Sessions() { // nobody had a stream while it was away
		m.clients.absent[s] = now
	}
	m.role, m.group, m.knownPrimary, m.fence = bk, rec.group, rec.view.Primary, rec.view.InSyncRevision
	m.applyGroupRecord(rec.view.Group) // sources are told the protocol from now on
	m.writer.initBackup(rec.backup)
	m.standby.reset(rec.backup.History().CompactedTo(), later)
	m.notify(changes{state: true})
}

// Executes makes a backup of it that nobody leads, and which executes all that it has. It returns
// when that is done. Nothing else can come of this life. later is as in Begins.
func (rec *Recovery) ExecuteAll(ctx context.Context, later State) error {
	if _, err := rec.backup.Start(recoveryEpoch, rec.backup.Last()+1, nil); err != nil {
		return err
	}
	m, bk := rec.m, newBackup(rec.m, rec.backup, nil)
	bk.inSync = true
	m.mu.Lock()
	defer m.mu.Unlock()
	m.role, m.group = bk, rec.group
	if m.standby.reset(rec.backup.History().CompactedTo(), later); m.standby != nil {
		m.standby.awake = true
	}
	m.notify(changes{state: true, runnable: true})
	return m.awaitProgress(ctx, func() bool { return m.Executor.Executed() >= rec.backup.Last() && !m.Quarantined() })
}

// AwaitOthers waits until all that are in-sync are registered, as themselves or by their heirs.
func (rec *Recovery) AwaitPeers(ctx context.Context) {
	m := rec.m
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
func (m *Member) MayBeIncomplete() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	bk := m.backup()
	return bk != nil && bk.mayBeIncomplete()
}

// mayLack is MayLack. All that was accepted is on each disk only at Stable, with journals that are
// durable and not stale.
func (bk *backup) mayBeIncomplete() bool {
	stale := bk.staleness.Copied || bk.isBehind()
	return bk.recovering && (bk.m.level() != understudy.Stable || !bk.m.writer.survivesPowerLoss() || stale) && !bk.m.AcceptDataLoss
}

// GiveUp lets the takeover of an heir go on without an in-sync replica that may have more on its
// disk, by an operator's act.
func (m *Member) ForceRecover(name string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	t := m.takeover()
	if t == nil || !t.former.mayBeIncomplete() {
		return errors.New("replica: this replica waits for nobody's disk")
	}
	for _, p := range t.peers {
		if r, ok := m.view.Replica(name); p.member.Name == name && !(ok && r.Is(p.member)) {
			t.abandoned = append(t.abandoned, name)
			return nil
		}
	}
	return fmt.Errorf("replica: this replica doesn't wait for what %q has on its disk", name)
}

// Patience is how long a takeover waits for a peer's answer before it may evict it (D6). An heir
// lets others come back, but not one whose name is back without what it had. If it may lack
// something, it never evicts.
func (t *Takeover) PeerTimeout(peer election.Member) time.Duration {
	t.m.mu.Lock()
	defer t.m.mu.Unlock()
	switch {
	case !t.former.recovering:
		return HeartbeatTimeout
	case t.former.mayBeIncomplete() && !slices.Contains(t.abandoned, peer.Name):
		return math.MaxInt64
	}
	if r, ok := t.m.view.Replica(peer.Name); ok && !r.Is(peer) {
		return HeartbeatTimeout
	}
	if t.waitsForMinInSync(peer) {
		return math.MaxInt64
	}
	return RecoveryTimeout
}

// HeirOf is the replica that is registered as the heir of an in-sync peer.
func (t *Takeover) RecoveredIncarnation(peer election.Member) (election.Member, bool) {
	t.m.mu.Lock()
	defer t.m.mu.Unlock()
	if p := t.peers[replicaID(peer)]; t.isOver() || p != nil && p.retained {
		return election.Member{}, false // the takeover no longer waits for it, so it must join
	}
	r, ok := t.m.view.Replica(peer.Name)
	return r.Member, ok && r.Member != peer && r.Is(peer)
}

// Adopt counts a peer's heir in its place: it was written to in-sync, and is to be asked.
func (t *Takeover) Adopt(peer, recovered election.Member) {
	t.m.mu.Lock()
	defer t.m.mu.Unlock()
	if t.isOver() {
		return
	}
	delete(t.peers, replicaID(peer))
	t.state.ReplacePeer(replicaID(peer), t.peers.add(recovered, stageInSync).id)
}
