package scenario

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// recorder is a counter that records the order number, time and result of each call.
type recorder struct {
	counter
	executed []execution
}

type execution struct {
	OrderNum uint64
	Name     string
	At       int64 // in microseconds
	Value    int64
}

func (r *recorder) add(ctx context.Context, name string) (int64, error) {
	n, err := r.counter.add(ctx, "sum")
	r.mu.Lock()
	defer r.mu.Unlock()
	e := execution{Name: name, At: understudy.Now(ctx).UnixMicro(), Value: n}
	if t := turn.FromContext(ctx); t != nil {
		e.OrderNum = uint64(t.OrderNum())
	}
	r.executed = append(r.executed, e)
	return n, err
}

// Snapshot includes the recorded calls, so that passive replicas can be checked too.
func (r *recorder) Snapshot() (func(io.Writer) error, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	b, err := json.Marshal(r.executed)
	return func(w io.Writer) error {
		_, err := w.Write(b)
		return err
	}, err
}

func (r *recorder) Restore(src io.Reader) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.executed = nil
	err := json.NewDecoder(src).Decode(&r.executed)
	r.count = map[string]int64{}
	if n := len(r.executed); n > 0 {
		r.count["sum"] = r.executed[n-1].Value
	}
	return err
}

func registerRecorder(s grpc.ServiceRegistrar) replica.Snapshotter {
	j := &recorder{counter: counter{count: map[string]int64{}}}
	s.RegisterService(&counterDesc, j)
	return j
}

const clients, callsEach = 2, 3

// makeCalls makes callsEach calls on each connection and returns the results by call name.
func makeCalls(t *testing.T, conns []*grpc.ClientConn) map[string]int64 {
	var mu sync.Mutex
	results := map[string]int64{}
	var wg sync.WaitGroup
	for i, conn := range conns {
		wg.Go(func() {
			time.Sleep(time.Duration(i) * 37 * time.Microsecond) // staggered, so that runs are reproducible
			for k := range callsEach {
				name := fmt.Sprintf("client%d call%d", i, k)
				n, err := add(t.Context(), conn, name)
				if err != nil {
					t.Errorf("%s: %v", name, err)
				}
				mu.Lock()
				results[name] = n
				mu.Unlock()
			}
		})
	}
	wg.Wait()
	return results
}

// checkHistory checks that the live replicas executed every call once, in the same order, with the
// results that the callers received.
func checkHistory(t *testing.T, c *understudytest.Cluster, alive []int, results map[string]int64) {
	t.Helper()
	longest := c.State(alive[0]).(*recorder)
	for _, i := range alive {
		j := c.State(i).(*recorder)
		if got := j.String(); got != longest.String() {
			t.Errorf("agreement: replica %d has state %v, replica %d has %v", i, got, alive[0], longest)
		}
		seen := map[string]bool{}
		last := execution{}
		for _, e := range j.executed {
			if seen[e.Name] {
				t.Errorf("at-most-once: replica %d executed %q twice", i, e.Name)
			}
			seen[e.Name] = true
			if e.OrderNum <= last.OrderNum {
				t.Errorf("order: replica %d executed %d after %d", i, e.OrderNum, last.OrderNum)
			}
			if e.At < last.At {
				t.Errorf("replica %d: Now went backwards from %v to %v", i, last.At, e.At)
			}
			last = e
			if n, ok := results[e.Name]; ok && n != e.Value {
				t.Errorf("%q returned %d, but replica %d computed %d", e.Name, n, i, e.Value)
			}
		}
		if len(j.executed) != clients*callsEach {
			t.Errorf("replica %d executed %d calls, want %d", i, len(j.executed), clients*callsEach)
		}
		if !slices.Equal(j.executed, longest.executed) {
			t.Errorf("agreement: replica %d executed %v, replica %d executed %v",
				i, j.executed, alive[0], longest.executed)
		}
	}
	numbers := slices.Sorted(maps.Values(results))
	for i, n := range numbers {
		if n != int64(i+1) {
			t.Errorf("calls returned %v, want consecutive numbers from 1", numbers)
			break
		}
	}
}

// primaryLinks returns the links to and from the first primary.
func primaryLinks() []simnet.Link {
	var ls []simnet.Link
	for _, other := range []string{"replica1", "replica2", "client0", "client1"} {
		ls = append(ls, simnet.Link{From: "replica0", To: other}, simnet.Link{From: other, To: "replica0"})
	}
	return ls
}

// runHistory runs makeCalls on a new cluster and checks the result. mix is the bit mask of passive
// replicas, load selects the mode, unless it is nil, and arm, if not nil, schedules the primary's
// crash. It returns each link's write count before and after the calls.
func runHistory(
	t *testing.T, level understudy.Level, load fakeload.Func, mix int,
	arm func(*understudytest.Cluster, map[simnet.Link]int),
) (before, after map[simnet.Link]int) {
	c := understudytest.New(t, 3, registerRecorder, understudytest.Level(level), understudytest.Logger(verbose),
		passive(mix), understudytest.Load(load), selectedQuorumCommit(level))
	var conns []*grpc.ClientConn
	for i := range clients {
		conns = append(conns, c.Dial(fmt.Sprintf("client%d", i)))
	}
	if load != nil {
		openSessions(t, conns...)
	}
	before = c.Network().Writes()
	if arm != nil {
		arm(c, before)
	}
	results := makeCalls(t, conns)
	after = c.Network().Writes()
	alive := []int{0, 1, 2}
	if arm != nil {
		c.Reap(0)
		alive = alive[1:]
		c.Primary()
		c.AwaitInSync(2)
	}
	c.AwaitExecuted()
	checkHistory(t, c, alive, results)
	return before, after
}

// faultStride returns n such that exhaustive tests inject a fault at every n-th message.
func faultStride() int {
	n := 1
	if testing.Short() {
		n = 7
	}
	return sampleSetting("UNDERSTUDY_EVERY", n)
}

// The primary crashes before and after each message on each of its links, including the messages
// that open sessions.
func TestPrimaryDiesAtEveryMessage(t *testing.T) {
	for _, level := range []understudy.Level{understudy.Reflected, understudy.Direct, understudy.Stable} {
		t.Run(level.String(), func(t *testing.T) { primaryDiesAtEveryMessage(t, level, nil) })
		t.Run(level.String()+", crowded", func(t *testing.T) { // the same as busy below Stable
			primaryDiesAtEveryMessage(t, level, fakeload.Crowded)
		})
	}
}

func primaryDiesAtEveryMessage(t *testing.T, level understudy.Level, load fakeload.Func) {
	var before, after map[simnet.Link]int
	t.Run("no crash", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) { before, after = runHistory(t, level, load, 0, nil) })
	})
	for _, link := range primaryLinks() {
		for k := 1; k <= after[link]-before[link]+1; k += faultStride() {
			for _, when := range []string{"before", "after"} {
				t.Run(fmt.Sprintf("%s>%s/%s %d", link.From, link.To, when, k), func(t *testing.T) {
					t.Parallel()
					synctest.Test(t, func(t *testing.T) {
						runHistory(t, level, load, k, func(c *understudytest.Cluster, base map[simnet.Link]int) {
							c.KillWhen(0, link, base[link]+k, when == "before")
						})
					})
				})
			}
		}
	}
}
