package node

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// offerTimeout limits how long a handover without a deadline blocks calls.
const handoverTimeout = time.Second

// Handover makes another replica the primary, and raises the level or protocol that raise sets.
func (n *Node) Handover(ctx context.Context, to string, raise election.Group) error {
	in := n.current()
	if in == nil {
		return errors.New("replica: Handover: it isn't served yet")
	}
	primary := in.m.ServingPrimary()
	if primary == nil {
		return fmt.Errorf("replica: Handover: %s isn't the primary; as it knows, %q is", n.config.Name,
			in.m.Status().Primary)
	}
	done := make(chan error, 1)
	in.spawn(func() { done <- (&primaryLoop{in, primary}).handOver(ctx, to, raise) })
	var err error
	select {
	case err = <-done:
	case <-ctx.Done():
		err = context.Cause(ctx)
	case <-in.ctx.Done():
		err = context.Cause(in.ctx)
	}
	if err == nil {
		err = n.Ready(ctx)
	}
	if err != nil {
		return fmt.Errorf("replica: Handover: %w", err)
	}
	return nil
}

// handOver hands over, and returns nil when another replica leads.
func (p *primaryLoop) handOver(ctx context.Context, name string, raise election.Group) error {
	if err := p.primary.Handover.CheckProtocolUpgrade(raise.Protocol); err != nil {
		return err
	}
	to, err := p.primary.Handover.AwaitSuccessor(ctx, name)
	if err != nil {
		return err
	}
	seen, err := p.in.n.store.Read(ctx) // before calls wait
	if err == nil {
		err = seen.CheckHandover(to, 1, raise)
	}
	if err != nil {
		p.primary.Handover.Abort()
		return err
	}
	if _, ok := ctx.Deadline(); !ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, handoverTimeout, errHandoverTimeout)
		defer cancel()
	}
	began := p.in.n.clock()
	first, err := p.primary.Handover.Offer(ctx, false)
	if err != nil {
		return err
	}
	p.in.log.Info("hands over", "to", to.String(), "epoch", uint64(p.primary.Epoch), "firstOrderNumThere", uint64(first),
		"heldAfter", p.in.n.clock()-began)
	return p.resolveHandover(p.commitHandover(p.primary.Ctx, seen, to, first, false, raise))
}

var errHandoverTimeout = fmt.Errorf("replica: a turn hasn't ended within %v, or the in-sync replicas didn't hold what was "+
	"ordered", handoverTimeout)

// offer asks the store to make a successor primary, while this one has authority.
func (p *primaryLoop) commitHandover(
	ctx context.Context, seen election.State, to election.Member, first orderstate.OrderNum, leaveInSync bool,
	raise election.Group,
) error {
	ctx, cancel := p.withLease(ctx)
	defer cancel()
	for {
		_, err := p.in.n.store.Handover(ctx, seen, to, uint64(first), leaveInSync, raise)
		if !errors.Is(err, election.ErrStaleView) {
			return err
		}
		if seen, err = p.in.n.store.Read(ctx); err != nil {
			return err
		}
	}
}

// settle makes certain what became of a handover. Until then this primary orders nothing: it may
// have none of its orderNums left.
func (p *primaryLoop) resolveHandover(err error) error {
	for unknown := err; ; {
		switch {
		case p.primary.Ctx.Err() != nil: // the successor was faster to say it
			return nil
		case err == nil || errors.Is(err, election.ErrDeposed):
			p.primary.Handover.StepDown()
			return nil
		case !election.IsUnknown(unknown):
			p.primary.Handover.Abort()
			return err
		}
		// That changes nothing, and so does the handover from then on.
		if err = p.addInSync(p.in.self); err == nil {
			p.primary.Handover.Abort()
			return fmt.Errorf("replica: it hasn't taken place: %w", unknown)
		}
		select {
		case <-time.After(member.ReconnectTimeout / 2):
		case <-p.primary.Ctx.Done():
		}
	}
}

// resigns hands over before this replica goes, if it leads. Whatever becomes of that, it orders
// nothing more: who takes over without it asks the others.
//
// While mayWait reports true, the timeout is suspended during a side effect: the backups wait for
// its result too, and a successor would have to repeat it.
func (in *incarnation) resign(mayWait func() bool) {
	primary := in.m.ServingPrimary()
	if primary == nil {
		return
	}
	primary.Handover.MarkStopping()
	ctx, cancel := withIdleTimeout(in.ctx, member.HeartbeatTimeout, func() bool { return mayWait() && in.m.InSideEffect() })
	defer cancel()
	readCtx, stop := context.WithTimeout(ctx, member.HeartbeatTimeout/2)
	defer stop()
	seen, err := in.n.store.Read(readCtx)
	first, offerErr := primary.Handover.Offer(ctx, true)
	to, successorErr := primary.Handover.Successor()
	if err = errors.Join(err, offerErr, successorErr); err == nil {
		leaveInSync := !in.mustRetainPrimary(seen, in.m.Status().InSync)
		err = (&primaryLoop{in, primary}).commitHandover(ctx, seen, to, first, leaveInSync, election.Group{})
	}
	if err != nil {
		in.log.Info("goes without handing over", "error", err)
		return
	}
	in.log.Info("has handed over, and goes", "to", to.String())
}
