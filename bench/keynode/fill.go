package keynode

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/bench/kv"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/transport"
)

const (
	fillCallers = 256
	slowdown    = 30
)

// A slowClock runs slower once it is asked to. A machine can thus store all keys of two minutes,
// even if it cannot send them in that time.
type slowClock struct {
	start  time.Time
	slowed atomic.Int64 // the elapsed time at which it has become slow, or 0
}

func newSlowClock() *slowClock { return &slowClock{start: time.Now()} }

func (c *slowClock) slowDown()      { c.slowed.Store(int64(time.Since(c.start))) }
func (c *slowClock) now() time.Time { return c.start.Round(0).Add(c.elapsed()) }

func (c *slowClock) elapsed() time.Duration {
	actual := time.Since(c.start)
	if slowed := time.Duration(c.slowed.Load()); slowed > 0 {
		return slowed + (actual-slowed)/slowdown
	}
	return actual
}

// fill sends calls with new keys until the principal's share is full. It returns their number, and
// the growth of the live heap.
func (n *node) fill(ctx context.Context) (keys int, heap uint64, err error) {
	identify := transport.WithPrincipal(func(context.Context) string { return principal })
	conn, err := grpc.NewClient("replicated://"+n.target,
		append(interceptor.DialOptions(identify), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		return 0, 0, err
	}
	defer conn.Close()
	if err := conn.Invoke(ctx, CountMethod, &kv.Record{Key: "first"}, new(kv.Record)); err != nil {
		return 0, 0, err
	}

	before := meter.LiveMemory()
	n.clock.slowDown()
	began := n.clock.elapsed()
	var stored atomic.Int64
	var callers sync.WaitGroup
	errs := make([]error, fillCallers)
	for i := range errs {
		callers.Go(func() { errs[i] = callUntilRefused(ctx, conn, i, &stored) })
	}
	callers.Wait()

	if n.clock.elapsed()-began > format.MinRecordRetention {
		return 0, 0, errors.New("the first keys became old before the share was full")
	}
	return int(stored.Load()), meter.LiveMemory() - before, errors.Join(errs...)
}

func callUntilRefused(ctx context.Context, conn *grpc.ClientConn, caller int, stored *atomic.Int64) error {
	request := &kv.Record{Key: fmt.Sprint(caller)}
	for i := 0; ; i++ {
		keyed := metadata.AppendToOutgoingContext(ctx, "idempotency-key", fmt.Sprint(caller, "/", i))
		err := conn.Invoke(keyed, CountMethod, request, new(kv.Record))
		switch {
		case IsRefusal(err):
			return nil
		case err != nil:
			return err
		}
		stored.Add(1)
	}
}

// IsRefusal reports whether a call has failed because there is no space for its key.
func IsRefusal(err error) bool {
	return err != nil && strings.Contains(err.Error(), "idempotency key quota exceeded")
}
