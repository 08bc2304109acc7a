//go:build unix

package shards

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
)

// These measurements only print their results, because they depend on the machine.

const mib = 1 << 20

func report(name string, value float64) { summary += fmt.Sprintf("%s=%.3f\n", name, value) }

func median[T cmp.Ordered](values []T) T { return slices.Sorted(slices.Values(values))[len(values)/2] }

func milliseconds(d time.Duration) float64 { return d.Seconds() * 1000 }

// fill writes n rows of the given size, whose keys begin with prefix.
func fill(conn *grpc.ClientConn, prefix string, n, size int) error {
	req := &fillRequest{Name: strconv.Itoa(size)}
	for i := range n {
		req.Oneofs = append(req.Oneofs, prefix+strconv.Itoa(i))
	}
	return conn.Invoke(context.Background(), methodFill, req, new(row))
}

// repeat calls f from n goroutines until during returns.
func (c *deployment) repeat(n int, f func(caller int) error, during func()) {
	var stopped atomic.Bool
	var wg sync.WaitGroup
	for caller := range n {
		wg.Go(func() {
			for !stopped.Load() {
				if err := f(caller); err != nil {
					c.t.Error(err)
					return
				}
			}
		})
	}
	defer wg.Wait()
	defer stopped.Store(true)
	during()
}

// TestMeasurePause moves a slot of 1,024 rows of 1 KiB back and forth. It reports the median over
// the moves of the slowest call, for that slot and for slots of both groups that stay.
func TestMeasurePause(t *testing.T) {
	const moves = 11
	c := newDeployment(t)
	groups := []string{"bank.s1", "bank.s2"}
	c.startGroups(groups...)
	c.want(0, "", "shards init bank --yes")
	c.want(0, "", "shards move bank bank.s1 --key stays1")
	c.want(0, "", "shards move bank bank.s2 --key stays2 --key big")
	conn := c.Dial("bank")
	for i := range 16 {
		c.must(fill(conn, fmt.Sprintf("big/%d/", i), 64, 1<<10))
	}
	keys := []string{"big", "stays1", "stays2"}
	slowestDuring := func(args string) (moving, others time.Duration) {
		slowest := make([]time.Duration, len(keys))
		c.repeat(len(keys), func(i int) error {
			start := time.Now()
			_, err := call(conn, methodPut, keys[i], "x")
			slowest[i] = max(slowest[i], time.Since(start))
			time.Sleep(time.Millisecond)
			return err
		}, func() { c.want(0, "", args) })
		return slowest[0], slices.Max(slowest[1:])
	}
	var moving, others, baseline []time.Duration
	for i := range moves {
		args := "shards move bank " + groups[i%2] + " --key big"
		m, o := slowestDuring(args)
		_, b := slowestDuring(args) // the same command, with nothing left to move
		moving = append(moving, m)
		others = append(others, o)
		baseline = append(baseline, b)
	}
	report("pause_moving_slot_ms", milliseconds(median(moving)))
	report("pause_moving_slot_max_ms", milliseconds(slices.Max(moving)))
	report("pause_other_slots_ms", milliseconds(median(others)))
	report("pause_without_move_ms", milliseconds(median(baseline)))
}

// usageOf returns the usage of each replica of the groups.
func (c *deployment) usageOf(cmd command, groups ...string) (all []usage) {
	for _, group := range groups {
		for _, p := range c.replicas[group] {
			u, err := p.Call(c.t.Context(), cmd)
			c.must(err)
			all = append(all, u)
		}
	}
	return all
}

// offer starts n calls of f at independent random times within d, and waits for them.
func (c *deployment) offer(n int, d time.Duration, f func() error) {
	var calls sync.WaitGroup
	calls.Add(n)
	for range n {
		time.AfterFunc(rand.N(d), func() {
			defer calls.Done()
			if err := f(); err != nil {
				c.t.Error(err)
			}
		})
	}
	calls.Wait()
}

