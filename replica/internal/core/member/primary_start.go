package member

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// CatchUp describes the work that a new primary did before it started serving.
type CatchUp struct {
	Turns   int           // entries that remained to be executed
	Restore time.Duration // duration of Restore; 0 if none was needed
	Replay  time.Duration // time spent executing those entries
}

// Bootstrap makes this replica the first primary of a group that it has just created, in epoch e.
// The log continues after the executor's initial state, which is empty unless it was restored.
// group is its record in the election store, and secret is the key that its replicas share.
func (m *State) Bootstrap(group election.Group, secret []byte, e orderstate.Epoch) (*Primary, error) {
	// A new group has had no earlier epochs (nil).
	origin := m.Executor.Origin()
	history, err := orderstate.NewHistory(origin.Executed, origin.LastTime, nil, origin.Sessions)
	if err != nil {
		return nil, err
	}

	m.mu.Lock()
	defer m.mu.Unlock()

	// Adopt the group's settings first, because its durability level decides how many entries the
	// primary may batch (pendingMax). The initial state is stable, and there are no backups (nil).
	m.applyGroupRecord(group)
	primary, err := orderstate.NewPrimary(history, e, origin.Executed, nil, m.pendingMax())
	if err != nil {
		return nil, err
	}

	// With a journal, only entries on disk may become stable. The first SetDurable turns that rule
	// on, starting after the initial state. No epoch's start is on disk yet (0).
	if m.Journal.Enabled() {
		primary.SetDurable(0, origin.Executed)
	}
	m.Executor.Bootstrap(secret)

	// m.view is this replica's copy of the group's record in the election store. Fill it with what
	// the creation has written, without waiting for the store's watch.
	created := election.State{
		Group: group, Primary: m.Self, InSync: []election.Member{m.Self}, Replicas: m.view.Replicas,
		Epoch: uint64(e), InSyncRevision: int64(e),
	}
	if !isOlder(created, m.view) { // the watch has not delivered the new group yet
		m.view = created
	}

	// The journal need not write the initial state as entries, and has no checksums yet (0).
	m.Journal.StartAt(history, 0)
	m.group = group.ID
	m.secret = secret
	m.seal = wire.NewSeal(secret) // authenticates the log positions that clients pass on
	m.electedAt = int64(e)        // the InSyncRevision above

	// agreedUpTo is the last entry at which the state is known not to have diverged. StartServing
	// lowers it if an operator has accepted a doubtful replay. The new primary has no inherited
	// entries to execute (nil), and no peers.
	pr := newPrimary(m, primary, nil, membership.Peers{})
	pr.agreedUpTo = origin.Executed
	return pr, nil
}

