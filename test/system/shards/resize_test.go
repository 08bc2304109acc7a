//go:build unix

package shards

import (
	"bufio"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/transport"
)

const (
	keyCount       = 512
	callersPerConn = 4
	killsPerStep   = 5
)

// TestResize grows a running unsharded service to four shards and shrinks it to two, under load,
// while primaries and the mover are killed.
func TestResize(t *testing.T) {
	c := newDeployment(t)
	c.startGroups("bank")
	var seeds []string
	for _, r := range c.Read("bank").Replicas {
		seeds = append(seeds, r.Addr)
	}
	pause := func(time.Duration) time.Duration { return 2 * time.Millisecond }
	l := startLoad(t, pause, c.Dial("bank"), c.Dial("bank", transport.WithFanOut()),
		c.Dial("bank", transport.WithSeeds(seeds...)))
	defer l.stop()
	var k kills
	c.startGroups("bank.s1", "bank.s2", "bank.s3")
	c.want(0, `bank +4096`, "shards init bank --yes")
	all := []string{"bank", "bank.s1", "bank.s2", "bank.s3"}
	c.runWithKills(&k, "shards balance bank bank.s1 bank.s2 bank.s3", all)
	c.want(0, `(bank\S* +1024 .*){4}`, "shards list bank")
	c.runWithKills(&k, "shards drain bank bank bank.s3", all)
	c.want(0, `^GROUP[^\n]*\nbank.s1 +2048[^\n]*\nbank.s2 +2048[^\n]*\n$`, "shards list bank")
	l.awaitCalls()
	c.killGroup("bank")
	c.killGroup("bank.s3")
	l.awaitCalls()
	l.check(c.Dial("bank"), k)
}

// check stops the load, verifies its histories and the rows, and adds the result to the summary.
func (l *load) check(conn *grpc.ClientConn, k kills) {
	l.stop()
	lost, duplicated := l.compareRows(conn)
	var violations int
	for _, history := range l.histories {
		if porcupine.CheckOperationsTimeout(listModel, history, time.Minute) != porcupine.Ok {
			violations++
		}
	}
	summary += fmt.Sprintf("calls=%d primaries_killed=%d movers_killed=%d moves_interrupted=%d "+
		"nonlinearizable_keys=%d failed=%d lost=%d duplicated=%d\n",
		l.calls.Load(), k.primaries, k.movers, k.interrupted, violations, l.failed.Load(), lost, duplicated)
	if violations+int(l.failed.Load())+lost+duplicated > 0 || k.movers == 0 {
		l.t.Error("want no violation, no failed, lost or duplicated call, and a killed mover")
	}
}

type kills struct{ primaries, movers, interrupted int }

// runWithKills runs a command until it succeeds. During each of the first runs it kills the primary
// of a group that takes part in the current move, and a little later the command.
func (c *deployment) runWithKills(k *kills, args string, groups []string) {
	for round := range killsPerStep {
		cmd := c.command(args)
		stderr, err := cmd.StderrPipe()
		c.must(err)
		c.must(cmd.Start())
		progress := bufio.NewScanner(stderr)
		if !progress.Scan() || !strings.HasPrefix(progress.Text(), "moved ") {
			if err := cmd.Wait(); err != nil {
				c.t.Fatalf("understudyctl %s: %v: %s", args, err, progress.Text())
			}
			break
		}
		moving := slices.DeleteFunc(strings.Fields(strings.ReplaceAll(progress.Text(), ";", "")),
			func(word string) bool { return !slices.Contains(groups, word) })
		group := moving[round%2] // the source or the target
		primary := c.Read(group).Primary.Name
		c.replicas[group][primary].KillAndWait()
		k.primaries++
		for range 2 { // the mover has survived the failover
			progress.Scan()
		}
		time.Sleep(rand.N(10 * time.Millisecond))
		_ = cmd.Process.Kill()
		if cmd.Wait() != nil {
			k.movers++
		}
		if out, _ := c.run("shards list bank"); strings.Contains(out, "moving") {
			k.interrupted++
		}
		c.start(group, primary, c.replicas[group][primary].release)
		c.awaitInSync(group)
	}
	c.want(0, "", args)
}

