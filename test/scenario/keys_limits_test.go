package scenario

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

const fillRow = "/test.Filler/Fill"

// fillerDesc is a service whose small requests cause large writes.
var fillerDesc = testservice.Describe("test.Filler",
	testservice.Unary("Fill", func(_ struct{}, ctx context.Context, key *script) (*script, error) {
		time.Sleep(10 * time.Millisecond) // until all calls have been admitted
		rowTable.Put(ctx, key.GetValue(), wrapperspb.String(strings.Repeat("x", 512<<10)))
		return new(script), nil
	}),
	testservice.Unary("Unused", (*rowService).run).ReadOnly()) // makes Describe register the descriptor

func TestKeysLargeResultsWaitForLogSpace(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const limit = 16 << 20
		c := newReflected(t, 2, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			r.RegisterService(&fillerDesc, struct{}{})
			return nil
		}, understudytest.Tables(rowTable), understudytest.Logger(verbose), understudytest.ReplicaOptions(
			replica.WithMemoryLimit(limit), replica.WithKey(fillRow, "value"), replica.WithPrimaryOnly(fillRow)))
		conn := c.Dial("client")
		var wg sync.WaitGroup
		for i := range 40 {
			wg.Go(func() {
				if err := conn.Invoke(t.Context(), fillRow, wrapperspb.String(fmt.Sprint(i)), new(script)); err != nil {
					t.Error(err)
				}
			})
		}
		peak := 0
		for range 300 {
			time.Sleep(100 * time.Microsecond)
			peak = max(peak, c.Replica(0).Status().Memory.Log)
		}
		if wg.Wait(); peak < limit/2 || peak > limit*3/4 {
			t.Errorf("the log reached %d bytes, want about five eighths of %d", peak, limit)
		}
	})
}

// A timer that has no valid key after an upgrade is kept for a release that can fire it.
func TestKeysTimerSurvivesAChangedKeyOption(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g, field := &rowGroup{t: t}, "oneofs"
		g.Cluster = newReflected(t, 1, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			r.RegisterService(&rowsDesc, &rowService{group: g})
			return nil
		}, understudytest.Tables(rowTable), understudytest.Logger(verbose), understudytest.Journals(disks.Sync),
			understudytest.EachReplica(func(string) []replica.Option {
				return []replica.Option{replica.WithKey(rowsRun, field)}
			}))
		g.conn = g.Dial("client")
		g.want(rowsRun, "a", "timer:timer:timer:add:1", "")
		for _, step := range [][2]string{{"source_context.file_name", ""}, {"oneofs", "1"}} {
			_ = g.conn.Close()
			wantOutcome(t, g.Replica(0).Stop(t.Context()), "")
			wantOutcome(t, g.AwaitExit(0), "")
			field = step[0]
			g.Start(0)
			time.Sleep(3 * time.Second)
			g.conn = g.Dial("client")
			g.want(rowsAll, "a", "", step[1])
		}
	})
}
