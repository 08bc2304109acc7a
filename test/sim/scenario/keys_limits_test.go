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

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

const fillRow = "/test.Filler/Fill"

// fillerDesc is a service whose small requests cause large writes.
var fillerDesc = testservice.Describe("test.Filler",
	testservice.Unary("Fill", func(_ struct{}, ctx context.Context, key *script) (*script, error) {
		time.Sleep(10 * time.Millisecond) // until all calls have been admitted
		rowTable.Put(ctx, understudy.Path(key.GetValue()), wrapperspb.String(strings.Repeat("x", 512<<10)))
		return new(script), nil
	}),
	testservice.Unary("Unused", (*rowService).run).ReadOnly()) // makes Describe register the descriptor

func TestKeysLargeResultsWaitForLogSpace(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const limit = 16 << 20
		c := newReflected(t, 2, func(r grpc.ServiceRegistrar) {
			r.RegisterService(&fillerDesc, struct{}{})
		}, understudytest.Tables(rowTable), understudytest.Logger(verbose), understudytest.ReplicaOptions(
			replica.WithMemoryLimit(limit), replica.WithKey(fillRow, "value..."), replica.WithPrimaryOnly(fillRow)))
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
		wg.Wait()
		if peak < limit/2 || peak > limit*3/4 {
			t.Errorf("the log reached %d bytes, want about five eighths of %d", peak, limit)
		}
	})
}
