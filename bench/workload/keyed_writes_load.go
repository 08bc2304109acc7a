package workload

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/kv"
)

const keyRetryInterval = 50 * time.Millisecond

// A keyLoad is a stock client whose callers each count in a row of their own.
type keyLoad struct {
	conns   []*grpc.ClientConn
	entry   atomic.Int64 // the index in conns to which calls go
	began   time.Time
	callers []*keyCaller

	ctx     context.Context
	cancel  context.CancelCauseFunc
	running sync.WaitGroup
}

// A keyCaller sends one call after another. Its n-th call must get the count n.
type keyCaller struct {
	request *kv.Record

	mu    sync.Mutex      // guards ended
	ended []time.Duration // when each call has ended, and the next has begun
}

var errLoadStopped = errors.New("the load was stopped")

// startLoad returns a load that the caller must stop, and a context that ends if a call fails.
func (g *keyGroup) startLoad(ctx context.Context, name string, callers, replySize int) (context.Context, *keyLoad) {
	l := &keyLoad{conns: g.conns, began: time.Now()}
	l.ctx, l.cancel = context.WithCancelCause(ctx)
	l.entry.Store(int64(g.Primary))

	for i := range callers {
		c := &keyCaller{request: &kv.Record{Key: fmt.Sprint(name, i), Value: make([]byte, replySize)}}
		l.callers = append(l.callers, c)
		l.running.Go(func() { l.cancel(l.run(c)) })
	}
	return l.ctx, l
}

// stop returns the first error of a call.
func (l *keyLoad) stop() error {
	l.cancel(errLoadStopped)
	l.running.Wait()
	if err := context.Cause(l.ctx); !errors.Is(err, errLoadStopped) {
		return err
	}
	return nil
}

func (l *keyLoad) run(c *keyCaller) error {
	for n := 1; ; n++ {
		if err := l.call(l.ctx, c, n); err != nil {
			return err
		}
		c.mu.Lock()
		c.ended = append(c.ended, time.Since(l.began))
		c.mu.Unlock()
	}
}

// call sends the n-th call of c, and retries it at the next replica while the group is unavailable.
func (l *keyLoad) call(ctx context.Context, c *keyCaller, n int) error {
	key := fmt.Sprint(c.request.GetKey(), "/", n)
	ctx = metadata.AppendToOutgoingContext(ctx, "idempotency-key", key)
	for {
		entry := l.entry.Load()
		reply := new(kv.Record)
		err := l.conns[entry].Invoke(ctx, countMethod, c.request, reply)
		if err == nil {
			return cli.ErrorIf(reply.GetKey() != fmt.Sprint(n), "call %s has got the count %s", key, reply.GetKey())
		}
		if code := status.Code(err); code != codes.Unavailable && code != codes.DeadlineExceeded {
			return fmt.Errorf("call %s: %w", key, err)
		}

		l.entry.CompareAndSwap(entry, (entry+1)%int64(len(l.conns)))
		if err := cli.Pause(ctx, keyRetryInterval); err != nil {
			return err
		}
	}
}

// latencies returns those of all calls so far.
func (l *keyLoad) latencies() (all []time.Duration) {
	for _, c := range l.callers {
		var began time.Duration
		for _, ended := range c.history() {
			all = append(all, ended-began)
			began = ended
		}
	}
	return all
}

func (c *keyCaller) history() []time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.ended
}

// repeatCalls repeats the oldest call of each caller that began within maxAge, which must get its
// first reply. It returns the highest age of those calls.
func (l *keyLoad) repeatCalls(ctx context.Context, maxAge time.Duration) (oldest time.Duration, _ error) {
	for _, c := range l.callers {
		ended := c.history()
		now := time.Since(l.began)
		i, _ := slices.BinarySearch(ended, now-maxAge)
		if i+1 >= len(ended) {
			return 0, fmt.Errorf("%s has made no call within %v", c.request.GetKey(), maxAge)
		}

		// ended[i] belongs to call number i+1, so call i+2 began then.
		if err := l.call(ctx, c, i+2); err != nil {
			return 0, err
		}
		oldest = max(oldest, now-ended[i])
	}
	return oldest, nil
}
