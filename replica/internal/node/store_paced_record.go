package node

import (
	"context"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/storeguard"
)

// Clients may cause clientReadBurst reads of a record at once, and then one per clientReadInterval.
const (
	clientReadBurst    = 10
	clientReadInterval = 100 * time.Millisecond
)

// A pacedRecord is a server.Directory that limits the reads that clients cause, because they may be
// anonymous and the group needs the store to fail over. Above the limit, clients wait and share a
// read. That read starts after they have asked, so it is as current as one of their own.
type pacedRecord struct {
	n     *Node
	store *storeguard.Store

	mu     sync.Mutex    // guards the fields below
	next   *sharedRead   // has not started; nil if no client is waiting
	idleAt time.Duration // when the whole burst is available again
}

type sharedRead struct {
	done chan struct{} // closed when view and err are set
	view election.State
	err  error
}

func (n *Node) newPacedRecord(store *storeguard.Store) *pacedRecord {
	return &pacedRecord{n: n, store: store, idleAt: n.clock()}
}

// Latest implements server.Directory.
func (r *pacedRecord) Latest() (election.State, <-chan struct{}) { return r.store.Latest() }

// Read implements server.Directory. The caller must not modify the result.
func (r *pacedRecord) Read(ctx context.Context) (election.State, error) {
	read := r.schedule(r.n.clock())
	select {
	case <-read.done:
		return read.view, read.err
	case <-ctx.Done():
		return election.State{}, ctx.Err()
	}
}

// schedule returns the next read to start. All waiting clients share it. Each read moves idleAt one
// interval ahead, and is delayed by as much as idleAt is more than a whole burst ahead of now.
func (r *pacedRecord) schedule(now time.Duration) *sharedRead {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.next == nil {
		r.next = &sharedRead{done: make(chan struct{})}
		r.idleAt = max(r.idleAt, now) + clientReadInterval
		go r.run(r.next, r.idleAt-now-clientReadBurst*clientReadInterval)
	}
	return r.next
}

// run performs read after delay. It clears r.next first, because a client that asks during the read
// needs a later one.
func (r *pacedRecord) run(read *sharedRead, delay time.Duration) {
	defer close(read.done)
	ctx, cancel := r.n.untilStopped()
	defer cancel()
	closedWithin(delay, ctx.Done())
	r.mu.Lock()
	r.next = nil
	r.mu.Unlock()
	read.view, read.err = r.store.ReadOnce(ctx)
}

// untilStopped returns a context that is canceled when the node has stopped.
func (n *Node) untilStopped() (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(context.Background())
	go func() {
		defer cancel()
		select {
		case <-n.stopped:
		case <-ctx.Done():
		}
	}()
	return ctx, cancel
}