// StartServing is the last step of becoming the primary. It waits until the entries inherited from
// earlier epochs are executed here and held by the in-sync backups (the sync-before-serve rule),
// and then accepts calls. It returns the epoch's first order number, and the work that it waited
// for. After ErrQuarantined the primary may hand over or retry.
func (pr *Primary) StartServing(ctx context.Context) (first orderstate.OrderNum, before CatchUp, err error) {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()

	// Until the backups have the log that the takeover has assembled, a second crash could lose it.
	// And a call would miss acknowledged writes if it ran before the inherited entries, or before a
	// passive replica (standby) has restored its checkpoint.
	err = pr.m.awaitDisk(ctx, func() bool {
		return pr.state.ReadyToServe() && pr.m.Executor.Executed() >= pr.state.First()-1 &&
			!pr.m.standby.needsRestore()
	})

	// A replica is quarantined if its state may have diverged. An operator can still promote it,
	// which makes its state the group's. While that command runs, Quarantined is false although the
	// quarantine still has a reason.
	//
	// The steps below unlock mu, so decide now. A promotion that begins later has missed some
	// steps, and must wait for a retry. One that has begun is extended until this function returns
	// (beginPromotion): its log entry quarantines the other replicas, so none could serve if the
	// command ended halfway.
	evidence := pr.m.Quarantine.Evidence()
	wasQuarantined := evidence.IsQuarantined()
	pr.isPromoted = err == nil && !wasQuarantined && evidence.Reason() != "" // suspended by an operator

	// The operator has accepted a state that may have diverged. Find the last entry at which it has
	// not, because the events and the tasks of the later ones are in doubt.
	//
	// The second argument is true for a passive replica, which has verified its entries with the
	// logged checksums instead of a primary's digests.
	if err == nil && evidence.IsAccepted() {
		pr.agreedUpTo = evidence.AgreedUpTo(pr.agreedUpTo, pr.m.Standby != SemiActive)
	}
	if pr.isPromoted {
		pr.beginPromotion()
		defer pr.m.addPromotions(-1)
	}

	// Log what the first call depends on: the time, the protocol and the schema. A quarantined
	// replica will not serve, so it leaves those to its successor. The time is unknown after the
	// whole group has restarted.
	if err == nil && !pr.m.time.isKnown && !pr.m.Quarantined() {
		err = pr.startTime(ctx)
	}
	if err == nil && !pr.m.Quarantined() {
		// Continue the record of the periods in which the group could not write, which extend TTLs.
		pr.inheritOutages()
		err = pr.activateProtocol()
	}
	if err == nil && !pr.m.Quarantined() {
		err = pr.mergeSchema()
	}

	// The group may have lost writes if an operator has promoted this replica, or has forced a
	// recovery without some journal. Topics must then not reuse the numbers of lost events, and a
	// shard must not serve slots that a lost entry may have moved to another group.
	if err == nil {
		err = pr.recordDiscarded() // before suspendSlots, so that AwaitSuspended covers its entry
	}

	// Hold back the calls and the tasks that may have run already: in the lost entries, or in the
	// original execution of those that have diverged here. This too precedes suspendSlots.
	if err == nil && pr.callsLost && !pr.m.Quarantined() {
		err = pr.markPendingWork(executor.Loss{Entries: pr.mayHaveRun})
	}
	if err == nil && evidence.IsAccepted() {
		diverged := pr.m.Executor.DivergedAfter(pr.agreedUpTo)
		err = pr.markPendingWork(executor.Loss{IsPromotion: true, Entries: diverged})
	}

	// After a forced recovery, stop serving the shard's slots (its part of the key space). After a
	// promotion, give new numbers to the events that subscribers may know with other contents.
	if err == nil && pr.Forced {
		err = pr.suspendSlots(ctx)
	}
	if err == nil && pr.mustRenumber() {
		err = pr.renumberEvents() // after suspendSlots, because it starts to deliver the outbox
	}
	if err != nil {
		return 0, before, err
	}

	// A state that may have diverged must not answer calls. withheld records that only the
	// quarantine keeps this primary from serving.
	pr.withheld = wasQuarantined || pr.m.Quarantined()
	if pr.withheld {
		return 0, before, ErrQuarantined
	}

	// From here on this replica's state is the group's, so its earlier mismatches no longer count.
	pr.served = true
	pr.m.Quarantine.Clear()
	pr.m.saveQuarantine(false) // tells the journal; false skips an unchanged record

	// Replay began as the negative of this running total, so the sum is the time that handlers have
	// run since this replica became the primary.
	pr.caughtUp.Replay += pr.m.Executor.TurnTime()
	if s := pr.m.standby; s != nil {
		pr.caughtUp.Restore = s.restoreTime
	}

	// Accept calls, note that the group can write again, and start the handlers' side effects,
	// which only the primary performs.
	pr.serving = true
	pr.sampleOutages()
	pr.m.Executor.Lead(pr.Ctx, pr.Epoch)

	// Clients accept no reply of this epoch until they know where it starts. They also need the set
	// of replicas that must acknowledge an entry. An idle client that has received no notice of the
	// election (not informed) gets both later.
	pr.start = proto.CloneOf(pr.start) // the backup streams may be marshalling the original
	pr.start.Stable = uint64(pr.state.Stable())
	pr.m.notify(changes{state: true}) // wake pending requests before notifying all clients
	set := pr.required()
	for cs := range pr.m.clients.attached {
		if cs.isInformed() {
			cs.sendEpochStart(pr.start, set)
		}
	}
	return pr.state.First(), pr.caughtUp, nil
}
