package lifecycle

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/timeouts"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// Start holds the inputs from which an incarnation without state decides how to get one.
//
// A restarted replica recovers instead of joining if its journal was written by an incarnation that
// is still in sync, and no primary is serving. The journal may then hold the only copy of
// acknowledged writes, and a takeover may be waiting for it. With a serving primary the replica
// joins, but the caller must call Reconsider until that primary has answered its request to join:
// if the primary fails first, the answer changes.
type Start struct {
	Name        string // of this replica
	Plan        Plan
	Development bool // the replica may discard a development group that is down
	NoBootstrap bool // the replica creates a group only if the record or the plan allows it
	Standing    membership.Standing

	View     record.State
	Poll     Poll // of the registrations that ToPoll returns
	Journal  Journal
	Restored bool // an earlier incarnation has loaded the state that the plan restores

	Waited   time.Duration // since the incarnation first read the record
	Timeouts timeouts.Set
}

// Journal summarizes the replica's own journal. The zero value is an empty one, or none.
type Journal struct {
	Group        uint64   // the ID of the group that it belongs to
	Owner        string   // describes its replica and group, for messages
	Foreign      bool     // it has another replica's name or group name
	Incarnations []uint64 // those that have written it
	Unusable     bool     // a recovery from it has failed
}

// A StartAction is what a starting replica does next.
type StartAction uint8

const (
	// StartWait means to read the record and ask again, without registering.
	StartWait StartAction = iota
	// StartFail means that the replica cannot start as configured.
	StartFail
	// StartRestore means to load the state that the plan restores, and then to ask again.
	StartRestore
	// StartCreate means to create the group. If another replica is faster, this one joins.
	StartCreate
	// StartRecover means to restore the journal, and to register on behalf of its incarnation.
	StartRecover
	// StartJoin means to register, and to copy the state from the group.
	StartJoin
)

// A StartStep is the result of [Start.Next].
type StartStep struct {
	Action   StartAction
	Reason   string        // for StartWait
	Err      error         // for StartFail
	Replaces uint64        // for StartRestore and StartCreate: the ID of the group to replace, or 0
	InSync   record.Member // for StartRecover and StartJoin: the in-sync member of this name, if any
}

// ErrForeignJournal means that the journal belongs to another replica or group.
var ErrForeignJournal = errors.New("the journal has another owner")

// GroupNotDownError returns the error for an attempt to replace a group that is still running.
func GroupNotDownError(group uint64, inSync []record.Member) error {
	return fmt.Errorf("replica: cannot replace group %x: in-sync replicas are still running (%v); stop them first",
		group, inSync)
}

// isDisposable reports whether this replica may discard the group without an operator's command,
// once all its replicas have stopped. Both the replica and the group must be in development mode.
func (s Start) isDisposable() bool {
	return s.Development && s.View.Group.Development && s.Plan.Replaces == 0
}

// mayReplace reports whether the replica is to replace the group in the record.
func (s Start) mayReplace() bool {
	isRequested := !s.View.Group.IsZero() && s.View.Group.ID == s.Plan.Replaces
	return s.isDisposable() || isRequested
}

// inSync returns the in-sync member with this replica's name, and whether the journal has its
// state (the journal identity rule).
func (s Start) inSync() (_ record.Member, recoverable bool) {
	i := slices.IndexFunc(s.View.InSync, func(m record.Member) bool { return m.Name == s.Name })
	if i < 0 {
		return record.Member{}, false
	}
	m := s.View.InSync[i]
	return m, !s.Journal.Unusable && slices.Contains(s.Journal.Incarnations, m.Incarnation)
}

// RecoveryIsSuperseded reports whether self has recovered on behalf of an incarnation that another
// one has since replaced in the in-sync set. That happens when a takeover adopts the predecessor of
// self after self has read the record. Self must then start again, or the takeover waits for it.
func RecoveryIsSuperseded(view record.State, self record.Replica) bool {
	return self.RecoveredFrom != 0 && slices.ContainsFunc(view.InSync, func(m record.Member) bool {
		return m.Name == self.Name && !self.Is(m)
	})
}

