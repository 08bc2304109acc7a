package member

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lifecycle"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
	"github.com/understudy-rpc/understudy/replica/internal/wal"
)

// Recovery rebuilds a backup from the journal of an earlier incarnation that is still in-sync. The
// backup executes nothing until it learns where the current epoch starts or is elected itself.
type Recovery struct {
	Staleness Staleness // set before Start
	// Prefix is nil if the whole log is in memory. Otherwise the caller must run its Feed method.
	Prefix *Prefix

	m      *State
	group  uint64
	backup *orderstate.Backup
	past   executor.ProtocolState
	view   election.State

	schemas schemaLog

	otherVersion *string // a declared version, not this replica's, that logged entries after the checkpoint

	localLast orderstate.OrderNum // last entry from this replica's own journal
	fromPeer  bool                // BeginPeerRecords has been called
	overlaps  bool                // the peer's records include localLast

}

// NewRecovery begins a recovery at the journal's checkpoint. m must have no state yet. Call
// ReplayRecord for each later record and then Start, or discard the Recovery.
func NewRecovery(
	m *State, group uint64, secret []byte, past executor.ProtocolState, view election.State,
) (*Recovery, error) {
	history, err := orderstate.NewHistory(past.Executed, past.LastTime, past.Starts, past.Sessions)
	if err != nil {
		return nil, err
	}
	b, err := orderstate.RecoverBackup(history, orderstate.Epoch(view.Epoch), m.Journal.Enabled())
	if err != nil {
		return nil, err
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	m.secret = secret
	m.seal = wire.NewSeal(secret)
	m.resetChecksums(history, b.Epoch())

	// A group that has replaced the journal's may use another store, with unrelated revisions.
	if past.Store != nil && view.Group.ID == group {
		m.recoverStoreVersion(group, past.Store)
	}
	return &Recovery{m: m, group: group, backup: b, past: past, view: view,
		schemas: schemaLog{{at: past.Executed, record: past.Schema}}}, nil
}

var errJournalGap = errors.New("replica: the peer's journal does not continue the local journal")

// ReplayRecord adds the entries of a journal record to the log in memory, without executing them. A
// restarting replica calls it for each record of its own journal. If it then joins a running group,
// it may continue with a peer's records, for the entries that it has missed.
func (rec *Recovery) ReplayRecord(record wal.Record) error {
	entries, err := record.Open(rec.m.seal)
	if err != nil {
		return err
	}
	order := entries.Order

	// Restore the newest revision of etcd that the replica had seen, so that it still detects a
	// rollback of etcd. Skip that if etcd now holds another group than the journal's, because their
	// revisions may be unrelated.
	if record.GetStoreVersion() != nil && rec.view.Group.ID == rec.group {
		rec.m.recoverStoreVersion(rec.group, record.GetStoreVersion())
	}

	// The peer's first entries must include the last one of the local journal, so that Replay can
	// compare the two. The local log could otherwise end in entries that a later primary has
	// dropped, and this replica would diverge.
	needsOverlap := rec.localLast != 0 && !rec.overlaps // localLast is 0 while the local journal is read
	if len(order) > 0 && needsOverlap {
		if order[0].OrderNum > rec.localLast || order[len(order)-1].OrderNum < rec.localLast {
			return errJournalGap
		}
		rec.overlaps = true
	}
	if err := rec.backup.Replay(entries.Starts, order, entries.Messages); err != nil {
		return err
	}

	// The entries after the checkpoint will be executed again. Note the schema and the version
	// under which they were logged, because this release might execute them differently.
	for _, o := range order {
		if o.OrderNum > rec.past.Executed {
			rec.schemas.add(o.OrderInfo, rec.backup.History())
		}
	}
	rec.checkVersion(record.GetVersion(), order)

	// Keep the checksums of the entries' original output, against which that execution is verified.
	rec.m.mu.Lock()
	defer rec.m.mu.Unlock()
	rec.m.storeChecksums(record.GetChecksums(), rec.Last())
	rec.m.recovered.Store(uint64(rec.Last()))

	// A long local log need not fit in memory: trimLog drops older stable entries, which are read
	// from disk again for their execution. A peer's records are read only once, so they must stay.
	if !rec.fromPeer {
		rec.trimLog(orderstate.OrderNum(record.GetStable()))
	}
	return nil
}

// Last returns the order number of the last recovered entry.
func (rec *Recovery) Last() orderstate.OrderNum { return rec.backup.Last() }

// LastTime returns the recorded time of the last entry, in microseconds since 1970.
func (rec *Recovery) LastTime() int64 { return rec.backup.History().LastTime() }

// BeginPeerRecords prepares for AddPeerRecord. After an error of either, the replica must join from
// a checkpoint instead.
func (rec *Recovery) BeginPeerRecords() error {
	rec.m.mu.Lock()
	defer rec.m.mu.Unlock()
	rec.localLast = rec.Last()
	rec.fromPeer = true
	return rec.checkJoinable()
}

// AddPeerRecord adds a record of another replica's journal to the log and to the local journal. The
// first record with entries must include the last local entry.
func (rec *Recovery) AddPeerRecord(record wal.Record) error {
	if err := rec.ReplayRecord(record); err != nil {
		return err
	}
	rec.m.mu.Lock()
	defer rec.m.mu.Unlock()
	if err := rec.checkJoinable(); err != nil {
		return err
	}
	rec.m.Journal.Copy(record)
	return nil
}

// checkJoinable returns an error if another release accepted a recovered entry, or if the peer's
// records have filled half of the log's memory.
func (rec *Recovery) checkJoinable() error {
	if r, ok := rec.m.replay.OtherRelease(rec.past.Executed, rec.Last()); ok {
		return fmt.Errorf("replica: the log has entries of another release (version %q, build %x)",
			r.Version, r.Build)
	}
	if rec.backup.History().Logged() >= budget.LogLong.Of(rec.m.Memory.LogLimit()) {
		return errors.New("replica: too many journal entries since the last checkpoint")
	}
	return nil
}

// Join returns the recovered log as a backup of a running epoch. The log must reach entry minimum,
// and the peer's records must have confirmed the last local entry.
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

// Start makes the member an in-sync backup with the recovered log. later is the checkpoint, or nil
// if the service has already restored it.
func (rec *Recovery) Start(later Staged) {
	m := rec.m
	bk := newBackup(rec.m, rec.backup, nil)
	bk.inSync = true
	bk.recovering = true
	bk.staleness = rec.Staleness
	m.mu.Lock()
	defer m.mu.Unlock()
	now := m.runTime()
	for _, s := range rec.backup.History().Sessions() { // all clients are disconnected after a restart
		m.clients.absent[s] = now
	}
	m.role = bk
	m.group = rec.group
	m.knownPrimary = rec.view.Primary
	m.electedAt = rec.view.InSyncRevision
	m.applyGroupRecord(rec.view.Group) // clients can attach now, and need the protocol version
	m.prefix = rec.Prefix
	m.startBackupJournal(rec.backup)
	m.standby.reset(rec.past.Executed, later)
	rec.requireConsent()
	m.notify(changes{state: true})
}

// ExecuteAll executes the whole recovered log without a primary, and waits until that is done. The
// incarnation cannot join a group afterwards. The service must have restored the checkpoint.
func (rec *Recovery) ExecuteAll(ctx context.Context) error {
	// A backup executes nothing until it knows an epoch start, so give it one that keeps all
	// entries.
	if _, err := rec.backup.Start(recoveryEpoch, rec.backup.Last()+1, nil); err != nil {
		return err
	}

	m := rec.m
	bk := newBackup(rec.m, rec.backup, nil)
	bk.inSync = true
	m.mu.Lock()
	defer m.mu.Unlock()
	m.Journal.Close() // the log is another journal's, and this one may hold a copy of the old group

	// Only an operator may allow the replay of a log that another version wrote.
	rec.requireConsent()
	if err := m.await(ctx, func() bool { return !m.Quarantine.Evidence().AwaitsConsent }); err != nil {
		return err
	}

	m.role = bk
	m.group = rec.group
	m.prefix = rec.Prefix
	m.standby.reset(rec.past.Executed, nil)
	if m.standby != nil {
		m.standby.awake = true
	}
	m.notify(changes{state: true, runnable: true})

	// After a mismatch the state may be wrong, so the wait lasts until an operator accepts it.
	return m.awaitProgress(ctx, func() bool { return m.Executor.Executed() >= rec.backup.Last() && !m.Quarantined() })
}

// AwaitPeers waits until every in-sync replica is registered, possibly as a recovered incarnation.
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

// mayBeIncomplete reports whether this recovering replica may be missing acknowledged writes. If
// so, its takeover must wait for all in-sync replicas that no operator has abandoned. A
// journal is known to have every acknowledged write only at level Stable, and only if the group's
// record promises synced journals and this one is not stale.
func (bk *backup) mayBeIncomplete() bool { return bk.mayLackWrites(bk.isBehind()) }

// mayLackWrites reports whether this backup has restarted from a journal that may lack acknowledged
// writes, and has not caught up with a primary since. Its takeover must then wait for the journals
// of all in-sync peers.
func (bk *backup) mayLackWrites(behind bool) bool {
	// The journal may be an old copy if its files were copied, if the caller knows of a peer with a
	// longer log (behind), or if another journal has a stable entry that this one lacks (refuted).
	stale := bk.staleness.Copied || behind || bk.isRefuted()
	synced := bk.m.Journal.SurvivesPowerLoss() && bk.m.view.Group.HasSyncedJournals()

	// Only at Stable with synced journals does a reply wait for the disks. Otherwise a power
	// failure can leave an acknowledged write in another replica's journal alone.
	isComplete := bk.m.level() == understudy.Stable && synced && !stale
	return bk.recovering && !isComplete
}

// ForceRecover lets a recovery continue without the named replica, at the risk of losing writes.
// It returns the other missing replicas for which the recovery still waits.
func (m *State) ForceRecover(name string) (missing []string, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if p := m.unobtainableProof(); !p.IsZero() { // the operator has not consented to that loss
		return nil, fmt.Errorf("replica: force recovery: this replica is %s; %s", describeProof(p), ProofRemedy)
	}

	t := m.takeover()
	if t == nil || !t.needsJournals() {
		return nil, errors.New("replica: force recovery: this replica is not waiting for any peer")
	}

	// Repeating a name is harmless. A new one must be a missing peer, because a peer that has
	// returned can still supply its writes.
	if !slices.Contains(t.plan.Without, name) {
		if !slices.Contains(t.missingJournals(), name) {
			return nil, fmt.Errorf("replica: force recovery: this replica is not waiting for %q", name)
		}
		t.plan.Without = append(slices.Clip(t.plan.Without), name)
	}
	return t.missingJournals(), nil
}

// MissingJournals returns the replicas for which a takeover waits until ForceRecover names them.
func (m *State) MissingJournals() []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	if t := m.takeover(); t != nil {
		return t.missingJournals()
	}
	return nil
}

