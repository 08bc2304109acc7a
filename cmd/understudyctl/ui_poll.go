package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/replica"
)

const (
	pageMaxAge     = 500 * time.Millisecond // how long browsers share one result
	pageMaxWait    = 400 * time.Millisecond // how long a request waits for the list, and then for the groups
	maxPageQueries = 64                     // groups that are queried at a time
)

// overview is the data of the status page. Its scripts describe it in types.d.ts.
type overview struct {
	Notices notices // about the store, and not about one group
	Groups  []pageGroup
}

// pageGroup is what the status page shows of a group.
type pageGroup struct {
	*groupStatus
	At      time.Time     // when the query ended; zero until the first one has
	Age     time.Duration // the time since At, because the browser's clock may differ
	Listed  bool          // false for a name that only the page's address has
	Notices notices

	// These are the primary's.
	Tasks       []pageTask
	BlockedKeys []pageBlockedKey
}

// pageTask and pageBlockedKey replace the stored key of the status that they embed.
type (
	pageTask struct {
		replica.TaskStatus
		LastErrorKey *pageKey
	}
	pageBlockedKey struct {
		replica.BlockedKey
		Key *pageKey
	}
)

// A poller collects the data of the status page on demand, so a page that nobody watches causes no
// load. It queries each group separately, and never waits long for one. A hung replica thus makes
// only the data of its own group older.
type poller struct {
	cluster *cluster
	names   []string      // empty for all groups in the store
	queries chan struct{} // has an element for each group that is being queried

	mu     sync.Mutex // guards the fields below, and those of each sample
	list   sample[groupNames]
	groups map[string]*sample[polledGroup]
}

// groupNames is the result of listing the store's groups.
type groupNames struct {
	names []string // the last known ones if err is set
	err   error
}

// polledGroup is the result of querying a group. Only its record is modified afterwards.
type polledGroup struct {
	status    *groupStatus
	storeErr  error    // why status comes from the replicas alone
	addresses []string // the last known peer addresses, for use without the store

	record *sample[groupRecord] // continues from one query to the next; guarded by poller.mu
}

// groupRecord is the result of reading a group's record.
type groupRecord struct {
	view election.State
	err  error
}

// A sample is the latest result of a query that may be slow.
type sample[T any] struct {
	value   T
	at      time.Time     // zero until the first query has ended
	running chan struct{} // closed when the current query ends; nil if there is none
}

// refresh replaces the value with the result of query in the background, unless the value is recent
// or a query is running. The caller must hold mu.
func (s *sample[T]) refresh(mu *sync.Mutex, query func(previous T) T) {
	if s.running != nil || time.Since(s.at) < pageMaxAge {
		return
	}

	s.running = make(chan struct{})
	previous := s.value
	go func() {
		value := query(previous)

		mu.Lock()
		defer mu.Unlock()
		close(s.running)
		*s = sample[T]{value: value, at: time.Now()}
	}()
}

func newPoller(c *cluster, names []string) *poller {
	return &poller{cluster: c, names: names, queries: make(chan struct{}, maxPageQueries),
		groups: map[string]*sample[polledGroup]{}}
}

// checkShown returns an error unless the page may show a group of the given name.
func (p *poller) checkShown(name string) error {
	if err := election.ValidName(name); err != nil {
		return fmt.Errorf("invalid group name %q: %w", name, err)
	}
	if len(p.names) > 0 && !slices.Contains(p.names, name) {
		return fmt.Errorf("the page does not show the group %q; add it to the arguments of understudyctl ui", name)
	}
	return nil
}

// poll returns the latest data of all groups. selected is empty, or the name in the page's address.
// If that is no group, its notice says what the command status would. The queries end with ctx.
func (p *poller) poll(ctx context.Context, selected string) (o overview) {
	list, isKnown := p.listGroups(ctx)
	switch {
	case !isKnown:
		o.Notices.add(severityNote, "waiting for the store to list the groups")
	case list.err != nil:
		o.Notices.add(severityProblem, "cannot read the store: %v; check that it runs, and the flag --etcd or "+
			"--kubernetes; until then, the page knows only the groups that it has seen", list.err)
	case len(list.names) == 0 && p.cluster.isDev:
		o.Notices.add(severityNote, "the store has no groups yet; a service with -dev appears here once it has "+
			"started, and any other waits for understudyctl create GROUP")
	case len(list.names) == 0:
		// A replica that waits for create leaves no trace in the store.
		o.Notices.add(severityNote, "the store has no groups; if it has lost them, run understudyctl reattach or "+
			"snapshot restore; the replicas of a new group wait for understudyctl create GROUP, unless they have -dev")
	}

	names := slices.Clone(list.names)
	if selected != "" && !slices.Contains(names, selected) {
		names = append(names, selected)
	}
	awaitBriefly(p.refreshGroups(ctx, names))

	p.mu.Lock()
	defer p.mu.Unlock()
	for i, name := range names {
		g := newPageGroup(name, p.groups[name])
		g.Listed = i < len(list.names)
		o.Groups = append(o.Groups, g)
	}
	return o
}

