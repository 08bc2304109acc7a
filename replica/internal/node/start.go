package node

import (
	"errors"
	"fmt"
	"log/slog"
	"slices"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/storeguard"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lifecycle"
)

// starter gathers the inputs of lifecycle.Start for one incarnation.
type starter struct {
	lifecycle.Start
	in       *incarnation
	contents journal.Contents
}

// newStarter loads the replica's journal, if it has one.
func (in *incarnation) newStarter(plan lifecycle.Plan) (s *starter, err error) {
	c := &in.n.config
	s = &starter{in: in, Start: lifecycle.Start{Name: c.Name, Plan: plan, Development: c.Development,
		NoBootstrap: c.NoBootstrap, Restored: in.n.recovered != nil}}
	if !in.n.hasJournal() {
		return s, nil
	}
	if s.contents, err = in.loadJournal(); err != nil {
		return nil, err
	}
	if s.contents.Corrupt != nil {
		in.log.Error("journal is corrupt and was set aside", "err", s.contents.Corrupt)
	}
	owner := s.contents.Owner
	s.Journal = lifecycle.Journal{Group: owner.Group, Owner: owner.String(), Incarnations: s.contents.Incarnations,
		Foreign: owner.Service != in.n.group || owner.Replica != c.Name}
	return s, nil
}

// observe polls the replicas that matter in view, and returns the updated inputs.
func (s *starter) observe(view election.State) lifecycle.Start {
	s.View = view
	s.Standing = s.in.m.Standing()
	s.Timeouts = s.in.m.Timeouts()
	s.Poll = s.in.poll(s.in.ctx, identityQuery(s.Timeouts.Step()), s.ToPoll()...)
	return s.Start
}

// decide reads the store until the decision is not to wait.
func (s *starter) decide() (step lifecycle.StartStep, err error) {
	in := s.in
	defer in.startReason.Store(nil)
	for began := in.n.clock(); ; s.Waited = in.n.clock() - began {
		view, err := in.n.store.Read(in.ctx)
		switch {
		case storeguard.IsStale(err):
			// A stale record could make this replica replace a running group. Wait for the repair,
			// and do not count that time towards the decision's timeouts.
			in.m.ObserveView(election.State{StoreError: err})
			began = in.n.clock()
		case err != nil:
			return step, err
		default:
			step = s.observe(view).Next()
			if step.Action != lifecycle.StartWait {
				return step, s.report(step)
			}
			in.startReason.Store(new(step.Reason))
			in.log.RateLimited(in.n.clock(), slog.LevelInfo, "waiting until the group can be joined or created",
				"reason", step.Reason)
			if s.NoBootstrap && view.Group.IsZero() { // an operator may take hours, so spare the store
				_ = in.pause(s.Timeouts.Failure()) // pauseBeforeRetry returns the error
			}
		}
		if err := in.pauseBeforeRetry(0, nil); err != nil {
			return step, err
		}
	}
}

// report logs what an operator should know about step, the decision how this replica starts, and
// returns the step's error.
func (s *starter) report(step lifecycle.StartStep) error {
	in := s.in

	// step.InSync is an earlier incarnation of this replica that the store still lists as in-sync.
	// step.Replaces is the ID of the group to discard, and s.Plan.Replaces the one that an operator
	// has named. Each is zero if there is none.
	joinsWhileInSync := step.Action == lifecycle.StartJoin && !step.InSync.IsZero()
	replacesOnCommand := step.Replaces != 0 && s.Plan.Replaces != 0

	switch {
	case errors.Is(step.Err, lifecycle.ErrForeignJournal):
		return startError{fmt.Errorf("replica: %w; check the directory, the name and the etcd endpoints; to keep "+
			"the data of a group that etcd has lost, use understudyctl snapshot restore; "+
			"to join the current group without this data, move the directory away",
			&journal.OwnerError{Has: s.contents.Owner, Wants: in.owner(s.View.Group.ID, nil)})}
	case step.Err != nil:
		return startError{step.Err}
	case joinsWhileInSync && !s.contents.IsEmpty() &&
		!slices.Contains(s.Journal.Incarnations, step.InSync.Incarnation):
		// The in-sync member of this name did not write the journal, which may lack its entries.
		in.log.During(logs.Outage).Warn("journal is from an earlier incarnation and cannot be used for a takeover",
			"in_sync", step.InSync.String())
	case replacesOnCommand && !s.View.Group.Reserved:
		// A silent member may only be cut off, and still have the state that is being discarded. A
		// reserved group is a placeholder without state, and needs no warning.
		for _, r := range s.Poll {
			if err := r.Inconclusive(); err != nil {
				in.log.Warn("in-sync replica does not respond; replacing its group assumes that it has stopped",
					"member", r.Asked.Member.String(), "err", err)
			}
		}
	}
	return nil
}

// reconsider repeats the decision of a joiner until a primary has accepted it, and ends the
// incarnation if the decision changes. From then on, a failure of the replication stream does that.
func (s *starter) reconsider() {
	in := s.in
	for in.pause(in.m.Timeouts().Failure()) == nil && !in.joinAccepted.Load() {
		// observe polls the peers, and the primary may accept the join meanwhile.
		if err := s.observe(in.m.View()).Reconsider(); err != nil && !in.joinAccepted.Load() {
			in.end(err)
		}
	}
}
