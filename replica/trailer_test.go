package replica_test

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"

	"github.com/understudy-rpc/understudy/internal/wire"
)

// trailerMeter is a stats.Handler that adds up the protocol headers in a client's trailers.
type trailerMeter struct {
	statsRecorder
	bytes atomic.Int64
}

func (m *trailerMeter) HandleRPC(_ context.Context, s stats.RPCStats) {
	if s, ok := s.(*stats.InTrailer); ok && len(s.Trailer[wire.HeaderKey]) > 0 {
		m.bytes.Add(int64(len(s.Trailer[wire.HeaderKey][0])))
	}
}

// The order entries of concurrent calls travel on the session stream, without delaying the replies.
func TestConcurrentRepliesHaveSmallTrailers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const callers = 64
		c := startPings(t, nil)
		meter := new(trailerMeter)
		conn := c.Dial("client", grpc.WithStatsHandler(meter))
		mustSend(t, conn, "first")
		time.Sleep(time.Second)
		began := time.Now()
		mustSend(t, conn, "alone")
		alone := time.Since(began)

		began = time.Now()
		values := []string{"first", "alone"}
		var calls sync.WaitGroup
		for i := range callers {
			values = append(values, fmt.Sprint(i))
			calls.Go(func() { mustSend(t, conn, fmt.Sprint(i)) })
		}
		calls.Wait()
		if time.Since(began) > alone {
			t.Errorf("concurrent calls took %v, and a single one %v", time.Since(began), alone)
		}
		if mean := meter.bytes.Load() / callers; mean > 100 {
			t.Errorf("a trailer has %d bytes on average, want at most 100", mean)
		}
		c.Kill(0)
		mustSend(t, conn, "last")
		wantExecutedOnce(t, agreedTurns(t, c, 1, 2), append(values, "last")...)
	})
}
