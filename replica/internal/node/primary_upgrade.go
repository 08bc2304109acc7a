package node

import (
	"context"
	"errors"
	"fmt"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
)

// Upgrade activates a protocol. It hands over, unless this primary has no in-sync backup.
func (n *Node) Upgrade(ctx context.Context, protocol uint32) error {
	var primary *member.Primary
	in := n.current()
	if in != nil {
		primary = in.m.ServingPrimary()
	}
	if primary == nil || len(in.m.Status().InSync) > 1 {
		return n.Handover(ctx, "", election.Group{Protocol: protocol})
	}

	// Once the record may have changed, the log must follow, even if the caller stops waiting.
	done := make(chan error, 1)
	in.spawn(func() { done <- (&primaryLoop{in, primary}).upgradeAlone(protocol) })
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return fmt.Errorf("replica: the upgrade may still complete: %w", context.Cause(ctx))
	}
}

// upgradeAlone raises the protocol in the group's record, and then in the log of this epoch. If the
// primary fails in between, the next one logs the activation.
func (p *primaryLoop) upgradeAlone(protocol uint32) error {
	upgrade := record.Upgrade{Protocol: protocol, ClientProtocol: wire.ClientProtocolOf(protocol)}
	if err := p.primary.CheckWritable(); err != nil {
		return err
	}
	if err := p.primary.Handover.CheckClientsSupport(upgrade.ClientProtocol); err != nil {
		return err
	}

	for {
		seen, err := p.in.n.store.Read(p.primary.Ctx)
		switch {
		case err != nil:
			return err
		case seen.Epoch != uint64(p.primary.Epoch):
			return member.ErrNotPrimary
		case seen.Group.Protocol >= protocol:
			return p.primary.Activate(seen.Group.Protocol)
		}

		// The next read shows whether a write with an unknown outcome has committed.
		err = p.in.n.store.Configure(p.primary.Ctx, seen, upgrade)
		mayRetry := errors.Is(err, election.ErrStaleView) || election.IsUnknown(err)
		if err != nil && !mayRetry {
			return err
		}
		if err != nil {
			closedWithin(member.RetryInterval, p.primary.Ctx.Done())
		}
	}
}
