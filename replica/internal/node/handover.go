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
const offerTimeout = time.Second

// Handover makes another replica the primary, and raises the level or protocol that raise sets.
func (n *Node) Handover(ctx context.Context, to string, raise election.Group) error {
	in := n.current()
	if in == nil {
		return errors.New("replica: Handover: it isn't served yet")
	}
	l := in.m.Leads()
	if l == nil {
		return fmt.Errorf("replica: Handover: %s isn't the primary; as it knows, %q is", n.config.Name,
			in.m.Status().Primary)
	}
	done := make(chan error, 1)
	in.goes(func() { done <- (&reign{in, l}).handOver(ctx, to, raise) })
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
func (re *reign) handOver(ctx context.Context, name string, raise election.Group) error {
	if err := re.l.Succession.MayRaise(raise.Protocol); err != nil {
		return err
	}
	to, err := re.l.Succession.Successor(ctx, name)
	if err != nil {
		return err
	}
	seen, err := re.in.n.store.Read(ctx) // before calls wait
	if err == nil {
		err = seen.MayHandOver(to, 1, raise)
	}
	if err != nil {
		re.l.Succession.Keep()
		return err
	}
	if _, ok := ctx.Deadline(); !ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, offerTimeout, errOffer)
		defer cancel()
	}
	began := re.in.n.clock()
	first, err := re.l.Succession.Offer(ctx, false)
	if err != nil {
		return err
	}
	re.in.log.Info("hands over", "to", to.String(), "epoch", uint64(re.l.Epoch), "firstOrderNumThere", uint64(first),
		"heldAfter", re.in.n.clock()-began)
	return re.settle(re.offer(re.l.Reign, seen, to, first, false, raise))
}

var errOffer = fmt.Errorf("replica: a turn hasn't ended within %v, or the in-sync replicas didn't hold what was "+
	"ordered", offerTimeout)

// offer asks the store to make a successor primary, while this one has authority.
func (re *reign) offer(
	ctx context.Context, seen election.State, to election.Member, first orderstate.OrderNum, leaves bool,
	raise election.Group,
) error {
	ctx, cancel := re.underAuthority(ctx)
	defer cancel()
	for {
		_, err := re.in.n.store.Handover(ctx, seen, to, uint64(first), leaves, raise)
		if !errors.Is(err, election.ErrMoved) {
			return err
		}
		if seen, err = re.in.n.store.Read(ctx); err != nil {
			return err
		}
	}
}

// settle makes certain what became of a handover. Until then this primary orders nothing: it may
// have none of its orderNums left.
func (re *reign) settle(err error) error {
	for unknown := err; ; {
		switch {
		case re.l.Reign.Err() != nil: // the successor was faster to say it
			return nil
		case err == nil || errors.Is(err, election.ErrDeposed):
			re.l.Succession.Deposed()
			return nil
		case !election.IsUnknown(unknown):
			re.l.Succession.Keep()
			return err
		}
		// That changes nothing, and so does the handover from then on.
		if err = re.add(re.in.self); err == nil {
			re.l.Succession.Keep()
			return fmt.Errorf("replica: it hasn't taken place: %w", unknown)
		}
		select {
		case <-time.After(member.Reconnect / 2):
		case <-re.l.Reign.Done():
		}
	}
}

// resigns hands over before this replica goes, if it leads. Whatever becomes of that, it orders
// nothing more: who takes over without it asks the others.
//
// While mayWait reports true, the timeout is suspended during a side effect: the backups wait for
// its result too, and a successor would have to repeat it.
func (in *incarnation) resigns(mayWait func() bool) {
	l := in.m.Leads()
	if l == nil {
		return
	}
	l.Succession.Leaves()
	ctx, cancel := withIdleTimeout(in.ctx, member.Silence, func() bool { return mayWait() && in.m.InSideEffect() })
	defer cancel()
	reading, stop := context.WithTimeout(ctx, member.Silence/2)
	defer stop()
	seen, err := in.n.store.Read(reading)
	first, offerErr := l.Succession.Offer(ctx, true)
	to, heirErr := l.Succession.Heir()
	if err = errors.Join(err, offerErr, heirErr); err == nil {
		leaves := !in.keepsFormer(seen, in.m.Status().InSync)
		err = (&reign{in, l}).offer(ctx, seen, to, first, leaves, election.Group{})
	}
	if err != nil {
		in.log.Info("goes without handing over", "error", err)
		return
	}
	in.log.Info("has handed over, and goes", "to", to.String())
}
