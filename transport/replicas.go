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
type listing struct {
	publish func([]route.Address) error

	mu  sync.Mutex // held while gRPC is told
	all map[*client.Source]map[string]client.Address
}

// tells publishes what a source says of the replicas; nil: nothing any more. The newest connection
// that one of the sources wants is made.
func (l *listing) tells(src *client.Source, addrs map[string]client.Address) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.all == nil {
		l.all = map[*client.Source]map[string]client.Address{}
	}
	if addrs == nil {
		delete(l.all, src)
		return nil
	}
	l.all[src] = addrs
	var all []route.Address
	for name, a := range addrs {
		for _, others := range l.all {
			if b := others[name]; b.Addr == a.Addr {
				a.Connection = max(a.Connection, b.Connection)
			}
		}
		all = append(all, route.Address(a))
	}
	slices.SortFunc(all, func(a, b route.Address) int { return cmp.Compare(a.Name, b.Name) })
	return l.publish(all)
}

// follow tells gRPC the replicas until ctx ends, and keeps a stream of the source to each.
func (c *groupConn) follow(ctx context.Context, src *client.Source, elect election.Election) {
	defer func() { _ = c.listing.tells(src, nil) }()
	var seen election.State
	var told map[string]client.Address
	var toldGroup uint64
	views := elect.Watch(ctx)
	for {
		select {
		case view, ok := <-views:
			if !ok {
				views = nil
				continue
			}
			believed, err := src.Viewed(view)
			if err != nil {
				c.life.fail(err)
			}
			if !believed || err != nil {
				continue
			}
			seen = view
		case <-src.Stale():
		case <-ctx.Done():
			if views != nil {
				for range views { // until the watch has ended
				}
			}
			return
		}
		addrs := src.Addresses(seen)
		group := src.Group()
		if seen.Revision == 0 || told != nil && maps.Equal(addrs, told) && group == toldGroup {
			continue
		}
		if err := c.listing.tells(src, addrs); err != nil {
			c.cfg.log.Error("gRPC refused the replicas", "err", err)
		}
		if !c.life.hasPolicy() {
			c.life.fail(errPolicy)
			continue
		}
		for _, l := range src.Relink(addrs) {
			c.work.Go(func() {
				if src == c.source {
					select {
					case <-c.life.called: // a session that nobody uses would only be waited for (R12.2)
					case <-l.Ctx.Done():
						return
					}
				}
				c.keep(l)
			})
		}
		told, toldGroup = addrs, group
	}
}