// hasCompared reports whether the takeover has seen a peer's log that is not known to be
// incomplete, or has no further log to wait for. See lifecycle.PeerWait.Compared.
func (t *Takeover) hasCompared() bool {
	for _, trusted := range t.shown {
		if trusted {
			return true
		}
	}
	return !t.hasUnseen()
}

// hasUnseen reports whether some peer has neither shown its log nor been abandoned by an operator.
func (t *Takeover) hasUnseen() bool {
	for _, p := range t.members {
		if t.isUnseen(p) {
			return true
		}
	}
	return false
}

// isUnseen reports whether p has neither shown its log nor been abandoned by an operator.
func (t *Takeover) isUnseen(p *membership.Peer) bool {
	_, isShown := t.shown[p.Member]
	return !isShown && !slices.Contains(t.plan.Without, p.Member.Name)
}

// needsJournals reports whether the takeover waits for a peer's journal without a timeout.
func (t *Takeover) needsJournals() bool { return t.peerWait(election.Member{}).NeedsJournals() }

// awaitedLogs returns the sorted names of the peers for whose logs the takeover waits without a
// timeout. Unlike missingJournals, it includes those that are running but have not answered.
func (t *Takeover) awaitedLogs() (names []string) {
	if !t.needsJournals() {
		return nil
	}
	for _, p := range t.members {
		if t.isUnseen(p) {
			names = append(names, p.Member.Name)
		}
	}
	slices.Sort(names)
	return names
}

