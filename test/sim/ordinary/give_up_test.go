package ordinary

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/replica"
)

// A quitter describes an interceptor that refuses the first write after a second, whatever its
// handler does.
type quitter struct {
	delay      time.Duration // before it calls the handler
	isDetached bool          // the handler's context outlives the RPC
	cancels    bool          // it cancels the handler's context, and waits for the handler
}

func (q quitter) interceptor() grpc.UnaryServerInterceptor {
	var writes atomic.Int32
	return func(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		if info.FullMethod != write || writes.Add(1) > 1 {
			return next(ctx, req)
		}

		if q.isDetached {
			ctx = context.WithoutCancel(ctx)
		}
		if q.cancels {
			limited, cancel := context.WithTimeout(ctx, time.Second)
			defer cancel()
			_, _ = next(limited, req)
		} else {
			time.AfterFunc(q.delay, func() { _, _ = next(ctx, req) })
			time.Sleep(time.Second)
		}
		return nil, status.Error(codes.FailedPrecondition, "too slow")
	}
}

// No idempotency key stores such a refusal, as none stores that of an interceptor which never calls
// its handler. The caller may still act on it, so the abandoned run must not commit.
func TestInterceptorThatGivesUpRefusesNoWriteThatCommits(t *testing.T) {
	type testCase struct {
		way
		quitter
		isDeterministic bool
	}
	cases := map[string]testCase{}
	for wayName, w := range ways {
		for name, q := range map[string]quitter{
			"abandons": {}, "detaches": {isDetached: true}, "cancels": {cancels: true},
			"starts late": {delay: 2 * time.Second, isDetached: true},
		} {
			cases[fmt.Sprint(wayName, ", ", name, ", ordinary")] = testCase{w, q, false}
			cases[fmt.Sprint(wayName, ", ", name, ", deterministic")] = testCase{w, q, true}
		}
	}

	forEach(t, cases, func(t *testing.T, c testCase) {
		b := build{isDeterministic: c.isDeterministic, options: []replica.Option{replica.WithoutContextValues()}}
		g := b.start(t, c.option(c.interceptor()))
		g.conn = c.dial(g)
		req := request("ann", func(ctx context.Context) (string, error) {
			time.Sleep(1500 * time.Millisecond)
			return appendTo("ann", "x")(ctx)
		})

		first := g.send(write, req, "1")
		time.Sleep(10 * time.Second)
		switch row := g.row("ann"); {
		case strings.HasPrefix(first, "Unknown"): // promises nothing
		case first == "x", first == "FailedPrecondition: too slow":
			if hasCommitted := row != ""; hasCommitted != (first == "x") {
				t.Errorf("the caller has received %q, but the row is %q", first, row)
			}
		default:
			t.Errorf("got %q, want the reply, the refusal or Unknown", first)
		}

		// A refusal is stored only if the handler has failed before it.
		retried := g.send(write, req, "1")
		if c.cancels && retried == first {
			g.wantRow("ann", "")
			return
		}
		g.want("retry", retried, "x")
		g.wantRow("ann", "x")
	})
}
