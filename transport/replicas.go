package transport

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/transport/internal/route"
)

var errPolicy = errors.New(
	"transport: the ClientConn has another load-balancing policy: give the service config to WithServiceConfig, not " +
		"to grpc.WithDefaultServiceConfig; with NewResolver, add ConnOptions and omit grpc.WithDisableServiceConfig",
)

// listing is what gRPC is told of the replicas: what the sources say of them, together.
type addressPublisher struct {
	publish func([]route.Address) error

	mu  sync.Mutex // held while gRPC is told
	all map[*client.Client]map[string]client.Address
}

// tells publishes what a source says of the replicas; nil: nothing any more. The newest connection
// that one of the sources wants is made.
func (p *addressPublisher) update(cl *client.Client, addrs map[string]client.Address) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.all == nil {
		p.all = map[*client.Client]map[string]client.Address{}
	}
	if addrs == nil {
		delete(p.all, cl)
		return nil
	}
	p.all[cl] = addrs
	var all []route.Address
	for name, a := range addrs {
		for _, others := range p.all {
			if b := others[name]; b.Addr == a.Addr {
				a.Generation = max(a.Generation, b.Generation)
			}
		}
		all = append(all, route.Address(a))
	}
	slices.SortFunc(all, func(a, b route.Address) int { return cmp.Compare(a.Name, b.Name) })
	return p.publish(all)
}

// follow tells gRPC the replicas until ctx ends, and keeps a stream of the source to each.
func (c *groupConn) watchGroup(ctx context.Context, cl *client.Client, elect election.Election) {
	defer func() { _ = c.addresses.update(cl, nil) }()
	var seen election.State
	var published map[string]client.Address
	var publishedGroup uint64
	views := elect.Watch(ctx)
	for {
		select {
		case view, ok := <-views:
			if !ok {
				views = nil
				continue
			}
			trusted, err := cl.ObserveView(view)
			if err != nil {
				c.lifecycle.fail(err)
			}
			if !trusted || err != nil {
				continue
			}
			seen = view
		case <-cl.AddressesChanged():
		case <-ctx.Done():
			if views != nil {
				for range views { // until the watch has ended
				}
			}
			return
		}
		addrs := cl.Addresses(seen)
		group := cl.Group()
		if seen.Revision == 0 || published != nil && maps.Equal(addrs, published) && group == publishedGroup {
			continue
		}
		if err := c.addresses.update(cl, addrs); err != nil {
			c.cfg.log.Error("gRPC refused the replicas", "err", err)
		}
		if !c.lifecycle.hasPolicy() {
			c.lifecycle.fail(errPolicy)
			continue
		}
		for _, l := range cl.UpdateLinks(addrs) {
			c.work.Go(func() {
				if cl == c.client {
					select {
					case <-c.lifecycle.called: // a session that nobody uses would only be waited for (R12.2)
					case <-l.Ctx.Done():
						return
					}
				}
				c.maintainStream(l)
			})
		}
		published, publishedGroup = addrs, group
	}
}
