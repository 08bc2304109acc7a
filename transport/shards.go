package transport

import (
	"context"
	"maps"
	"net/url"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/backoff"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/transport/internal/route"
)

// CallGroup sends a call without keys to one group of a sharded service. name is an element of
// [Groups], or the name of a group. The call sees only that group's keys. Without the option it
// fails with FailedPrecondition, unless one group owns all slots. It also fails if the service has
// no such group.
//
// The group fails a call that scans a table unless the scan covers what the caller expects: the
// slots that Groups listed, all slots that the named group has, or without the option the whole
// service. The code is Unavailable while some of its slots are moving or suspended, and otherwise
// FailedPrecondition.
//
// A call with keys needs no option, and is always executed by the group that owns them.
//
// To retry writing calls to all groups with an idempotency key, keep the list of groups. With
// another list, a group that has the key returns InvalidArgument, and the others run the call. A
// handler should scan before any side effect or nested call, because a later failure can be
// Unknown.
func CallGroup(name string) grpc.CallOption { return groupOption{scope: slot.Scope(name)} }

type groupOption struct {
	grpc.EmptyCallOption
	scope slot.Scope
}

// scopeOf returns the argument of CallGroup, or "".
func scopeOf(opts []grpc.CallOption) (scope slot.Scope) {
	for _, o := range opts {
		if o, ok := o.(groupOption); ok {
			scope = o.scope
		}
	}
	return scope
}

// declareScope puts the argument of CallGroup into the outgoing metadata. It removes any other
// value, such as one that a handler has received from its own caller.
func declareScope(ctx context.Context, opts []grpc.CallOption) context.Context {
	scope := scopeOf(opts)
	if scope == "" && metadata.ValueFromOutgoingContext(ctx, wire.GroupKey) == nil {
		return ctx
	}
	md, _ := metadata.FromOutgoingContext(ctx)
	md = metadata.Join(md) // not nil
	delete(md, wire.GroupKey)
	if scope != "" {
		group := scope.Group() // need not be ASCII
		md.Set(wire.GroupKey, url.PathEscape(group)+string(scope[len(group):]))
	}
	return metadata.NewOutgoingContext(ctx, md)
}

// Groups lists the groups that own slots of conn's service, for use with [CallGroup]. An unsharded
// service has one group. Each element is a group's name, a slash, and a digest of its slots, as in
// "bank.s1/5f0c3a9e41d7b268". If a scan succeeds in every group of one list, the scans have
// together covered every slot exactly once, although not at the same time. If one fails because
// slots have moved, call Groups again and start over.
//
// Groups connects if necessary, and waits until every group confirms the connection's shard map. It
// returns the errors of a call, and Unavailable if the map is still outdated when ctx or the
// default timeout ends. Do not call Groups in a replicated handler, because the result may differ
// between replicas; pass the list in the request instead.
func Groups(ctx context.Context, conn *grpc.ClientConn) ([]string, error) {
	// Connecting starts the resolver, which adds conn to serviceConns.
	conn.Connect()
	found, ok := serviceConns.Load(conn)
	if conn.GetState() == connectivity.Shutdown {
		return nil, statusClosing()
	} else if !ok { // conn was not dialed with this package's resolver
		return nil, statusMisused(route.ErrNoResolver)
	}

	c := found.(*serviceConn)
	ctx, stop := c.withDefaultTimeout(ctx)
	defer stop()
	if err := c.connect(ctx, conn); err != nil { // waits for the first list of replicas
		return nil, err
	}

	// While slots move, the groups disagree with the map, and a scan would miss or repeat some.
	delays := backoff.Exponential{Base: minMovedBackoff, Max: maxMovedBackoff}
	for {
		t := c.currentTable()
		groups, err := t.confirm(ctx)
		if status.Code(err) != codes.Unavailable {
			return groups, err
		}
		select {
		case <-time.After(delays.Next()):
		case <-t.replaced:
		case <-ctx.Done():
			return nil, err
		}
	}
}