// MayReclaimName reports whether self, whose name holder has registered, may displace holder. The
// name belongs to the in-sync incarnation, or else to the one that has recovered its journal. At
// most one of two processes may displace the other, so they do not take turns.
func MayReclaimName(view record.State, self, holder record.Replica) bool {
	if view.IsInSync(self.Member) {
		return true
	}
	return view.Eligible(self) && !view.Eligible(holder)
}

// ToPoll returns the registrations whose responses Next needs.
func (s Start) ToPoll() []record.Replica {
	// A group must not be replaced while a replica that could serve it is running.
	if s.mayReplace() {
		return slices.DeleteFunc(slices.Clone(s.View.Addressable()), func(r record.Replica) bool {
			return !s.View.Eligible(r)
		})
	}

	// The choice between recovering and joining depends on whether the primary serves.
	_, recoverable := s.inSync()
	if primary, ok := s.View.Locate(s.View.Primary); ok && recoverable {
		return []record.Replica{primary}
	}
	return nil
}

// Next decides how a starting replica obtains a state: it creates the group, replaces it, or enters
// it by joining or by recovering its journal.
//
// g is the group in the store, or zero. old is the ID of the group that an operator's command has
// allowed this replica to discard and replace, and is 0 in an ordinary start.
func (s Start) Next() StartStep {
	switch g, old := s.View.Group, s.Plan.Replaces; {
	case g.IsZero() && old == 0:
		return s.createFirst()
	case g.IsZero(): // the store has lost the group to replace
		return s.create(old)
	case s.isDisposable():
		// The replica and the group are in development mode. If all of the group's replicas have
		// stopped, a new group replaces it without a command.
		return s.replaceDisposable()
	case g.ID == old:
		return s.replace()
	case old != 0 && !g.HasReplaced(old):
		// The operator has named neither this group nor one that it has already replaced.
		return failStart(fmt.Errorf(
			"replica: cannot replace group %x: the store has the unrelated group %x",
			old, g.ID))
	}

	return s.enter()
}

// Reconsider is like Next for a replica that is joining, but that no primary has answered yet. It
// returns why the incarnation must end so that the next one can act differently, or nil. Only a
// development group that is down can be replaced without being named in the operator's plan.
func (s Start) Reconsider() error {
	switch step := s.Next(); {
	case step.Action == StartRecover:
		return errors.New("replica: the primary stopped serving, and a takeover may need this journal")
	case step.Action == StartCreate && step.Replaces != s.Plan.Replaces:
		return errors.New("replica: the development group has stopped")
	}
	return nil
}

func waitToStart(reason string) StartStep { return StartStep{Action: StartWait, Reason: reason} }

func failStart(err error) StartStep { return StartStep{Action: StartFail, Err: err} }

// createFirst decides whether a starting replica creates the group, if the store has none.
func (s Start) createFirst() StartStep {
	// A missing record may mean that the store has lost its data. A new, empty group would then
	// hide the loss, so the option NoBootstrap requires an operator's permission (MayCreate).
	// Journal.Group is 0 if the journal is empty.
	switch {
	case !s.Standing.MayDefineState():
		return waitToStart("the group does not exist, and this replica may not become primary")
	case s.NoBootstrap && !s.View.MayCreate && s.Journal.Group != 0:
		return waitToStart("the group does not exist, but this replica has its journal, so the store has lost it; " +
			"run understudyctl reattach or snapshot restore")
	case s.NoBootstrap && !s.View.MayCreate:
		return waitToStart("the group does not exist; if the store has lost it, run understudyctl reattach or " +
			"snapshot restore; if it is new, run understudyctl create")
	case slices.ContainsFunc(s.View.Replicas, func(r record.Replica) bool { return r.Name != s.Name }):
		// That replica is about to create the group, or serves one whose record the store has lost.
		return waitToStart("the group does not exist, but another replica is registered")
	}
	return s.create(0) // replaces no group
}

