package transport

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/transport/internal/route"
)

var errPolicy = errors.New(
	"transport: the ClientConn has another load-balancing policy: give the service config to WithServiceConfig, not " +
		"to grpc.WithDefaultServiceConfig; with NewResolver, add ConnOptions and omit grpc.WithDisableServiceConfig",
)

// addressPublisher merges the replica addresses of a connection's clients and passes them to gRPC.
type addressPublisher struct {
	publish     func([]route.Address) error
	hasReplicas atomic.Bool // a list of replicas, not only a seed, is being or has been published

	mu             sync.Mutex // guards the fields below; held during publish
	all            map[*client.Client]map[string]client.Address
	replicas, seed []route.Address // as last published
}

// setSeed replaces the connection on which the group's record arrives.
func (p *addressPublisher) setSeed(a route.Address) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.seed = []route.Address{a}
	return p.publish(slices.Concat(p.replicas, p.seed))
}

// update publishes cl's addresses, each with the highest generation that any client has requested.
// A nil addrs unregisters cl.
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
	p.replicas = all
	p.hasReplicas.Store(true)
	return p.publish(slices.Concat(all, p.seed))
}

// watchGroup publishes the group's replicas and keeps a stream from cl to each, until ctx ends.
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
				for range views { // wait for the watch to stop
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
			c.cfg.log.Error("gRPC rejected replica addresses", "err", err)
		}
		if !c.lifecycle.hasPolicy() {
			c.lifecycle.fail(errPolicy)
			continue
		}
		for _, l := range cl.UpdateLinks(addrs) {
			c.work.Go(func() {
				if cl == c.client {
					select {
					case <-c.lifecycle.called: // wait for a call: even an unused session can delay a failover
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
