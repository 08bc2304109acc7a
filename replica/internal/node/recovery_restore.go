package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/snapshot"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lifecycle"
	"github.com/understudy-rpc/understudy/replica/internal/transfer"
)

// startPlan is a plan with the resources that it needs.
type startPlan struct {
	lifecycle.Plan
	source journal.Journal // the state that the plan restores, or nil
	origin uint64          // the ID of the group that wrote source
	result chan error      // capacity 1; nil unless the plan comes from a command
	// skipped lists the executions that the group of source has skipped. The store may have lost
	// them.
	skipped []string
	// free, if not nil, frees source. That may happen after the command has returned, because a
	// quarantined restore still continues if an operator promotes the replica.
	free func()
}

// report sends err to the operator's command, which receives only the first result.
func (p *startPlan) report(err error) {
	select {
	case p.result <- err:
	default:
	}
}

// finish reports err, and frees the source.
func (p *startPlan) finish(err error) {
	if p.free != nil {
		p.free()
	}
	p.report(err)
}

var (
	errCommand      = errors.New("replica: restarting at an operator's request")
	errNotRecovered = errors.New("replica: the recovery had no effect; the group may have changed meanwhile")
)

// nextPlan returns the plan for a new incarnation. Without a command it consents to nothing.
func (n *Node) nextPlan() *startPlan {
	if p := n.command.Load(); p != nil {
		return p
	}
	return new(startPlan)
}

// restartWith ends the current incarnation, which must be waiting for the given group, and waits
// until the next ones report the result of p. It ignores ctx from then on. It takes ownership of p.
func (n *Node) restartWith(ctx context.Context, group uint64, p *startPlan) error {
	p.result = make(chan error, 1)
	for {
		in := n.current()
		err := in.submit(ctx, group, p)
		if err == nil {
			break
		}
		// A joiner restarts repeatedly while a failed primary is still registered.
		if in.ctx.Err() == nil || closedWithin(member.PollInterval, ctx.Done()) {
			p.finish(err)
			return err
		}
	}

	select {
	case err := <-p.result:
		return err
	case <-n.stopped:
		return errStopped
	}
}

// submit ends the incarnation and makes p the plan of the next one, if the group is down.
func (in *incarnation) submit(ctx context.Context, group uint64, p *startPlan) error {
	view, err := in.n.store.ReadOnce(ctx)

	// A replica that still has a state would discard it to join the restored group.
	if err == nil && p.Restores {
		peers := slices.DeleteFunc(slices.Clone(view.Replicas), func(r election.Replica) bool {
			return r.Name == in.self.Name
		})
		err = in.poll(ctx, identityQuery(in.m.Timeouts().Transfer()), peers...).CheckNoSurvivor()
	}
	if err != nil {
		return err
	}

	in.m.ObserveView(view) // the watch may lag
	if err := in.checkPlan(group, p.Plan, view); err != nil {
		return err
	}

	return in.m.IfDown(group, func() error {
		if !in.n.command.CompareAndSwap(nil, p) {
			return errors.New("replica: another recovery is in progress")
		}
		in.end(errCommand)
		return nil
	})
}

// checkPlan returns the error with which the next incarnation would fail to carry out plan, so that
// a mistaken command does not disturb this one.
func (in *incarnation) checkPlan(group uint64, plan lifecycle.Plan, view election.State) error {
	if err := in.m.IfDown(group, func() error { return nil }); err != nil { // the journal may be in use
		return err
	}
	start, err := in.newStarter(plan)
	if err != nil {
		return err
	}
	return start.observe(view).Next().Err
}

// finishCommand sends the result of the incarnation's plan to the operator. It returns false if the
// plan is not from a command, or already has a result. The state that a restore has kept for the
// next incarnation (n.recovered) ends with it.
func (in *incarnation) finishCommand(err error) bool {
	if !in.n.command.CompareAndSwap(in.plan, nil) {
		return false
	}
	in.n.recovered = nil
	in.plan.finish(err)
	return true
}

