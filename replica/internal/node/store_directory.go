package node

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/storeguard"
	"github.com/understudy-rpc/understudy/replica/internal/core/frontend"
)

// directories holds the records of the service's other groups, and the one with its shard map. The
// replica keeps them through outages of the store.
type directories struct {
	own *pacedRecord // of the replica's group; constant

	mu      sync.Mutex
	watched map[string]*watchedRecord
}

type watchedRecord struct {
	*pacedRecord
	stop context.CancelFunc
}

// watchShards watches the shard map and the record of each group in it, until the replica stops.
// Forwarded calls and clients with seeds can then reach any shard while the store is down.
func (n *Node) watchShards() {
	service := n.directory(context.Background(), n.config.Service)
	for {
		view, changed := service.Latest()
		for _, name := range view.ShardMap.Groups {
			if name != n.group {
				n.watchRecord(name, view.ShardMap.Groups)
			}
		}
		select {
		case <-changed:
		case <-n.stopped:
			return
		}
	}
}

// directory returns the record with the given name, or nil if it does not belong to the service.
func (n *Node) directory(ctx context.Context, name string) frontend.Directory {
	if name == n.group {
		return n.directories.own
	}
	if name == n.config.Service {
		return n.watchRecord(name, nil)
	}
	service := n.directory(ctx, n.config.Service)
	view, _ := service.Latest()
	if !slices.Contains(view.ShardMap.Groups, name) { // the client may have a later map
		view, _ = service.Read(ctx)
		if !slices.Contains(view.ShardMap.Groups, name) {
			return nil
		}
	}
	return n.watchRecord(name, view.ShardMap.Groups)
}

// watchRecord returns a record that is watched until the replica stops. If shards is not nil, it
// stops watching the groups that are not listed.
func (n *Node) watchRecord(name string, shards []string) *pacedRecord {
	d := &n.directories
	d.mu.Lock()
	defer d.mu.Unlock()

	for other, r := range d.watched {
		if shards != nil && other != n.config.Service && !slices.Contains(shards, other) {
			r.stop()
			delete(d.watched, other)
		}
	}
	if r := d.watched[name]; r != nil {
		return r.pacedRecord
	}

	ctx, stop := n.untilStopped()
	record := n.config.Groups.Open(name, election.Config{RelistInterval: relistInterval(len(shards))})
	r := &watchedRecord{n.newPacedRecord(storeguard.New(record)), stop}
	if d.watched == nil {
		d.watched = map[string]*watchedRecord{}
	}
	d.watched[name] = r
	r.store.Watch(ctx) // updates Latest, whether or not the channel is read
	return r.pacedRecord
}

// relistInterval returns the election.Config.RelistInterval for the record of another shard. Every
// replica watches every shard, so with a constant interval the store's load would grow with the
// square of their number. Changes arrive through the watch, whatever the interval.
func relistInterval(shards int) time.Duration {
	return time.Duration(max(shards, 4)) * 1250 * time.Millisecond
}

// latestView returns the replica's latest view of a record of its service, or zero if it has none.
func (n *Node) latestView(name string) (view election.State) {
	if in := n.current(); name == n.group && in != nil {
		return in.m.View()
	}
	n.directories.mu.Lock()
	defer n.directories.mu.Unlock()
	if r := n.directories.watched[name]; r != nil {
		view, _ = r.Latest()
	}
	return view
}