// describeWait returns the reason why a replica is not ready during its takeover.
func (t *Takeover) describeWait() string {
	if names := t.missingJournals(); len(names) > 0 {
		reason := "it is waiting for in-sync replicas whose journals may be newer: " + strings.Join(names, ", ") +
			"; start them with their directories or, if those are lost, use understudyctl force-recover"

		// If replies did not wait for every replica, this one may lack the last writes.
		if lifecycle.MayLag(t.election.View) {
			reason += ", which can lose the last acknowledged writes, even if their side effects have happened"
		}
		return reason
	}

	if names := t.awaitedLogs(); len(names) > 0 && lifecycle.MayLag(t.election.View) {
		return "it is waiting for a second log from " + strings.Join(names, " or ") +
			"; if that lasts, check the network between the replicas"
	}
	return "it is the primary but is not serving"
}

// missingJournals returns the sorted names of the peers that have not returned with their journals,
// and without which the takeover continues only after ForceRecover.
func (t *Takeover) missingJournals() (names []string) {
	if !t.needsJournals() {
		return nil
	}
	for _, p := range t.members {
		// A peer has returned if its registration is, or has recovered, the in-sync incarnation.
		// plan.Without lists the peers that an operator has abandoned.
		r, ok := t.m.view.Replica(p.Member.Name)
		hasReturned := ok && r.Is(p.Member)
		if !hasReturned && !slices.Contains(t.plan.Without, p.Member.Name) {
			names = append(names, p.Member.Name)
		}
	}
	slices.Sort(names)
	return names
}

