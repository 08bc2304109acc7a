//go:build unix

package clients

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/stock"
)

func TestCanceledOperationsOfTheExamplesLeaveNothingBehind(t *testing.T) {
	for _, tt := range []struct {
		name    string
		kind    stock.Kind
		isAsync bool
		want    string // in the error
	}{
		{"node", stock.Node, false, "operation was aborted"},
		{"python", stock.Python, false, "operation was canceled"},
		{"asyncio", stock.Python, true, "TimeoutError"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			g := startLogGroup(t)
			ctx, cancel := context.WithTimeout(t.Context(), 2*stepTimeout)
			defer cancel()
			c := g.connect(tt.kind, g.Addrs(), 0)
			g.drainJobs(c)

			var running sync.WaitGroup
			start := func(n int, command stock.Command) {
				command.AbortAfterMs = 1000
				command.Async = tt.isAsync
				for range n {
					running.Go(func() {
						if _, err := c.Do(ctx, command); err == nil || !strings.Contains(err.Error(), tt.want) {
							t.Errorf("%s: got %v, want %q", command, err, tt.want)
						}
					})
				}
			}
			start(100, stock.Command{Do: stock.DoSubscribe})
			start(3, stock.Command{Do: stock.DoTake, WaitMs: 50_000})
			start(3, stock.Command{Do: stock.DoTake, WaitMs: 10})
			start(3, stock.Command{Do: stock.DoFail, Code: codes.Unavailable})
			running.Wait()
			g.awaitIdle(c)
			logFigure(t, "after 100 canceled subscriptions and 6 canceled waits, no stream or thread remains")

			added, err := c.Append(ctx)
			g.check(err)
			job, err := c.Do(ctx, stock.Command{Do: stock.DoTake, WaitMs: 10, Async: tt.isAsync, AbortAfterMs: 30_000})
			if err != nil || job.Number != added.Number {
				t.Fatalf("got job %d and %v, want job %d; a canceled wait may have it", job.Number, err, added.Number)
			}
			logFigure(t, "no canceled wait has taken the next job")
		})
	}
}

// awaitIdle waits until the replicas have no open RPC, and c has no thread for one.
func (g *logGroup) awaitIdle(c *stock.Client) {
	const idleThreads = 3 // the main one, the one for health checks, and the one that counts

	g.t.Helper()
	g.check(process.Poll(g.t.Context(), stepTimeout, func() error {
		if open := g.received().Open; open > 0 {
			return fmt.Errorf("%d RPCs are still open", open)
		}
		if c.Kind != stock.Python {
			return nil
		}

		threads, err := c.Do(g.t.Context(), stock.Command{Do: stock.DoCountThreads})
		if err == nil && threads.Number > idleThreads {
			return fmt.Errorf("the client still has %d threads", threads.Number)
		}
		return err
	}))
}

func TestCoroutinesOfThePythonExampleReceiveErrors(t *testing.T) {
	g := startLogGroup(t)
	c := g.connect(stock.Python, g.Addrs(), 0)

	for want, command := range map[codes.Code]stock.Command{
		codes.NotFound:         {Do: stock.DoFail, Code: codes.NotFound, Async: true},
		codes.DeadlineExceeded: {Do: stock.DoFail, Code: codes.Aborted, TimeoutMs: 100, Async: true},
		codes.OutOfRange:       {Do: stock.DoSubscribe, After: 1 << 30, Async: true},
	} {
		if _, err := c.Do(t.Context(), command); status.Code(err) != want {
			t.Errorf("%s: got %v, want %v", command, err, want)
		}
	}
	g.awaitIdle(c)
}
