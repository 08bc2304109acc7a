package transport

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// maxChain is the maximum depth of nested calls across groups.
const maxChain = 16

// chain lists nested calls, each made by the handler of the one before; see wire.ChainKey.
type chain []string

// newChain returns the chain that ends with a handler's call to a group.
func newChain(handler context.Context, id string, to *callee) chain {
	return append(metadata.ValueFromIncomingContext(handler, wire.ChainKey), id+" "+to.name)
}

// check fails if the chain is too long or returns to a group that waits for it (the cycle detection
// rule). called is the ID of the last call's target.
//
// Each element is a call's ID, which starts with the ID of the calling group, then a space and the
// name of its target.
func (ch chain) check(method string, called uint64) error {
	prefix := strconv.FormatUint(called, 16) + "-"
	first := slices.IndexFunc(ch, func(call string) bool { return strings.HasPrefix(call, prefix) })
	if first < 0 && len(ch) <= maxChain {
		return nil
	}
	var groups []string
	for _, call := range ch[max(first, len(ch)-maxChain):] {
		_, name, _ := strings.Cut(call, " ")
		groups = append(groups, name)
	}
	if first >= 0 {
		groups = slices.Insert(groups, 0, groups[len(groups)-1])
	}
	return statusCallCycle(method, groups)
}

// attach puts the chain into the outgoing metadata, replacing one that the handler has forwarded.
func (ch chain) attach(ctx context.Context) context.Context {
	md, _ := metadata.FromOutgoingContext(ctx)
	if md == nil {
		md = metadata.MD{}
	}
	md[wire.ChainKey] = ch
	return metadata.NewOutgoingContext(ctx, md)
}

// outgoing describes the chain's last call.
func (ch chain) outgoing(to *callee, probe func(*pb.DeadlockProbe)) turn.Outgoing {
	o := turn.Outgoing{ID: ch[len(ch)-1], Target: to.name, Probe: probe}
	if len(ch) > 1 {
		o.Parent = ch[len(ch)-2]
	}
	return o
}

// beginReadCall returns the context for a call made by a read-only handler. Such a handler can
// block its group's writes, so its calls can deadlock too. Call done when the call has ended.
func (c *serviceConn) beginReadCall(
	ctx context.Context, t *turn.Turn, method string, conn *grpc.ClientConn, invoker grpc.UnaryInvoker,
) (_ context.Context, done func(), err error) {
	to, err := c.asCallee(conn, invoker)
	if err != nil {
		return nil, nil, err
	}
	connecting, stop := c.withDefaultTimeout(ctx)
	defer stop()
	if err := c.connect(connecting, conn); err != nil {
		return nil, nil, err
	}
	calls := newChain(ctx, fmt.Sprintf("%x-read-%x", t.Group, rand.Uint64()), to)
	c.startGroups()
	if err := c.checkChain(calls, method); err != nil {
		return nil, nil, err
	}
	return calls.attach(ctx), t.Track(calls.outgoing(to, c.sendProbe)), nil
}

// sendProbe sends a deadlock probe in each of this process's sessions. A group ignores a probe for
// a call that it does not have.
func (c *serviceConn) sendProbe(p *pb.DeadlockProbe) {
	for _, g := range c.openGroups() {
		g.client.SendDeadlockProbe(p)
	}
}

// checkChain is chain.check for a call to the service. A cycle through any shard counts, so that
// the result does not depend on where the slots are.
func (c *serviceConn) checkChain(ch chain, method string) error {
	for _, g := range c.currentTable().groups {
		if err := ch.check(method, g.client.Group()); err != nil {
			return err
		}
	}
	return nil
}

// startGroups starts to read the IDs of all groups, for checkChain.
func (c *serviceConn) startGroups() {
	for _, g := range c.currentTable().groups {
		g.start()
	}
}
