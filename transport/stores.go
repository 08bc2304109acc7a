package transport

import (
	"context"
	"errors"
	"io"
	"strings"
	"sync"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/locator"
	"github.com/understudy-rpc/understudy/internal/logs"
)

// stores is a pool of handles to groups in etcd. ClientConns with the same target share one watch.
// Otherwise a failover would cost an etcd message and several wake-ups per ClientConn.
type stores struct {
	dial func(locator.Target, locator.Credentials, *logs.Logger) (election.Election, io.Closer, error) // must not block

	mu   sync.Mutex // guards open and store.users
	open map[storeKey]*store
}

// etcds is the process-wide pool. It is empty while no ClientConn is connected.
var etcds = stores{dial: dialEtcd, open: map[storeKey]*store{}}

// dialEtcd connects to the target's etcd endpoints.
func dialEtcd(t locator.Target, creds locator.Credentials, log *logs.Logger) (election.Election, io.Closer, error) {
	if len(t.Endpoints) == 0 {
		return nil, nil, errors.New("transport: the target has no etcd endpoints; add them or use WithSeeds")
	}
	conn, err := election.Connect(t.Endpoints, creds.TLS, creds.Username, creds.Password,
		election.WithPrefix(t.Prefix))
	if err != nil {
		return nil, nil, err
	}
	return conn.Open(t.Group, election.Config{Logger: log.Logger}), conn, nil
}

type storeKey struct {
	target string
	creds  locator.Credentials
}

type store struct {
	election.Election // Watch is overridden
	pool              *stores
	key               storeKey
	client            io.Closer
	redials           redials // shared by the store's users
	users             int     // guarded by stores.mu

	mu       sync.Mutex // guards the fields below
	watchers map[chan election.State]struct{}
	shared   *sharedWatch // nil without a watcher
}

// sharedWatch is the underlying watch that feeds all watchers of a store.
type sharedWatch struct {
	cancel context.CancelFunc
	ended  chan struct{} // closed when the watch has stopped
	newest election.State
}

// acquire returns the store for a target, dialing it if necessary, and a Closer that frees it.
// A store logs to the logger of the ClientConn that dialed it.
func (p *stores) acquire(
	t locator.Target, creds locator.Credentials, log *logs.Logger,
) (election.Election, io.Closer, error) {
	key := storeKey{strings.Join(t.Endpoints, ",") + "/" + t.Prefix + t.Group, creds}
	p.mu.Lock()
	defer p.mu.Unlock()
	s := p.open[key]
	if s == nil {
		e, client, err := p.dial(t, creds, log)
		if err != nil {
			return nil, nil, err
		}
		s = &store{Election: e, pool: p, key: key, client: client, watchers: map[chan election.State]struct{}{}}
		p.open[key] = s
	}
	s.users++
	return s, closer(sync.OnceValue(s.unref)), nil
}

type closer func() error

// Close implements io.Closer.
func (c closer) Close() error { return c() }

// diagnoser is an Election that can report why it is unreachable.
type diagnoser interface {
	Problem(context.Context) error
}

// Problem implements diagnoser by forwarding to the underlying Election.
func (s *store) Problem(ctx context.Context) error {
	if p, ok := s.Election.(diagnoser); ok {
		return p.Problem(ctx)
	}
	return nil
}

// watchReporter is an Election that can report at once why its Watch is failing.
type watchReporter interface{ WatchError() error }

// WatchError implements watchReporter by forwarding to the underlying Election.
func (s *store) WatchError() error {
	if r, ok := s.Election.(watchReporter); ok {
		return r.WatchError()
	}
	return nil
}

// unref drops one reference, and closes the client with the last one.
func (s *store) unref() error {
	s.pool.mu.Lock()
	s.users--
	last := s.users == 0
	if last {
		delete(s.pool.open, s.key)
	}
	s.pool.mu.Unlock()
	if !last {
		return nil
	}
	return s.client.Close()
}

// Watch implements election.Election. The first watcher starts the shared watch and the last one
// stops it. A later watcher first receives the cached State, even if etcd is unreachable. That
// State may be outdated, as any may be; newer ones follow.
func (s *store) Watch(ctx context.Context) <-chan election.State {
	out := make(chan election.State, 1)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.watchers[out] = struct{}{}
	if w := s.shared; w == nil {
		s.shared = s.watch()
	} else if w.newest.Revision != 0 {
		out <- w.newest.Clone()
	}
	context.AfterFunc(ctx, func() { s.unwatch(out) })
	return out
}

// watch starts the shared watch. The caller holds mu until it has stored the result in s.shared.
func (s *store) watch() *sharedWatch {
	ctx, cancel := context.WithCancel(context.Background())
	w := &sharedWatch{cancel: cancel, ended: make(chan struct{})}
	go func() {
		defer close(w.ended)
		for view := range s.Election.Watch(ctx) {
			s.broadcast(w, view)
		}
	}()
	return w
}

// broadcast sends view to every watcher, replacing any State that it has not received yet.
func (s *store) broadcast(w *sharedWatch, view election.State) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.shared != w { // w was stopped
		return
	}
	w.newest = view
	for out := range s.watchers {
		select {
		case <-out:
		default:
		}
		out <- view.Clone()
	}
}

// unwatch removes a watcher. The last watcher's channel is closed only after the shared watch has
// stopped, so that the client can then be closed.
func (s *store) unwatch(out chan election.State) {
	s.mu.Lock()
	delete(s.watchers, out)
	w := s.shared
	last := len(s.watchers) == 0
	if last {
		s.shared = nil
	}
	s.mu.Unlock()
	if last {
		w.cancel()
		<-w.ended
	}
	close(out)
}
