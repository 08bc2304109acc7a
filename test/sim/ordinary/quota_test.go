package ordinary

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
)

const quota = 4 << 20

var withQuota = []replica.Option{replica.WithStateQuota(quota)}

func putBytes(key string, n int) handler {
	return func(ctx context.Context) (string, error) {
		put(ctx, understudy.Path(key), strings.Repeat("x", n))
		return "", nil
	}
}

// fill writes rows until the group refuses one.
func (g *group) fill() {
	g.t.Helper()
	for i := range 100 {
		key := fmt.Sprint("filler", i)
		if _, err := g.call(write, key, putBytes(key, 100_000)); err != nil {
			g.wantCode(err, codes.ResourceExhausted)
			return
		}
	}
	g.t.Fatal("the group has accepted more than twice its quota")
}

func TestBurstOfRunsKeepsTheQuota(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{options: withQuota}.start(t)
		var calls []<-chan error
		for i := range 200 {
			key := fmt.Sprint(i)
			calls = append(calls, g.begin(key, putBytes(key, 100_000)))
		}

		for i, done := range calls {
			err := <-done
			hasRow := g.row(understudy.Key(fmt.Sprint(i))) != ""
			isRefused := status.Code(err) == codes.ResourceExhausted
			if hasRow == isRefused || (err != nil && !isRefused) {
				t.Errorf("call %d has returned %v; its row exists: %t", i, err, hasRow)
			}
		}
		if used := g.status().State.Bytes; used > quota*5/4 {
			t.Errorf("the state has %d bytes", used)
		}
		g.wantEqualReplicas()
	})
}

func TestFullGroupStillDeletesAndThenFiresItsTimers(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{options: withQuota, remind: putBytes("ann", 900_000)}.start(t)
		g.remindIn("ann", time.Minute)
		g.fill()
		time.Sleep(2 * time.Minute)

		_, err := g.call(keyless, "", func(ctx context.Context) (string, error) {
			for i := range 100 {
				rows.Delete(ctx, understudy.Path(fmt.Sprint("filler", i)))
			}
			return "", nil
		})
		g.must(err)
		time.Sleep(10 * time.Minute)

		if n := len(g.row("ann")); n != 900_000 {
			t.Errorf("the timer has written %d bytes", n)
		}
		g.wantEqualReplicas()
	})
}

func TestOutcomeThatExceedsAMessageIsRefused(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{}.start(t)
		_, err := g.call(write, "ann", func(ctx context.Context) (string, error) {
			part := strings.Repeat("x", 900_000)
			for i := range 80 {
				put(ctx, understudy.Key("ann", i), part)
			}
			return "", nil
		})

		g.wantCode(err, codes.ResourceExhausted)
		g.wantRow("ann/0", "")
		g.write("ann", appendTo("ann", "next"))
		g.wantEqualReplicas()
	})
}
