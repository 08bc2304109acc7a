package live

import (
	"context"
	"sync"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/orderstate"
)

// A broadcast consists of the live reads that follow one key of one topic. Those that have caught
// up and have the same position wait for one shared batch. One of them, the evaluator, listens and
// evaluates as it would alone, and the others copy its messages.
//
// Three rules keep the subscribers independent:
//   - A subscriber evaluates alone at first, which checks that its call may read the key.
//   - Errors are not shared. An evaluator that fails or is canceled passes its role to another.
//   - An evaluator waits neither for its client nor for its caller's other live reads.
type broadcast struct {
	line        Line // of the shared evaluations
	subscribers int  // guarded by Broadcasts.mu

	mu      sync.Mutex
	pending map[uint64]*sharedBatch // by the position that they follow
}

// A TopicKey identifies a broadcast.
type TopicKey struct {
	Topic any // a pointer, because two topics of one name may differ in their type or retention
	Key   string
}

// Broadcasts holds the broadcasts of one state. The zero value is empty. It is safe for concurrent
// use.
type Broadcasts struct {
	mu    sync.Mutex
	byKey map[TopicKey]*broadcast
}

// subscribe returns the broadcast of key. The caller must call unsubscribe.
func (all *Broadcasts) subscribe(key TopicKey) *broadcast {
	all.mu.Lock()
	defer all.mu.Unlock()
	if all.byKey == nil {
		all.byKey = map[TopicKey]*broadcast{}
	}

	b := all.byKey[key]
	if b == nil {
		b = &broadcast{line: make(Line, 1), pending: map[uint64]*sharedBatch{}}
		all.byKey[key] = b
	}
	b.subscribers++
	return b
}

func (all *Broadcasts) unsubscribe(key TopicKey) {
	all.mu.Lock()
	defer all.mu.Unlock()
	b := all.byKey[key]
	b.subscribers--
	if b.subscribers == 0 {
		delete(all.byKey, key)
	}
}

// A sharedBatch is the next batch of the subscribers at one position. Only they refer to it once it
// is ready, and each drops it before it sends. A slow client therefore retains only its own copy.
type sharedBatch struct {
	position  uint64
	waiters   int           // including the evaluator; guarded by broadcast.mu
	evaluator chan struct{} // a semaphore of capacity 1
	ready     chan struct{} // closed after the fields below are set

	messages   []proto.Message // never modified
	isComplete bool
	entry      orderstate.OrderNum
	evaluation uint64 // see Reader.evaluation
}

// join returns the pending batch that follows position. The caller must call leave.
func (b *broadcast) join(position uint64) *sharedBatch {
	b.mu.Lock()
	defer b.mu.Unlock()
	shared := b.pending[position]
	if shared == nil {
		shared = &sharedBatch{position: position, evaluator: make(chan struct{}, 1), ready: make(chan struct{})}
		b.pending[position] = shared
	}
	shared.waiters++
	return shared
}

func (b *broadcast) leave(shared *sharedBatch) {
	b.mu.Lock()
	defer b.mu.Unlock()
	shared.waiters--
	if shared.waiters == 0 && b.pending[shared.position] == shared {
		delete(b.pending, shared.position)
	}
}

// remove keeps further subscribers from joining a pending batch, and returns how many wait for it.
func (b *broadcast) remove(shared *sharedBatch) (waiters int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.pending, shared.position)
	return shared.waiters
}

// fillShared is like fillAlone for a subscriber of b that has caught up. It may leave the batch
// empty.
func (f *follower) fillShared(ctx context.Context, b *broadcast) error {
	if err := f.awaitWindow(); err != nil {
		return err
	}

	evaluationsBefore := f.counters.Evaluations.Load()
	shared := b.join(f.source.Position(f.batch.last))
	defer b.leave(shared)

	select {
	case shared.evaluator <- struct{}{}:
		return f.evaluateShared(ctx, b, shared)
	case <-shared.ready:
		// An evaluation that had already begun may have an older snapshot than this stream has
		// seen. Their entries cannot reveal that, because keyed writes commit in any order.
		if shared.evaluation > evaluationsBefore {
			f.copyShared(shared)
		}
		return nil
	case <-ctx.Done():
		return status.FromContextError(ctx.Err()).Err()
	}
}

// evaluateShared fills the evaluator's own batch, and passes its messages to the other waiters.
func (f *follower) evaluateShared(ctx context.Context, b *broadcast, shared *sharedBatch) error {
	hasMessages := false
	defer func() {
		if !hasMessages { // also after a panic, or the others would wait forever
			<-shared.evaluator
		}
	}()

	for !hasMessages {
		if f.batch.err != nil {
			return f.batch.err
		}
		f.awaitChange(ctx)
		if err := f.evaluate(ctx, b.line, f.fill); err != nil {
			return err
		}
		hasMessages = len(f.batch.messages) > 0
	}
	if b.remove(shared) == 1 {
		return nil // only the evaluator waits, so no copies are needed
	}

	for _, m := range f.batch.messages {
		shared.messages = append(shared.messages, proto.Clone(m))
	}
	shared.isComplete = f.batch.isComplete
	shared.entry = f.Entry()
	shared.evaluation = f.evaluation
	close(shared.ready)
	return nil
}

// copyShared fills the batch with as many shared messages as this subscriber's own limit allows. It
// clones them, because a handler may wrap its stream in one that modifies them.
func (f *follower) copyShared(shared *sharedBatch) {
	if f.listening > 0 {
		f.listener.Stop()
		f.listening = 0
	}

	b := &f.batch
	limit := f.batchLimit()
	for _, m := range shared.messages {
		b.add(proto.Clone(m))
		if b.bytes >= limit {
			break
		}
	}
	b.isComplete = shared.isComplete && len(b.messages) == len(shared.messages)
	f.charge()

	f.mu.Lock()
	defer f.mu.Unlock()
	f.entry = max(f.entry, shared.entry)
}