// notRecoveredError returns the result of a command after which the replica has no state.
func (in *incarnation) notRecoveredError() error {
	if err := in.n.loadFailure.Load(); err != nil && in.plan.AcceptStale {
		return fmt.Errorf("replica: load the journal: %w", *err)
	}
	return errNotRecovered
}

// ReplaceGroup replaces the lost group old with one that has this replica's initial state, and
// returns the ID of the new group.
func (n *Node) ReplaceGroup(ctx context.Context, old uint64) (id uint64, err error) {
	if n.current() == nil {
		return 0, ErrNotRunning
	}
	err = n.restartWith(ctx, old, &startPlan{Plan: lifecycle.Plan{Replaces: old}})
	if err != nil && !errors.Is(err, errNotRecovered) { // otherwise another replica was faster
		return 0, err
	}
	if err := n.Ready(ctx); err != nil {
		return 0, err
	}
	view, err := n.store.Read(ctx)
	if err != nil {
		return 0, err
	}
	if view.Primary.Name != n.config.Name {
		return 0, fmt.Errorf("replica: the group was already replaced by %v", view.Primary)
	}
	return view.Group.ID, nil
}

// RestoreSnapshot replaces the group old with one that has the state of the snapshot file that
// receive writes, and returns the ID of the new group.
func (n *Node) RestoreSnapshot(ctx context.Context, old uint64, receive func(io.Writer) error) (id uint64, err error) {
	in := n.current()
	if in == nil {
		return 0, ErrNotRunning
	}
	spool := in.stager.NewSpool()
	free := func() { _ = spool.Close() } // it is a temporary copy
	if err := receive(spool); err != nil {
		free()
		return 0, err
	}

	a, err := n.openSnapshot(spool.Reader())
	if err != nil {
		free()
		if !in.m.Status().Joined { // a mistaken command is no fault of a replica that has a state
			n.loadFailure.Store(new(err))
		}
		return 0, err
	}

	plan := &startPlan{Plan: lifecycle.Plan{Replaces: old, Restores: true},
		source: transfer.SnapshotJournal(a), origin: a.Header.GetGroupId(), skipped: a.Header.GetSkipped(), free: free}
	if err := n.restartWith(ctx, old, plan); err != nil {
		return 0, err
	}
	if err := n.Ready(ctx); err != nil {
		return 0, err
	}
	id, _ = n.current().m.Identity()
	return id, nil
}

// openSnapshot opens a snapshot file, and checks that this replica may restore it.
func (n *Node) openSnapshot(file *io.SectionReader) (*snapshot.File, error) {
	a, err := snapshot.Open(file)
	if err != nil {
		return nil, err
	}
	if err := n.config.checkArchive(a.Header); err != nil {
		return nil, err
	}
	if err := n.checkSnapshotFits(a); err != nil {
		return nil, err
	}
	if !n.current().m.Standing().MayDefineState() {
		return nil, errors.New("replica: restore snapshot: this replica may not become primary; stop it and try again")
	}
	return a, nil
}

// checkArchive returns an error unless this replica can restore a snapshot with the header h.
func (c *Config) checkArchive(h *pb.SnapshotHeader) error {
	switch {
	case h.GetGroupId() == 0 || len(h.GetSecret()) != secretSize:
		// Every snapshot file has both, and its log cannot be authenticated without the secret.
		return snapshot.ErrCorrupt
	case h.GetGroup() != c.Group:
		return fmt.Errorf("replica: restore snapshot: it belongs to group %q, not to %q", h.GetGroup(), c.Group)
	case h.GetProtocol() > c.Protocol:
		return incompatibleFormat(format.CheckProtocol("the snapshot's protocol is", h.GetProtocol(), c.Protocol))
	case h.Versions != nil && !member.VersionsCompatible(c.Versions.String(), h.GetVersions()):
		// This release might misread the state. A file that names no versions cannot be checked.
		return fmt.Errorf("replica: restore snapshot: it has the service versions %q, but this replica has %q; "+
			"run a compatible release", h.GetVersions(), c.Versions.String())
	}
	return nil
}