// reportMedian reports the median of 15 values. The 4th and the 12th bound its 95 % confidence
// interval.
func reportMedian(name string, values []float64) {
	slices.Sort(values)
	report(name, median(values))
	report(name+"_low", values[3])
	report(name+"_high", values[11])
}

// TestMeasureRouting compares the CPU time per write, of the client and all replicas, in
// alternating windows. It reports the median ratio to the unsharded service. Every group receives
// the same rate of calls, because the cost of a call depends on the size of its group's batches.
func TestMeasureRouting(t *testing.T) {
	const rounds, ratePerGroup, window = 15, 800, 500 * time.Millisecond
	c := newDeployment(t)
	services := [][]string{{"plain"}, {"one.s1"}, {"two.s1", "two.s2"}}
	c.startGroups(slices.Concat(services...)...)
	c.want(0, "", "shards init one --yes")
	c.want(0, "", "shards init two --yes")
	value := strings.Repeat("x", 100)
	var measure []func() float64
	for _, groups := range services {
		service, _, _ := strings.Cut(groups[0], ".")
		conn := c.Dial(service)
		totalCPU := func() (sum time.Duration) {
			for _, u := range c.usageOf(command{}, groups...) {
				sum += u.CPU
			}
			return sum + cpuTime()
		}
		measure = append(measure, func() float64 {
			put := func() error {
				_, err := call(conn, methodPut, keyName(rand.IntN(keyCount)), value)
				return err
			}
			calls := int(ratePerGroup*window.Seconds()) * len(groups)
			c.offer(calls/2, window/2, put) // the primaries need time to notice the load
			before := totalCPU()
			c.offer(calls, window, put)
			return float64(totalCPU()-before) / float64(calls)
		})
	}
	var plain, one, two []float64
	for round := range rounds {
		cost := make([]float64, len(measure))
		for i := range measure {
			i = (i + round) % len(measure)
			cost[i] = measure[i]()
		}
		plain = append(plain, cost[0])
		one = append(one, cost[1]/cost[0])
		two = append(two, cost[2]/cost[0])
	}
	report("cpu_unsharded_us", median(plain)/1000)
	report("calls_per_s_per_group", ratePerGroup)
	reportMedian("cpu_ratio_one_shard", one)
	reportMedian("cpu_ratio_two_shards", two)
}

// TestMeasureMemory compares the largest live heap of any replica before and after 262,144 rows of
// 400 bytes are spread over four shards.
func TestMeasureMemory(t *testing.T) {
	const prefixes, rowsPerPrefix, rowSize = 16384, 16, 400
	c := newDeployment(t)
	groups := []string{"bank", "bank.s1", "bank.s2", "bank.s3"}
	c.startGroups(groups...)
	largestHeap := func(groups ...string) float64 {
		time.Sleep(2 * time.Second) // the replicas truncate their logs
		all := c.usageOf(command{CollectGarbage: true}, groups...)
		return float64(slices.MaxFunc(all, func(a, b usage) int { return cmp.Compare(a.Heap, b.Heap) }).Heap)
	}
	empty := largestHeap("bank")
	conn := c.Dial("bank")
	for i := range prefixes {
		c.must(fill(conn, fmt.Sprintf("user%d/", i), rowsPerPrefix, rowSize))
	}
	unsharded := largestHeap("bank")
	c.want(0, "", "shards init bank --yes")
	start := time.Now()
	c.want(0, "", "shards balance bank "+strings.Join(groups, " "))
	took := time.Since(start)
	sharded := largestHeap(groups...)
	report("heap_empty_mib", empty/mib)
	report("heap_unsharded_mib", unsharded/mib)
	report("heap_four_shards_mib", sharded/mib)
	report("heap_ratio_four_shards", sharded/unsharded)
	report("balance_mib_per_s", 0.75*prefixes*rowsPerPrefix*rowSize/mib/took.Seconds())
}