// create decides how to create a group in place of the one with the ID replaces, which may be 0. It
// refuses to overwrite a journal, which may be the last copy of an earlier group's state.
func (s Start) create(replaces uint64) StartStep {
	switch {
	case s.Journal.Group != 0:
		return failStart(fmt.Errorf("replica: bootstrap: journal belongs to %v, but a new group needs an empty one; "+
			"stop all old replicas and move their directories away; to keep the data, then pass the newest "+
			"(see understudyctl inspect) to understudyctl snapshot restore; otherwise the "+
			"new group starts without the data", s.Journal.Owner))
	case s.Plan.Restores && !s.Restored:
		return StartStep{Action: StartRestore, Replaces: replaces}
	}
	return StartStep{Action: StartCreate, Replaces: replaces}
}

const awaitsExpiry = "the registrations of the group's stopped replicas have yet to expire"

// replaceDisposable decides how a replica starts in a development group, whose state is discarded
// once all its replicas have stopped. It replaces the group only if no member responds (running)
// and none is registered (down). Registrations alone can mislead: they outlast killed processes,
// and they expire while a laptop sleeps.
func (s Start) replaceDisposable() StartStep {
	switch running, down := slices.ContainsFunc(s.Poll, Response.IsAlive), s.View.IsDown(); {
	case running && down:
		return waitToStart("the group's replicas are running, but are not registered")
	case running:
		return s.enter()
	case !down:
		return waitToStart(awaitsExpiry)
	case !s.Standing.MayDefineState():
		return waitToStart("the group is down, and this replica may not become primary")
	}
	return s.create(s.View.Group.ID)
}

// replace decides on an operator's command to discard the group and create a new one. It refuses if
// the group may be running. IsDown only shows that no electable replica is registered. A group can
// serve with expired registrations, so its replicas were also asked directly (s.Poll).
func (s Start) replace() StartStep {
	g := s.View.Group
	var running []record.Member
	for _, r := range s.Poll {
		if r.IsAlive() {
			running = append(running, r.Asked.Member)
		}
	}

	switch down := s.View.IsDown(); {
	case !down && len(running) == 0 && s.Waited < s.Timeouts.Recovery():
		// Registrations outlast killed processes for a while.
		return waitToStart(awaitsExpiry)
	case !down:
		// A replica responds, or keeps renewing its registration.
		return failStart(GroupNotDownError(g.ID, s.View.InSync))
	case len(running) > 0 && !g.Reserved:
		// Replicas run without registrations. A reserved group is only a placeholder, and has no
		// state to lose.
		return failStart(GroupNotDownError(g.ID, running))
	}
	return s.create(g.ID)
}

// enter chooses between recovering and joining.
func (s Start) enter() StartStep {
	// Joining would overwrite the journal, which may be the last copy of another group's state.
	j := s.Journal
	isForeign := j.Group != s.View.Group.ID || j.Foreign
	if j.Group != 0 && isForeign {
		return failStart(ErrForeignJournal)
	}

	// A serving primary may have evicted this replica and continued, so its journal may lack
	// acknowledged writes (the recovery by election rule).
	m, recoverable := s.inSync()
	if recoverable && !s.hasServingPrimary() {
		return StartStep{Action: StartRecover, InSync: m}
	}
	return StartStep{Action: StartJoin, InSync: m}
}

// hasServingPrimary reports whether the primary responds and has completed its takeover. Its epoch
// is older if it has yet to begin the takeover, and newer if it was deposed.
func (s Start) hasServingPrimary() bool {
	r, asked := s.Poll.Of(s.View.Primary)
	return asked && r.IsAlive() && r.Epoch == s.View.Epoch && !r.TakingOver
}
