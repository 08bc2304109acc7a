package replica

import (
	"errors"
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// This file has a life of a replica from its beginning: it registers, makes the group or follows,
// and watches.

// run runs the incarnation until its end, and returns why it ended; then it must be closed. After a
// panic nothing is closed: to wait for the lock of member, for ever maybe, would hide the panic.
func (in *incarnation) run() error {
	view, err := in.firstView()
	if err != nil {
		return err
	}
	in.guard.update(view)
	begins, err := in.begins(view)
	if err != nil {
		return err
	}
	if begins && in.r.config.recovers != nil && in.r.recovered == nil {
		in.goes(in.executor)
		return journaling{in}.recovers(view)
	}
	if err := (journaling{in}).inherits(view, begins); err != nil {
		return err
	}
	if !begins && in.r.config.recovers != nil && in.heir == nil && view.IsDown() {
		in.log.Warn("ignoring RecoverFrom: the journal's group was already replaced", "remedy", fmt.Sprintf(
			"start or recover the replicas of group %x; to discard its writes and recover this journal instead, "+
				"add replica.ReplaceGroup with that ID", view.Group.ID))
	}
	if err := in.register(view); err != nil {
		return err
	}
	in.m.Viewed(view)
	journaling{in}.begins()
	in.goes(in.watch)
	in.goes(in.executor)
	in.goes(in.watchdog)
	in.goes(in.idler)
	in.goes(in.resolveMismatches)
	if in.r.config.standby != member.Executes {
		in.goes(in.pulls)
	}
	if begins {
		if err := in.found(view, in.r.config.replaces); err != nil {
			return err
		}
	}
	in.r.recovered = nil // another replica leads, and its state replaces the service's
	journaling{in}.awaitsOthers()
	return pursuit{in}.follow()
}

// watch keeps the view.
func (in *incarnation) watch() {
	for view := range in.r.store.Watch(in.ctx) {
		in.guard.update(view)
		in.m.Viewed(view)
	}
}

// watchdog names the method of a turn that takes too long: a handler that waits for something
// outside holds up everyone.
func (in *incarnation) watchdog() {
	t := time.NewTicker(slowTurn)
	defer t.Stop()
	slow := in.r.app.Watch()
	for {
		select {
		case <-t.C:
			if m, ok := slow(); ok {
				in.log.Warn("a turn takes long", "method", m, "longerThan", slowTurn)
			}
			if methods, waiting := in.r.app.SlowReads(); len(methods) > 0 {
				in.log.Warn("a read-only method takes long, and no turn is taken before it ends", "methods", methods,
					"longerThan", slowTurn, "waiting", waiting)
			}
		case <-in.ctx.Done():
			return
		}
	}
}

// idler does what is done lazily, for one part of the sessions after the other.
func (in *incarnation) idler() {
	t := time.NewTicker(lazily / lazyParts)
	defer t.Stop()
	for part := orderstate.Session(0); ; part = (part + 1) % lazyParts {
		select {
		case <-t.C:
			in.m.TellLazily(part, lazyParts)
			if part == 0 {
				in.peers.prune(in.m.View())
			}
		case <-in.ctx.Done():
			return
		}
	}
}

// executor executes what is ordered, one entry after the other. It goes on in a goroutine of its
// own if a handler ends this one.
func (in *incarnation) executor() {
	returned := false
	defer func() {
		if !returned {
			in.goes(in.executor)
		}
	}()
	for in.ctx.Err() == nil {
		if state, secret := in.m.BeginRestore(); state != nil {
			in.loads(state, secret)
			continue
		}
		in.m.Replay()
	}
	returned = true
}

// register publishes this incarnation. A predecessor of the same name whose lease hasn't run out is
// displaced only if it is proved to be gone.
func (in *incarnation) register(view election.State) error {
	me := election.Replica{Member: in.self, Addr: in.r.addr, PeerAddr: in.r.peerAddr, Host: thisHost(),
		Passive: in.r.config.standby != member.Executes, Was: in.was, Versions: in.r.config.versions.String(),
		Protocol: in.r.config.protocol}
	var displaces election.Member
	var waiting error
	for {
		reg, err := in.r.store.Register(in.ctx, me, displaces)
		var taken *election.NameTakenError
		switch {
		case err == nil:
			in.setRegistration(reg)
			return nil
		case !errors.As(err, &taken):
			return err
		}
		alive, unproved := in.isAlive(taken.Holder)
		switch {
		case alive:
			return err
		case unproved != nil: // it answers, or is proved to be gone, or its lease runs out
			if waiting == nil || waiting.Error() != unproved.Error() {
				in.log.Warn(
					"the name is taken by a process that may be alive: waiting for its answer, or its lease's end",
					"holder", taken.Holder.Member.String(), "error", unproved,
				)
			}
			waiting = unproved
			if err := in.later(0, nil); err != nil {
				return err
			}
			continue
		}
		in.log.Info("taking the name of a predecessor whose address this name's new process has", "predecessor",
			taken.Holder.Member.String())
		displaces = taken.Holder.Member
	}
}

// setRegistration records reg, and ends the incarnation if another process takes its name.
func (in *incarnation) setRegistration(reg election.Registration) {
	in.reg = reg
	in.goes(func() {
		select {
		case <-reg.Lost():
			if err := reg.Err(); !errors.Is(err, election.ErrClosed) {
				in.end(err)
			}
		case <-in.ctx.Done():
		}
	})
}

// found makes the group, with this replica as its first primary, in the place of the one that an
// operator gives up (old), or of none, and leads it. It returns nil if this replica is to follow:
// another one was faster, or was handed over to.
func (in *incarnation) found(view election.State, old uint64) error {
	if err := (journaling{in}).mayFound(); err != nil {
		return err
	}
	secret, id := newSecret(), newNumber()
	group := election.Group{ID: id, Protocol: in.r.config.protocol, Level: in.r.config.level.String(),
		Durability: durabilityOf(in.r.config.journal), Recovered: in.r.recovered != nil}
	if old != 0 {
		replaced := view.Group
		if origin := in.r.config.recoversGroup; group.Recovered && origin != old && !replaced.HasReplaced(origin) {
			replaced = replaced.Replacing(origin, election.Group{}) // its clients accept only a successor
		}
		group = group.Replacing(old, replaced)
		if p := view.Group.Protocol; wire.Speaks(group.Protocol, p) {
			group.Protocol = p // which its clients speak
		}
	}
	epoch, err := in.r.store.Create(in.ctx, group, in.reg)
	for unknown := false; election.IsUnknown(err) || unknown && errors.Is(err, election.ErrExists); {
		unknown = true
		view, readErr := in.r.store.Read(in.ctx)
		switch {
		case readErr != nil:
			return readErr
		case view.Group.ID == id:
			epoch, err = view.Epoch, nil
		case view.Group.IsZero(), view.Group.ID == old: // it may take place later, so that this replica must know
			epoch, err = in.r.store.Create(in.ctx, group, in.reg)
		default:
			return nil
		}
	}
	if errors.Is(err, election.ErrExists) {
		return nil
	}
	if err != nil {
		return err
	}
	if state := in.r.recovered; state != nil {
		in.r.recovered = nil
		if err := in.machine.Import(in.ctx, state); err != nil {
			return err
		}
	} else {
		in.r.quarantine.Clear() // mismatches with the replaced group no longer matter
	}
	if err := (journaling{in}).founds(id, secret); err != nil {
		return err
	}
	began := in.r.clock() // the authority counts from the first read; this is only its order
	l, err := in.m.Found(group, secret, orderstate.Epoch(epoch))
	if err != nil {
		return err
	}
	if group.Recovered {
		in.log.Warn("recovered the group from a journal", "replaced", fmt.Sprintf("%x", old),
			"group", fmt.Sprintf("%x", id), "orderNum", uint64(in.machine.Executed()))
	} else if old != 0 {
		in.log.Warn("began the group anew, without the state of the one that it replaces", "replaced",
			fmt.Sprintf("%x", old), "group", fmt.Sprintf("%x", id))
	}
	in.log.Info("made the group", "epoch", epoch)
	if err := (&reign{in, l}).lead(began, Failover{}); !errors.Is(err, member.ErrHandedOver) {
		return err
	}
	return nil
}
