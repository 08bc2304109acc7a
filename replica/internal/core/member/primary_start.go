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
func (m *State) Bootstrap(group election.Group, secret []byte, e orderstate.Epoch) (*Primary, error) {
	origin := m.Executor.Origin()
	history, err := orderstate.NewHistory(origin.Executed, origin.LastTime, nil, origin.Sessions)
	if err != nil {
		return nil, err
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	m.applyGroupRecord(group) // first, because pendingMax depends on the level
	primary, err := orderstate.NewPrimary(history, e, origin.Executed, nil, m.pendingMax())
	if err != nil {
		return nil, err
	}

	// With a journal, only entries on disk may become stable. The first SetDurable turns that rule
	// on, starting after the initial state.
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

	m.Journal.StartAt(history, 0)
	m.group = group.ID
	m.secret = secret
	m.seal = wire.NewSeal(secret)
	m.electedAt = int64(e)

	// agreedUpTo is the last entry at which the state is known not to have diverged. StartServing
	// lowers it if an operator has accepted a doubtful replay.
	pr := newPrimary(m, primary, nil, membership.Peers{})
	pr.agreedUpTo = origin.Executed // unless the replay of a restore has left evidence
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

	// An operator can promote a quarantined replica, which makes its state the group's. While that
	// command runs, Quarantined is false although the quarantine still has a reason.
	//
	// The steps below unlock mu, so decide now. A promotion that begins later has missed some
	// steps, and must wait for a retry. One that has begun is extended until this function returns:
	// its log entry quarantines the other replicas, so none could serve if the command ended
	// halfway.
	evidence := pr.m.Quarantine.Evidence()
	wasQuarantined := evidence.IsQuarantined()
	pr.isPromoted = err == nil && !wasQuarantined && evidence.Reason() != "" // suspended by an operator

	// The operator has accepted a state that may have diverged. Find the last entry at which it has
	// not, because the events and the tasks of the later ones are in doubt.
	//
	// The second argument says whether this replica is passive, and so has verified its entries
	// with the logged checksums instead of a primary's digests.
	if err == nil && evidence.IsAccepted() {
		pr.agreedUpTo = evidence.AgreedUpTo(pr.agreedUpTo, pr.m.Standby != SemiActive)
	}
	if pr.isPromoted {
		pr.beginPromotion()
		defer pr.m.addPromotions(-1)
	}

	// Log what the first call depends on: the time, the protocol and the schema. A quarantined
	// replica will not serve, so it leaves those to its successor.
	if err == nil && !pr.m.time.isKnown && !pr.m.Quarantined() {
		err = pr.startTime(ctx)
	}
	if err == nil && !pr.m.Quarantined() {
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

	if err == nil && pr.Forced {
		err = pr.suspendSlots(ctx)
	}
	if err == nil && pr.mustRenumber() {
		err = pr.renumberEvents() // after suspendSlots, because it starts to deliver the outbox
	}
	if err != nil {
		return 0, before, err
	}

	// A state that may have diverged must not answer calls.
	pr.withheld = wasQuarantined || pr.m.Quarantined()
	if pr.withheld {
		return 0, before, ErrQuarantined
	}

	// From here on this replica's state is the group's, so its earlier mismatches no longer count.
	pr.served = true
	pr.m.Quarantine.Clear()
	pr.m.saveQuarantine(false)
	pr.caughtUp.Replay += pr.m.Executor.TurnTime()
	if s := pr.m.standby; s != nil {
		pr.caughtUp.Restore = s.restoreTime
	}

	pr.serving = true
	pr.sampleOutages()
	pr.m.Executor.Lead(pr.Ctx, pr.Epoch)

	// Clients accept no reply of this epoch until they know where it starts.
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