// absentPeers returns the sorted names of the in-sync peers that have not restarted with their
// journals, and for which the takeover waits indefinitely.
func (t *Takeover) absentPeers() (names []string) {
	for _, p := range t.members {
		r, ok := t.m.view.Replica(p.Member.Name)
		w := t.peerWait(p.Member)
		hasReturned := ok && r.Is(p.Member)

		// The wait has no timeout if the peer's journal may have writes that this replica lacks, or
		// if too few replicas are running to continue without the peer.
		if !hasReturned && w.Awaited && w.Timeout() == lifecycle.Forever {
			names = append(names, p.Member.Name)
		}
	}
	slices.Sort(names)
	return names
}

// PeerWait returns the takeover's inputs to the decision about peer.
func (t *Takeover) PeerWait(peer election.Member) lifecycle.PeerWait {
	t.m.mu.Lock()
	defer t.m.mu.Unlock()
	return t.peerWait(peer)
}

func (t *Takeover) peerWait(peer election.Member) lifecycle.PeerWait {
	m := t.m
	p := t.members.Get(peer)
	return lifecycle.PeerWait{Peer: peer, Epoch: uint64(t.election.Epoch), Acknowledged: uint64(m.role.epoch()),
		Complete: t.isOver(), Awaited: !t.isOver() && p != nil && !p.IsRetained(),
		Recovering: t.former.recovering, LogIncomplete: t.former.mayBeIncomplete(), Compared: t.hasCompared(),
		Logs: slices.Collect(maps.Values(t.logs)), HasUnseen: t.hasUnseen(),
		MayLag: lifecycle.MayLag(t.election.View), Stable: t.stable(),
		View: m.view, Plan: t.plan, MinInSync: m.minInSync, Timeouts: m.Timeouts()}
}

// MarkForced records that the takeover in progress, if any, continues only with an operator's
// consent. isStale is set if the operator has accepted a stale journal. MarkForced reports whether
// the lost entries may have sent calls; see election.Group.CallsLost.
func (m *State) MarkForced(isStale bool) (callsLost bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	t := m.takeover()
	if t == nil {
		return isStale
	}

	// Without quorum commit, a call leaves only once every in-sync journal has its entry, so an
	// intact journal lacks none. Decide now, because the consent voids the proof of staleness.
	mayLackStable := isStale || t.former.mayBeIncomplete() || m.view.Group.HasQuorumCommit()
	t.forced = true
	t.callsLost = t.callsLost || mayLackStable
	return t.callsLost
}

// BeginAdoption reports whether the takeover still waits for peer, and makes it continue to. It
// must precede the write that replaces peer in the in-sync set. If the takeover ended meanwhile,
// the primary would not know of that member, which could later be elected without its writes.
func (t *Takeover) BeginAdoption(peer election.Member) bool {
	t.m.mu.Lock()
	defer t.m.mu.Unlock()

	// The former primary has restarted, so skipDismissed must no longer end the wait for it.
	if peer == t.dismissed {
		t.dismissed = election.Member{}
	}
	return t.peerWait(peer).Awaited
}

// Adopt makes the takeover wait for recovered, which has replaced peer in the store's in-sync set.
func (t *Takeover) Adopt(peer, recovered election.Member) {
	t.m.mu.Lock()
	defer t.m.mu.Unlock()
	if t.isOver() {
		return
	}
	delete(t.members, membership.ID(peer))
	t.state.ReplacePeer(membership.ID(peer), t.members.AddInSync(recovered).ID)
}
