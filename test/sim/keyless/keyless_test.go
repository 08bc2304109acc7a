package keyless

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/hang"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestMain(m *testing.M) { os.Exit(hang.Run(m)) }

type count = wrapperspb.Int64Value

var (
	counts      = understudy.NewTable[*count]("counts")
	serviceDesc = testservice.Describe("keyless.Service",
		testservice.Unary("Write", service.write),
		testservice.Unary("Poll", service.poll),
		testservice.Unary("CallOut", service.callOut),
		testservice.Unary("Read", service.read).ReadOnly())
)

type service struct{}

// write takes the requested time, and counts itself.
func (s service) write(ctx context.Context, d *durationpb.Duration) (*count, error) {
	time.Sleep(d.AsDuration())
	n, _ := s.read(ctx, d)
	n.Value++
	counts.Put(ctx, "writes", n)
	return n, nil
}

// poll waits for the requested time, during which it holds no lock.
func (service) poll(ctx context.Context, d *durationpb.Duration) (*count, error) {
	counts.Get(ctx, "never written")
	return nil, understudy.RetryOnChange(status.Error(codes.NotFound, "nothing"), d.AsDuration())
}

// callOut holds the lock during a side effect, which starts once the backups have the call.
func (service) callOut(ctx context.Context, d *durationpb.Duration) (*count, error) {
	_, err := understudy.SideEffect(ctx, "wait", func(context.Context) ([]byte, error) {
		time.Sleep(d.AsDuration())
		return nil, nil
	})
	return new(count), err
}

func (service) read(ctx context.Context, _ *durationpb.Duration) (*count, error) {
	n, _ := counts.Get(ctx, "writes")
	return n, nil
}

// run calls test with a connection to a busy group, once for each kind of handler.
func run(t *testing.T, name string, test func(*testing.T, *grpc.ClientConn)) {
	for _, handlers := range []string{"deterministic", "ordinary"} {
		t.Run(handlers+"/"+name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) { test(t, start(t, handlers == "ordinary")) })
		})
	}
}

func start(t *testing.T, isOrdinary bool) *grpc.ClientConn {
	options := []replica.Option{replica.WithPrincipal(func(ctx context.Context) string {
		return strings.Join(metadata.ValueFromIncomingContext(ctx, "user"), "")
	})}
	if isOrdinary {
		options = append(options, replica.WithOrdinaryHandlers(),
			replica.WithDeterministic("/keyless.Service/CallOut"))
	}
	declare := transport.WithPrincipal(func(ctx context.Context) string {
		md, _ := metadata.FromOutgoingContext(ctx)
		return strings.Join(md["user"], "")
	})

	c := understudytest.New(t, 3, func(r grpc.ServiceRegistrar) { r.RegisterService(&serviceDesc, service{}) },
		understudytest.Tables(counts), understudytest.Load(fakeload.Busy), understudytest.ReplicaOptions(options...),
		understudytest.ClientOptions(declare))
	return c.Dial("client")
}

// A caller makes the calls of one user, and records their outcomes.
type caller struct {
	ctx     context.Context
	conn    *grpc.ClientConn
	timeout time.Duration
	calls   sync.WaitGroup

	mu       sync.Mutex
	outcomes map[codes.Code]int
	slowest  time.Duration
	arrivals map[time.Time]bool // of the replies
}

func newCaller(t *testing.T, conn *grpc.ClientConn, user string) *caller {
	return &caller{ctx: metadata.AppendToOutgoingContext(t.Context(), "user", user), conn: conn,
		timeout: time.Minute, outcomes: map[codes.Code]int{}, arrivals: map[time.Time]bool{}}
}

func (c *caller) call(method string, d time.Duration) int64 {
	ctx, cancel := context.WithTimeout(c.ctx, c.timeout)
	defer cancel()
	began := time.Now()
	n := new(count)
	err := c.conn.Invoke(ctx, "/keyless.Service/"+method, durationpb.New(d), n)

	c.mu.Lock()
	defer c.mu.Unlock()
	c.outcomes[status.Code(err)]++
	c.slowest = max(c.slowest, time.Since(began))
	c.arrivals[time.Now()] = true
	return n.Value
}

const burstSize = 64

// burst starts calls at the same instant.
func (c *caller) burst(method string, d time.Duration) {
	for range burstSize {
		c.calls.Go(func() { c.call(method, d) })
	}
}

// work starts workers that write one call after another for a period.
func (c *caller) work(workers int, write, period time.Duration) {
	end := time.Now().Add(period)
	for range workers {
		c.calls.Go(func() {
			for time.Now().Before(end) {
				c.call("Write", write)
			}
		})
	}
}

// offer starts a few writes at random times, at load times the group's capacity, for a period.
func (c *caller) offer(write time.Duration, load float64, period time.Duration) {
	const atOnce = 4 // single calls would never form a batch
	random := rand.New(rand.NewPCG(1, uint64(load*100)))
	for end := time.Now().Add(period); time.Now().Before(end); {
		for range atOnce {
			c.calls.Go(func() { c.call("Write", write) })
		}
		time.Sleep(time.Duration(atOnce * random.ExpFloat64() / load * float64(write)))
	}
}

func (c *caller) wantSuccess(t *testing.T, within time.Duration) {
	t.Helper()
	c.calls.Wait()
	t.Logf("%v; the slowest call took %v", c.outcomes, c.slowest)
	if len(c.outcomes) != 1 || c.outcomes[codes.OK] == 0 || c.slowest > within {
		t.Errorf("got %v within %v, want only successes within %v", c.outcomes, c.slowest, within)
	}
}