// listGroups returns the groups of the page, and false if the store has yet to answer or fail.
func (p *poller) listGroups(ctx context.Context) (_ groupNames, isKnown bool) {
	if len(p.names) > 0 {
		return groupNames{names: p.names}, true
	}

	p.mu.Lock()
	p.list.refresh(&p.mu, func(previous groupNames) groupNames {
		names, err := p.cluster.listGroups(ctx)
		if err != nil {
			names = previous.names
		}
		return groupNames{names, err}
	})
	running := p.list.running
	p.mu.Unlock()
	awaitBriefly([]chan struct{}{running})

	p.mu.Lock()
	defer p.mu.Unlock()
	return p.list.value, !p.list.at.IsZero()
}

// refreshGroups starts the queries that are due, and returns the channels of the running ones.
func (p *poller) refreshGroups(ctx context.Context, names []string) (running []chan struct{}) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, name := range names {
		if p.groups[name] == nil {
			p.groups[name] = new(sample[polledGroup])
		}
		s := p.groups[name]
		s.refresh(&p.mu, func(previous polledGroup) polledGroup {
			return p.queryGroup(ctx, name, previous)
		})
		running = append(running, s.running)
	}

	// Forget the names that no browser asks for. The others are recent now, or are being queried.
	maps.DeleteFunc(p.groups, func(_ string, s *sample[polledGroup]) bool {
		return s.running == nil && time.Since(s.at) > time.Minute
	})
	return running
}

// awaitBriefly waits for up to pageMaxWait until each channel is closed or nil.
func awaitBriefly(running []chan struct{}) {
	timeout := time.After(pageMaxWait)
	for _, ended := range running {
		if ended == nil {
			continue
		}
		select {
		case <-ended:
		case <-timeout:
			return
		}
	}
}

// readRecord returns the latest result of reading a group's record. If mayUsePrevious is set, it
// does not wait long for the store, whose timeout would otherwise delay the replicas' answers.
func (p *poller) readRecord(ctx context.Context, name string, s *sample[groupRecord], mayUsePrevious bool) groupRecord {
	p.mu.Lock()
	s.refresh(&p.mu, func(groupRecord) groupRecord {
		ctx, cancel := context.WithTimeout(ctx, p.cluster.timeout)
		defer cancel()
		view, err := p.cluster.group(name).read(ctx)
		if errors.Is(err, errReadGroup) {
			err = fmt.Errorf("%w; check that the store runs, and the flag --etcd or --kubernetes", err)
		}
		return groupRecord{view, err}
	})
	running := s.running
	p.mu.Unlock()

	if mayUsePrevious {
		awaitBriefly([]chan struct{}{running})
	} else if running != nil {
		<-running
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	return s.value
}

// queryGroup does what the command status does. If the store fails, it does what that command does
// with --address. A group that cannot be queried has unknown health.
func (p *poller) queryGroup(ctx context.Context, name string, previous polledGroup) polledGroup {
	p.queries <- struct{}{}
	defer func() { <-p.queries }()

	if err := p.checkShown(name); err != nil {
		return polledGroup{status: unknownGroup(name, err)}
	}
	g := polledGroup{addresses: previous.addresses, record: cmp.Or(previous.record, new(sample[groupRecord]))}
	record := p.readRecord(ctx, name, g.record, g.addresses != nil)

	ctx, cancel := context.WithTimeout(ctx, p.cluster.timeout)
	defer cancel()
	var directErr error
	if record.err == nil {
		g.status = p.cluster.group(name).queryReplicas(ctx, record.view)
	} else if g.addresses != nil {
		g.status, directErr = p.cluster.group(name).collectByAddress(ctx, g.addresses)
	}
	if g.status == nil {
		g.status = unknownGroup(name, errors.Join(record.err, directErr))
		return g
	}
	g.storeErr = record.err

	var current []string
	for _, r := range g.status.Replicas {
		if r.PeerAddr != "" {
			current = append(current, r.PeerAddr)
		}
	}
	if current != nil {
		g.addresses = current
	}
	return g
}

// newPageGroup converts the latest sample of a group, which may be nil.
func newPageGroup(name string, s *sample[polledGroup]) (g pageGroup) {
	// at is zero until the group's first query has ended.
	if s == nil || s.at.IsZero() {
		g.groupStatus = &groupStatus{Group: name, Health: unknown}
		g.Notices.add(severityNote, "waiting for the store and the replicas to answer")
		return g
	}

	g = pageGroup{groupStatus: s.value.status, At: s.at, Age: time.Since(s.at)}
	// If the store has failed, the status is from the replicas at their last known addresses.
	if err := s.value.storeErr; err != nil {
		g.Notices.add(severityWarning, "%v", err)
	}

	// The page shows figures in cards of their own, so omit the notices that only repeat them.
	isOnACard := func(n notice) bool { return n.Severity == severityFigure }
	g.Notices = append(g.Notices, slices.DeleteFunc(g.notices(), isOnACard)...)

	// newest is the status from the latest epoch, preferably the primary's, or nil if no replica
	// has responded. newPageKey splits a stored key into parts that the page can show.
	newest := cmp.Or(g.newest(), new(replica.Status))
	for _, t := range newest.Tasks {
		g.Tasks = append(g.Tasks, pageTask{t, newPageKey(t.LastErrorKey)})
	}
	for _, k := range newest.BlockedKeys {
		g.BlockedKeys = append(g.BlockedKeys, pageBlockedKey{k, newPageKey(k.Key)})
	}
	return g
}
