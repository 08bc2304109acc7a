package transport

import (
	"context"
	"io"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/locator"
	"github.com/understudy-rpc/understudy/internal/logs"
)

// dialCounter counts the store clients that were opened and closed.
type dialCounter struct{ opened, closed atomic.Int32 }

func (d *dialCounter) stores(below func() election.Election) *stores {
	return &stores{open: map[storeKey]*store{}, dial: func(
		locator.Target, locator.Credentials, *logs.Logger,
	) (election.Election, io.Closer, error) {
		d.opened.Add(1)
		return below(), closer(func() error { d.closed.Add(1); return nil }), nil
	}}
}

// Users with the same target and credentials share a client until the last one frees it.
func TestConnectionsShareEtcdClient(t *testing.T) {
	t.Parallel()
	d := &dialCounter{}
	group := memory.NewStore()
	all := d.stores(func() election.Election { return group.Client("greeter") })
	targets := []locator.Target{
		{Endpoints: []string{"a:1", "b:1"}, Group: "greeter"},
		{Endpoints: []string{"a:1", "b:1"}, Group: "greeter"},
		{Endpoints: []string{"a:1"}, Group: "greeter"},
		{Endpoints: []string{"a:1", "b:1"}, Group: "other"},
	}
	var leave []io.Closer
	for _, to := range targets {
		_, c, err := all.acquire(to, locator.Credentials{}, nil)
		if err != nil {
			t.Fatal(err)
		}
		leave = append(leave, c)
	}
	for i, want := range []struct{ opened, closed int32 }{{3, 0}, {3, 1}, {3, 2}, {3, 3}} {
		for range 2 { // Close is idempotent
			if err := leave[i].Close(); err != nil {
				t.Fatal(err)
			}
		}
		if opened, closed := d.opened.Load(), d.closed.Load(); opened != want.opened || closed != want.closed {
			t.Errorf("after %d frees: opened %d, closed %d; want %+v", i+1, opened, closed, want)
		}
	}
	_, other, _ := all.acquire(targets[0], locator.Credentials{Username: "other", Password: "else"}, nil)
	defer func() { _ = other.Close() }()
	if d.opened.Load() != 4 || len(all.open) != 1 {
		t.Errorf("with other credentials: opened %d, want 4", d.opened.Load())
	}
	if _, c, _ := all.acquire(targets[0], locator.Credentials{}, nil); d.opened.Load() != 5 || c.Close() != nil ||
		len(all.open) != 1 {
		t.Errorf("after reacquiring: opened %d with %d in the pool, want 5 and 1", d.opened.Load(), len(all.open))
	}
}

// watchCounter counts the watches on the underlying Election.
type watchCounter struct {
	election.Election
	began, running atomic.Int32
}

func (w *watchCounter) Watch(ctx context.Context) <-chan election.State {
	w.began.Add(1)
	w.running.Add(1)
	out := make(chan election.State)
	go func() {
		defer close(out)
		defer w.running.Add(-1)
		for s := range w.Election.Watch(ctx) {
			select {
			case out <- s:
			case <-ctx.Done():
			}
		}
	}()
	return out
}

// Each watcher gets its own copy of the State. The underlying watch stops with the last watcher and
// restarts with the next.
func TestWatchersShareOneWatch(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		group := memory.NewStore()
		below := &watchCounter{Election: group.Client("greeter")}
		e, c, _ := new(dialCounter).stores(func() election.Election { return below }).
			acquire(locator.Target{}, locator.Credentials{}, nil)
		defer c.Close()
		self, err := below.Register(t.Context(),
			election.Replica{Member: election.Member{Name: "a", Incarnation: 1}, Addr: "a:1"}, election.Member{})
		if err != nil {
			t.Fatal(err)
		}
		defer self.Close(t.Context())
		for round := range int32(2) {
			ctx, cancel := context.WithCancel(t.Context())
			first := e.Watch(ctx)
			<-first
			second := e.Watch(ctx)
			s := <-second
			if len(s.Replicas) != 1 || below.began.Load() != round+1 {
				t.Fatalf("round %d: got %+v and %d watches, want one replica and one watch per round",
					round, s, below.began.Load())
			}
			s.Replicas[0].Name = "mine"
			leaving, leave := context.WithCancel(ctx)
			if s := <-e.Watch(leaving); s.Replicas[0].Name != "a" {
				t.Errorf("a watcher saw another watcher's modification: %+v", s)
			}
			leave()
			synctest.Wait()
			if below.running.Load() != 1 {
				t.Error("the shared watch stopped while it still had watchers")
			}
			cancel()
			_, firstOpen := <-first
			_, secondOpen := <-second
			if firstOpen || secondOpen || below.running.Load() != 0 {
				t.Errorf("after cancel: channels open = %v, %v with %d watches; want none", firstOpen, secondOpen,
					below.running.Load())
			}
		}
	})
}

// Concurrent users acquire, watch and free one store. Run with the race detector.
func TestStorePoolIsSafeForConcurrentUse(t *testing.T) {
	t.Parallel()
	d := &dialCounter{}
	group := memory.NewStore()
	all := d.stores(func() election.Election { return group.Client("greeter") })
	var using sync.WaitGroup
	for range 8 {
		using.Go(func() {
			for range 100 {
				e, c, err := all.acquire(locator.Target{}, locator.Credentials{}, nil)
				if err != nil {
					t.Error(err)
					return
				}
				ctx, cancel := context.WithCancel(t.Context())
				states := e.Watch(ctx)
				<-states
				cancel()
				for range states { // wait for the watch to stop
				}
				_ = c.Close()
			}
		})
	}
	using.Wait()
	if d.opened.Load() != d.closed.Load() || len(all.open) != 0 {
		t.Errorf("opened %d, closed %d, %d in the pool; want all closed",
			d.opened.Load(), d.closed.Load(), len(all.open))
	}
}
