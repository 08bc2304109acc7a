package ordinary

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

const (
	memoryLimit = 16 << 20
	outcomeSize = 256 << 10
	burst       = 3 * memoryLimit / outcomeSize
)

var largeText = strings.Repeat("x", outcomeSize)

// startWithSlowBackups starts a group whose backups receive about 50 outcomes in 100 ms.
func (b build) startWithSlowBackups(t *testing.T) *group {
	b.options = append(b.options, replica.WithMemoryLimit(memoryLimit), replica.WithStateQuota(1<<30))
	g := b.start(t, understudytest.Journals(journal.InMemory))
	g.write("warm-up", increment("warm-up"))
	for i := range 3 {
		link := simnet.Link{From: g.status().Name, To: g.Replica(i).Status().Name}
		g.Network().SetBandwidth(link, 1000*simnet.Mbit)
	}
	return g
}

// Each run produces an outcome, which the primary keeps until the log has space for it. The Fetch
// lets all calls begin while the log is empty, or the limits on new calls would hold them back.
//
// The test counts the runs before the backups have made space. After that, as many handlers as have
// a processor token may start before the first has an outcome, so some may be refused and repeated.
func TestBurstOfLargeOutcomesWaitsWithinTheMemoryLimit(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		const fetchTime = 100 * time.Millisecond
		g := build{}.startWithSlowBackups(t)
		var outcomes atomic.Int32
		produce := afterFetch(fetchTime, func(context.Context) (string, error) {
			outcomes.Add(1)
			return largeText, nil
		})

		// By this time all fetches have ended, and the backups have received about two outcomes.
		counted := make(chan int32, 1)
		time.AfterFunc(fetchTime+5*time.Millisecond, func() { counted <- outcomes.Load() })
		concurrently(burst, func(i int) {
			time.Sleep(time.Duration(i) * 10 * time.Microsecond) // each outcome counts before the next
			_, err := g.call(write, fmt.Sprint(i), produce)
			g.wantCode(err, codes.OK)
		})

		const most = memoryLimit / outcomeSize
		if n := <-counted; n == 0 || n > most {
			t.Errorf("%d of %d handlers have continued before the log had space, want 1 to %d", n, burst, most)
		}
	})
}

// A call that has waited for its key has passed the limits on new calls while the log was empty.
func TestNoHandlerStartsWhileTooManyOutcomesWait(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{}.startWithSlowBackups(t)
		other := g.Dial("another client")
		burstAt := time.Now().Add(100 * time.Millisecond)
		freedAt := burstAt.Add(2 * time.Millisecond)
		returnAt := func(at time.Time, reply string) handler {
			return func(context.Context) (string, error) {
				time.Sleep(time.Until(at))
				return reply, nil
			}
		}

		var calls []<-chan error
		for i := range memoryLimit / outcomeSize {
			calls = append(calls, g.begin(fmt.Sprint(i), returnAt(burstAt, largeText)))
		}
		synctest.Wait()

		// Both calls of Ann arrive before the burst, and the second gets the key after it. They
		// have their own client, or the quota on unacknowledged replies would delay them.
		g.conn = other
		time.Sleep(time.Until(burstAt) - 4*time.Millisecond)
		calls = append(calls, g.begin("ann", returnAt(freedAt, "")))
		time.Sleep(time.Millisecond)
		started := make(chan time.Time, 1)
		g.write("ann", func(context.Context) (string, error) {
			started <- time.Now()
			return "", nil
		})

		if waited := (<-started).Sub(freedAt); waited < 10*time.Millisecond {
			t.Errorf("the handler has started %v after its key was free, before the backups could make space", waited)
		}
		for _, done := range calls {
			g.must(<-done)
		}
	})
}

// Handlers that block have all begun before the first has an outcome, so some must be refused.
func TestLibraryRetriesOutcomesThatExceedTheMemoryLimit(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{}.startWithSlowBackups(t)
		var runs atomic.Int32
		concurrently(burst, func(i int) {
			_, err := g.call(write, "key"+fmt.Sprint(i), func(ctx context.Context) (string, error) {
				runs.Add(1)
				time.Sleep(5 * time.Millisecond)
				_, err := increment(understudy.Path("key" + fmt.Sprint(i)))(ctx)
				return largeText, err
			})
			g.wantCode(err, codes.OK)
		})

		if runs.Load() == burst {
			t.Error("no outcome was refused")
		}
		for i := range burst {
			g.wantRow(understudy.Path("key"+fmt.Sprint(i)), "1")
		}
	})
}

func TestTimersWithLargeOutcomesAreNeverRefused(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		var runs atomic.Int32
		large := understudy.NewTimer("large")
		writeLargeRow := func(ctx context.Context, key understudy.Path) error {
			runs.Add(1)
			time.Sleep(5 * time.Millisecond)
			put(ctx, key, largeText)
			return nil
		}
		g := build{declared: []understudy.Declaration{large.Handle(writeLargeRow)}}.startWithSlowBackups(t)

		const timers = burst / 2
		due := time.Now().Add(time.Second)
		concurrently(timers, func(i int) {
			_, err := g.call(write, fmt.Sprint(i), func(ctx context.Context) (string, error) {
				large.Set(ctx, understudy.Path(fmt.Sprint(i)), due)
				return "", nil
			})
			g.wantCode(err, codes.OK)
		})
		time.Sleep(5 * time.Second)

		if size := g.status().State.Bytes; runs.Load() != timers || size < timers*outcomeSize {
			t.Errorf("%d timers have run %d times, and have written %d bytes", timers, runs.Load(), size)
		}
	})
}

func TestErrorOfAnOversizedReplySaysThatTheWritesWereDiscarded(t *testing.T) {
	oversized := metadata.MD{"large-bin": {strings.Repeat("x", 65<<20)}}
	builds := map[string]build{"ordinary": {}, "deterministic": {isDeterministic: true}}
	forEach(t, builds, func(t *testing.T, b build) {
		g := b.start(t)
		_, err := g.call(write, "ann", func(ctx context.Context) (string, error) {
			put(ctx, "ann", "written")
			return "", grpc.SetTrailer(ctx, oversized)
		})

		g.wantCode(err, codes.ResourceExhausted)
		if text := fmt.Sprint(err); strings.Contains(text, "was executed") || !strings.Contains(text, "discarded") {
			t.Errorf("got the error %q", text)
		}
		g.wantRow("ann", "")
	})
}