// confirm returns the scope of each group that has slots, if all of them agree with the map.
func (m *shardMap) confirm(ctx context.Context) (scopes []string, _ error) {
	for _, g := range m.owners {
		var slots slot.Set
		for id, owner := range m.Owners {
			if m.groups[owner] == g {
				slots.Add(slot.ID(id))
			}
		}
		if digest, err := g.readSlots(ctx); err != nil {
			return nil, err
		} else if digest != slots.Digest() {
			return nil, statusOutdatedMap(g.name)
		}
		scopes = append(scopes, string(slot.NewScope(g.name, &slots)))
	}
	return scopes, nil
}

// readSlots asks the group's primary for the digest of its slots.
func (c *groupConn) readSlots(ctx context.Context) (string, error) {
	c.start()
	c.markCalled()
	if _, err := c.client.Open(ctx); err != nil {
		return "", c.statusOf(ctx, err)
	}
	ctx, cancel := context.WithTimeout(ctx, seedTimeout) // the primary may have failed silently
	defer cancel()
	stream, err := c.openView(ctx, &route.Choice{Group: c.id, Replica: c.client.Primary()},
		&pb.ViewRequest{Group: c.name, Slots: true})
	var view *pb.ViewResponse
	if err == nil {
		view, err = stream.Recv()
	}
	if err != nil && ctx.Err() != nil {
		err = statusOutdatedMap(c.name)
	}
	return view.GetSlots(), err
}

// A routingTable is a connection's immutable view of where the slots are. It only selects a call's
// next destination: the groups decide whether they own a slot.
type routingTable struct {
	*shardMap
	// hints holds the moves that groups have reported since the map was received, by slot. They
	// keep a slot available while the map cannot be read or written.
	hints map[int]hint
}

// shardMap is an election.ShardMap with the connections to its groups.
type shardMap struct {
	election.ShardMap
	groups   []*groupConn  // parallel to ShardMap.Groups
	owners   []*groupConn  // the groups that have slots
	replaced chan struct{} // closed when another map arrives
}

type hint struct {
	to         *groupConn
	generation uint64
}

// owner returns the group to which calls for a slot are sent.
func (t *routingTable) owner(slot int) *groupConn {
	if h, ok := t.hints[slot]; ok {
		return h.to
	}
	return t.groups[t.Owners[slot]]
}

// routesTo reports whether g is the owner of any slot.
func (t *routingTable) routesTo(g *groupConn) bool {
	for _, h := range t.hints {
		if h.to == g {
			return true
		}
	}
	return slices.Contains(t.owners, g)
}

// soleOwner returns the group that has all slots, or nil.
func (t *routingTable) soleOwner() *groupConn {
	if len(t.owners) == 1 && len(t.hints) == 0 {
		return t.owners[0]
	}
	return nil
}

// isSharded reports whether the connection has received a shard map or a Moved reply. Once true,
// it stays true.
func (c *serviceConn) isSharded() bool { return c.table.Load() != nil }

// currentTable returns the routing table. In that of an unsharded service, one group has all slots.
func (c *serviceConn) currentTable() *routingTable {
	if t := c.table.Load(); t != nil {
		return t
	}
	return c.unsharded
}

// noOwners assigns every slot to the first group. It is never modified.
var noOwners = make([]uint8, election.Slots)

func newUnshardedTable(home *groupConn) *routingTable {
	only := []*groupConn{home}
	return &routingTable{shardMap: &shardMap{ShardMap: election.ShardMap{Owners: noOwners}, groups: only, owners: only,
		replaced: make(chan struct{})}}
}