// A load appends unique words to lists and reads them, and records a history per key.
type load struct {
	t             *testing.T
	stop          func()
	calls, failed atomic.Int64
	perCaller     []atomic.Int64

	mu        sync.Mutex
	histories [keyCount][]porcupine.Operation
	slowest   time.Duration // of the calls since takeSlowest
}

// listModel describes a list by its length. An operation's input is the appended word, or "" for a
// read, and its output is the resulting length, or nil if the call has failed.
var listModel = porcupine.Model{
	Init: func() any { return 0 },
	Step: func(state, input, output any) (bool, any) {
		length := state.(int)
		if input != "" {
			length++
		}
		return output == nil || output == length, length
	},
}

func keyName(i int) string { return "key" + strconv.Itoa(i) }

// startLoad starts callers that pause between calls, to leave CPU for the joins. pause receives the
// duration of the caller's last call.
func startLoad(t *testing.T, pause func(time.Duration) time.Duration, conns ...*grpc.ClientConn) *load {
	l := &load{t: t, perCaller: make([]atomic.Int64, len(conns)*callersPerConn)}
	var stopped atomic.Bool
	var wg sync.WaitGroup
	start := time.Now()
	for caller := range l.perCaller {
		wg.Go(func() {
			for n := 0; !stopped.Load(); n++ {
				word := ""
				if n%4 != 0 {
					word = fmt.Sprintf("%d-%d", caller, n)
				}

				began := time.Now()
				l.record(conns[caller%len(conns)], caller, rand.N(keyCount), word, start)
				time.Sleep(pause(time.Since(began)))
			}
		})
	}
	l.stop = func() {
		stopped.Store(true)
		wg.Wait()
	}
	return l
}

// record appends word to a list, or reads the list if word is empty.
func (l *load) record(conn *grpc.ClientConn, caller, key int, word string, start time.Time) {
	op := porcupine.Operation{ClientId: caller, Input: word, Call: int64(time.Since(start))}
	var reply string
	var err error
	if word == "" {
		reply, err = call(conn, methodGet, keyName(key), "")
		op.Output = strings.Count(reply, " ")
	} else {
		reply, err = call(conn, methodAppend, keyName(key), word)
		op.Output, _ = strconv.Atoi(reply)
	}
	op.Return = int64(time.Since(start))
	l.calls.Add(1)
	l.perCaller[caller].Add(1)

	l.mu.Lock()
	defer l.mu.Unlock()
	l.slowest = max(l.slowest, time.Duration(op.Return-op.Call))
	if err != nil {
		if l.failed.Add(1) <= 10 {
			l.t.Errorf("caller %d, %s: %v", caller, keyName(key), err)
		}
		// The failure fails the test. But the call may still take effect, and a history without it
		// would then also report a violation that has not happened.
		op.Output = nil
		op.Return = math.MaxInt64
	}
	l.histories[key] = append(l.histories[key], op)
}

// takeSlowest waits for the calls in progress, and returns the longest duration of any call since
// its previous use.
func (l *load) takeSlowest() (slowest time.Duration) {
	l.awaitCalls()
	l.mu.Lock()
	defer l.mu.Unlock()
	slowest = l.slowest
	l.slowest = 0
	return slowest
}

// awaitCalls waits until every caller has made more calls, so none is left from before.
func (l *load) awaitCalls() {
	var want []int64
	for i := range l.perCaller {
		want = append(want, l.perCaller[i].Load()+20)
	}
	for i := range l.perCaller {
		for l.perCaller[i].Load() < want[i] && l.failed.Load() == 0 {
			time.Sleep(10 * time.Millisecond)
		}
	}
}

// compareRows counts the acknowledged words that are missing, and the words that are repeated.
func (l *load) compareRows(conn *grpc.ClientConn) (lost, duplicated int) {
	for key, history := range l.histories {
		list, err := call(conn, methodGet, keyName(key), "")
		if err != nil {
			l.t.Fatal(err)
		}
		count := map[any]int{}
		for word := range strings.FieldsSeq(list) {
			count[word]++
			if count[word] > 1 {
				duplicated++
			}
		}
		for _, op := range history {
			isAcknowledgedWrite := op.Input != "" && op.Output != nil
			if isAcknowledgedWrite && count[op.Input] == 0 {
				lost++
			}
		}
	}
	return lost, duplicated
}