// warmUp opens the session, and shows the primary how long the writes take.
func warmUp(t *testing.T, conn *grpc.ClientConn, write time.Duration) {
	c := newCaller(t, conn, "ada")
	c.call("Read", 0)
	for range 3 {
		c.burst("Write", write)
		c.calls.Wait()
	}
}

func TestQueuedWritesShareTheirMessages(t *testing.T) {
	const write, period = 200 * time.Microsecond, 200 * time.Millisecond
	run(t, "64 workers", func(t *testing.T, conn *grpc.ClientConn) {
		warmUp(t, conn, write)
		writer := newCaller(t, conn, "ada")
		writer.work(burstSize, write, period)
		writer.wantSuccess(t, burstSize*write+5*time.Millisecond)

		calls := writer.outcomes[codes.OK]
		if capacity := int(period / write); calls < capacity || len(writer.arrivals) > calls/5 {
			t.Errorf("%d replies arrived at %d instants, want %d at a fifth as many",
				calls, len(writer.arrivals), capacity)
		}
	})
}

func TestReadDoesNotWaitBehindWrites(t *testing.T) {
	for _, micros := range []time.Duration{20, 150, 700, 1000, 3000} {
		write := micros * time.Microsecond
		run(t, fmt.Sprint(write), func(t *testing.T, conn *grpc.ClientConn) {
			warmUp(t, conn, write)
			writer := newCaller(t, conn, "ada")
			reader := newCaller(t, conn, "ada")
			for round := range 20 {
				writer.burst("Write", write)
				time.Sleep(time.Duration(round) * 170 * time.Microsecond)
				reader.call("Read", 0)
				writer.calls.Wait()
			}
			reader.wantSuccess(t, 2*time.Millisecond)
		})
	}
}

func TestWriteDoesNotWaitBehindWaitingCalls(t *testing.T) {
	const write = 200 * time.Microsecond
	run(t, "burst", func(t *testing.T, conn *grpc.ClientConn) {
		poller := newCaller(t, conn, "ada")
		poller.call("Poll", time.Millisecond)
		warmUp(t, conn, write)

		poller.burst("Poll", time.Second)
		time.Sleep(100 * time.Microsecond)
		writer := newCaller(t, conn, "ada")
		writer.call("Write", write)
		writer.wantSuccess(t, 10*time.Millisecond)
		poller.calls.Wait()
	})
}

// Both users share a connection, as behind a gateway, so their calls arrive on one stream.
func TestOverloadIsShedAndUsersTakeTurns(t *testing.T) {
	const write = 700 * time.Microsecond
	run(t, "one connection", func(t *testing.T, conn *grpc.ClientConn) {
		greedy := newCaller(t, conn, "greedy")
		quiet := newCaller(t, conn, "ada")
		var offers sync.WaitGroup
		offers.Go(func() { greedy.offer(write, 1.3, 6*time.Second) })
		time.Sleep(time.Second)
		quiet.offer(write, 0.05, 5*time.Second)
		offers.Wait()
		greedy.calls.Wait()

		quiet.wantSuccess(t, 20*time.Millisecond)
		capacity := int(6 * time.Second / write)
		served := greedy.outcomes[codes.OK] + quiet.outcomes[codes.OK]
		if len(greedy.outcomes) != 2 || greedy.outcomes[codes.ResourceExhausted] == 0 || served < capacity*9/10 {
			t.Errorf("the greedy user got %v, want rejections and %d successes in all", greedy.outcomes, capacity)
		}
		if got := quiet.call("Read", 0); got != int64(served) {
			t.Errorf("%d writes were executed, and %d succeeded", got, served)
		}
	})
}

// A fixed number of workers never overloads the group, but its queue is long.
func TestQuietUserPassesAPoolOfWorkers(t *testing.T) {
	const write = 700 * time.Microsecond
	run(t, "one connection", func(t *testing.T, conn *grpc.ClientConn) {
		warmUp(t, conn, write)
		greedy := newCaller(t, conn, "greedy")
		greedy.work(120, write, time.Second)

		time.Sleep(500 * time.Millisecond)
		quiet := newCaller(t, conn, "ada")
		for range 10 {
			quiet.call("Write", write)
			time.Sleep(10 * time.Millisecond)
		}
		quiet.wantSuccess(t, 3*time.Millisecond)
		greedy.calls.Wait()
	})
}

// Unlike a timeout, a rejection proves that the call was not executed.
func TestWritesWithShortDeadlinesAreShedInTime(t *testing.T) {
	const write = 700 * time.Microsecond
	for _, timeout := range []time.Duration{25 * time.Millisecond, 50 * time.Millisecond} {
		run(t, fmt.Sprint(timeout), func(t *testing.T, conn *grpc.ClientConn) {
			warmUp(t, conn, write)
			c := newCaller(t, conn, "ada")
			c.timeout = timeout
			c.offer(write, 1.3, time.Second)
			c.calls.Wait()

			capacity := int(time.Second / write)
			if c.outcomes[codes.DeadlineExceeded] > 0 || c.outcomes[codes.OK] < capacity*9/10 {
				t.Errorf("got %v, want no timeout and about %d successes", c.outcomes, capacity)
			}
		})
	}
}

// The next call waits for the lock, so output that is held back must not delay a side effect.
func TestQueuedSideEffectsDoNotWaitForATimer(t *testing.T) {
	run(t, "burst", func(t *testing.T, conn *grpc.ClientConn) {
		c := newCaller(t, conn, "ada")
		c.call("CallOut", 0)
		warmUp(t, conn, 0)

		c = newCaller(t, conn, "ada")
		c.burst("CallOut", 100*time.Microsecond)
		c.wantSuccess(t, burstSize*time.Millisecond)
	})
}