// observeMap adopts the store's map, whatever its version: one that was rebuilt after the loss of
// the store starts from 1 again. A store without a map leaves the last one in use.
func (c *serviceConn) observeMap(m election.ShardMap) {
	c.mu.Lock()
	defer c.mu.Unlock()

	old := c.currentTable()
	if m.IsZero() || m.Equal(old.ShardMap) {
		return
	}

	// Replace the routing table, including the moves learned from redirections. m.Owners has the
	// index of each slot's group. Closing old.replaced wakes the calls that wait for a moving slot.
	next := &shardMap{ShardMap: m, replaced: make(chan struct{})}
	for i, name := range m.Groups {
		next.groups = append(next.groups, c.groupLocked(name))
		if slices.Contains(m.Owners, uint8(i)) {
			next.owners = append(next.owners, next.groups[i])
		}
	}
	c.table.Store(&routingTable{shardMap: next})
	close(old.replaced)

	// Close the groups that have left the map once their calls have ended. The home group, which
	// has the dial target's name, stays open, because its record holds the map. A connection that
	// is closing must start no more goroutines.
	for name, g := range c.byName {
		if slices.Contains(m.Groups, name) {
			continue
		}
		// A group that is added again may have been re-created, so it gets a new connection.
		delete(c.byName, name)
		if g != c.home && c.lifecycle.ctx.Err() == nil {
			c.work.Go(g.closeWhenIdle)
		}
	}
}

// watchShards watches the record of every group in the map. A connection that gets its records from
// replicas need not, because they do.
func (c *serviceConn) watchShards() {
	if c.cfg.seeds != nil || c.cfg.forwarding {
		return
	}
	for _, g := range c.currentTable().groups {
		g.watch()
	}
}

// addHint records that a group has ceded a slot, unless the map has changed since the call was
// routed with seen, or a later move is known.
func (c *serviceConn) addHint(seen *routingTable, slot int, to string, generation uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	t := c.currentTable()
	if t.shardMap != seen.shardMap || generation <= t.hints[slot].generation {
		return
	}

	// The name comes from a reply. It must neither redirect calls to another service, nor make the
	// client open connections without limit.
	exceedsLimit := c.byName[to] == nil && len(c.byName) >= maxGroupConns
	if !c.isServiceGroup(to) || exceedsLimit {
		return
	}

	next := &routingTable{shardMap: t.shardMap, hints: map[int]hint{}}
	maps.Copy(next.hints, t.hints)
	next.hints[slot] = hint{c.groupLocked(to), generation}
	c.table.Store(next)
}

// maxGroupConns bounds the groups to which hints can lead a connection.
const maxGroupConns = 2 * election.MaxShards

// isServiceGroup reports whether a group of this name can be a shard of the service.
func (c *serviceConn) isServiceGroup(name string) bool {
	if name == c.home.name {
		return true
	}
	return strings.HasPrefix(name, c.home.name+".") && election.ValidName(name) == nil
}

// group returns the connection to the named group, which need not be in the map.
func (c *serviceConn) group(name string) *groupConn {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.groupLocked(name)
}

func (c *serviceConn) groupLocked(name string) *groupConn {
	g := c.byName[name]
	if g == nil {
		g = c.addGroup()
		g.name = name
		c.byName[name] = g
	}
	return g
}

// idleGroupTimeout is how long the connection to a group that has left the map stays open after
// its last call.
const idleGroupTimeout = 10 * time.Second

// closeWhenIdle closes the connection to a group that has left the map. Calls that were sent to the
// group keep it open, because they must not go elsewhere without its reply.
//
// The group is idle once no call has begun for a whole interval, and all calls have ended.
func (c *groupConn) closeWhenIdle() {
	for seen := int64(-1); ; {
		select {
		case <-time.After(idleGroupTimeout):
		case <-c.ctx.Done():
			return
		}
		began := c.began.Load()
		if began == seen && c.ended.Load() == began {
			break
		}
		seen = began
	}
	c.closeSession()
	c.mu.Lock()
	c.cancel()
	c.closedStats.add(c.client)
	delete(c.open, c.id)
	c.mu.Unlock()
	c.watchers.Wait()
	c.addresses.remove(c.id)
	c.closeStore()
}
