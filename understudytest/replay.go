package understudytest

import (
	"bytes"
	"context"
	"fmt"
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/replay"
	"github.com/understudy-rpc/understudy/replica"
)

// Replay checks that a service is deterministic for a given workload. It runs calls against a
// group, records the log, and re-executes it: on one processor, a second later on eight, with a
// snapshot restored after every turn, and on an instance that has executed it before and has then
// restored the first snapshot. understudy.Now and understudy.Rand repeat their values; time.Now and
// map iteration order do not. Replay fails the test if
//
//   - a turn produces a different reply, error, metadata or stream message;
//   - the final snapshots differ (unless Snapshot's encoding itself varies);
//   - Restore keeps a part of the state that it should replace;
//   - a streaming handler cannot resume from its understudy.StreamState, after a turn or while
//     a client that does not read blocks one of its Sends; or
//   - a stream is used in a goroutine that was not started with understudy.Go.
//
// Replay does not check ordinary handlers, whose logged writes it applies.
//
// Replay blocks each Send that a full window could block, up to 100 in one turn.
//
// It checks only the code that runs before calls returns, and neither live reads nor ordinary
// handlers. Cover every method and its error paths, and sleep in calls until the timers have fired.
// Put many keys in each map, so that a dependency on iteration order shows.
//
// Replay creates its own synctest bubble and passes opts to [New].
func Replay[R Register](
	t *testing.T, register R, calls func(ctx context.Context, conn *grpc.ClientConn), opts ...Option,
) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		r := &replayer{t: t, strays: map[string]bool{}}
		backup := r.newHooks()
		backup.OnTurn = func(turn replay.Turn) {
			r.mu.Lock()
			defer r.mu.Unlock()
			r.turns = append(r.turns, turn)
		}
		r.c = New(t, 2, register, append(opts, func(c *Cluster) {
			c.hooks = map[string]*replay.Hooks{"replica0": r.newHooks(), "replica1": backup}
		})...)
		calls(t.Context(), r.c.Dial("client"))
		r.c.AwaitExecuted()
		r.mu.Lock()
		turns := r.turns
		r.mu.Unlock()

		defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
		one := r.run(turns, modeSettled)
		runtime.GOMAXPROCS(8)
		r.compare("on eight processors, a second later; check the handler for time.Now, map iteration and goroutines",
			one, r.run(turns, modeRacing))
		r.compare("after restoring a snapshot; check that Snapshot and Restore cover all state that the handler uses, "+
			"and that equal states have equal bytes", one, r.run(turns, modeRestoring))
		if !t.Failed() { // a nondeterministic handler would make Restore look faulty
			r.restoreIntoUsedInstance(turns, one)
		}
		if !t.Failed() {
			r.blockEachSend(turns)
		}
	})
}

// replayMode selects how the recorded turns are re-executed.
type replayMode int

const (
	modeSettled   replayMode = iota // after each turn, wait for goroutines that the handler left running
	modeRacing                      // let such goroutines race with the next turn
	modeRestoring                   // like modeSettled, and restore into a new instance after each turn
)

// replayer holds the state of one call to Replay.
type replayer struct {
	t *testing.T
	c *Cluster

	mu     sync.Mutex // guards the fields below
	turns  []replay.Turn
	strays map[string]bool // methods already reported for using a stream outside understudy.Go
}

// replayResult is the outcome of one re-execution.
type replayResult struct {
	outputs []replay.Output
	state   []byte
	varies  bool // Snapshot's encoding of the same state varies between calls
}

// newHooks returns hooks that fail the test if a stream is used in a goroutine that understudy.Go
// did not start (a stray goroutine).
func (r *replayer) newHooks() *replay.Hooks {
	return &replay.Hooks{OnUnmanagedGoroutine: func(method string) {
		r.mu.Lock()
		defer r.mu.Unlock()
		if !r.strays[method] {
			r.strays[method] = true
			r.t.Errorf("%s uses its stream outside the handler's goroutine; start goroutines with understudy.Go",
				method)
		}
	}}
}

// newExecutor returns an executor for a fresh service instance that is not connected to a group.
func (r *replayer) newExecutor() replay.Replayer {
	test := r.newHooks()
	r.c.newOfflineReplica(test)
	return test.Replayer
}

// newOfflineReplica registers a fresh service instance with a replica that never serves. The caller
// drives its executor through hooks.
func (c *Cluster) newOfflineReplica(hooks *replay.Hooks) (*replica.Replica, *grpc.Server) {
	c.t.Helper()
	late := &lateState{}
	kind := c.kind(c.unversioned, late)
	r, err := replica.New(replay.NewContext(context.Background(), hooks), "etcd:///"+group, kind,
		append([]replica.Option{replica.WithName("replay"), replica.WithStore(memory.NewStore()),
			replica.WithLogger(c.log)}, c.replica...)...)
	if err != nil {
		c.t.Fatal(err)
	}

	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	late.Snapshotter = c.unversioned.registration(c.t)(r.Registrar(s))
	return r, s
}

// run executes turns on a fresh service instance.
func (r *replayer) run(turns []replay.Turn, mode replayMode) (p replayResult) {
	r.t.Helper()
	time.Sleep(time.Second) // makes time.Now differ between runs
	exec := r.newExecutor()
	defer func() { exec.Close() }()
	for _, turn := range turns {
		output := exec.Execute(turn)
		if mode != modeRacing {
			synctest.Wait()
		}
		p.outputs = append(p.outputs, output)
		if mode != modeRestoring {
			continue
		}
		next := r.newExecutor()
		ok, err := next.RestoreFrom(exec)
		if err != nil {
			next.Close()
			r.t.Errorf("restore snapshot taken after turn %d of %s: %v", output.OrderNum, output.Method, err)
			return p
		}
		if ok {
			exec.Close()
			exec = next
		}
	}
	synctest.Wait()
	p.state, p.varies = r.snapshot(exec)
	return p
}

// snapshot returns the service's snapshot, and whether its encoding varies between calls.
func (r *replayer) snapshot(exec replay.Replayer) (state []byte, varies bool) {
	r.t.Helper()
	for i := range 3 {
		next, err := exec.State()
		if err != nil {
			r.t.Errorf("Snapshot: %v", err)
		}
		if i > 0 && !bytes.Equal(next, state) {
			varies = true
		}
		state = next
	}
	return state, varies
}

// restoreIntoUsedInstance checks that Restore discards the state that it finds. A replica whose
// store has outlived its process relies on that, because it restores a checkpoint and executes the
// later turns again. want is the result of turns on a fresh instance.
func (r *replayer) restoreIntoUsedInstance(turns []replay.Turn, want replayResult) {
	r.t.Helper()
	const when = "after restoring the first snapshot into a used instance; check that Restore replaces the whole state"

	fresh := r.newExecutor()
	defer fresh.Close()
	used := r.newExecutor()
	defer used.Close()

	executeAll(used, turns)
	if _, err := used.RestoreFrom(fresh); err != nil {
		r.t.Errorf("restore the first snapshot into a used instance: %v", err)
		return
	}

	// The turns may overwrite whatever Restore has kept, so compare the states before them too.
	var first, restored replayResult
	first.state, first.varies = r.snapshot(fresh)
	restored.state, restored.varies = r.snapshot(used)
	if !want.varies {
		r.compare(when, first, restored)
	}

	var again replayResult
	again.outputs = executeAll(used, turns)
	again.state, again.varies = r.snapshot(used)
	r.compare(when, want, again)
}

// maxBlockedSends limits the Sends that Replay blocks between two snapshots, because each one costs
// an execution of the earlier ones.
const maxBlockedSends = 100

// blockEachSend checks that a handler resumes from each Send that can block.
func (r *replayer) blockEachSend(turns []replay.Turn) {
	r.t.Helper()
	sends := 0
	ahead := r.newExecutor() // finds the Sends
	defer ahead.Close()
	ahead.BlockSends(func() bool {
		sends++
		return false
	})
	base := r.newExecutor() // follows it from one snapshot to the next
	defer base.Close()

	var pending []replay.Turn
	for _, turn := range turns {
		output := ahead.Execute(turn)
		synctest.Wait()
		pending = append(pending, turn)
		if !ahead.CanSnapshot() {
			continue
		}

		for n := range min(sends, maxBlockedSends) {
			if err := r.resumeFromSend(base, pending, n); err != nil {
				r.t.Errorf("restore snapshot taken while a Send blocks in turn %d: %v", output.OrderNum, err)
				return
			}
		}
		executeAll(base, pending)
		pending = nil
		sends = 0
	}
}

// resumeFromSend executes turns on a copy of base, blocks all Sends after the first n, and restores
// the result.
func (r *replayer) resumeFromSend(base replay.Replayer, turns []replay.Turn, n int) error {
	blocked := r.newExecutor()
	defer blocked.Close()
	if _, err := blocked.RestoreFrom(base); err != nil {
		return err
	}
	blocked.BlockSends(func() bool {
		n--
		return n < 0
	})
	executeAll(blocked, turns)

	resumed := r.newExecutor()
	defer resumed.Close()
	_, err := resumed.RestoreFrom(blocked)
	return err
}

func executeAll(exec replay.Replayer, turns []replay.Turn) (outputs []replay.Output) {
	for _, turn := range turns {
		outputs = append(outputs, exec.Execute(turn))
		synctest.Wait()
	}
	return outputs
}

// compare reports the first difference between two runs.
func (r *replayer) compare(when string, one, other replayResult) {
	r.t.Helper()
	for i, output := range other.outputs {
		if output != one.outputs[i] {
			r.t.Errorf("turn %d of %s produced different output %s", output.OrderNum, output.Method, when)
			return
		}
	}
	if len(one.outputs) == len(other.outputs) && !one.varies && !other.varies && !bytes.Equal(one.state, other.state) {
		r.t.Errorf("final state differs %s\ngot  %s\nwant %s", when, truncate(other.state), truncate(one.state))
	}
}

// truncate quotes the beginning of a snapshot for an error message.
func truncate(state []byte) string {
	const maxLen = 500
	if len(state) > maxLen {
		return fmt.Sprintf("%q… (%d bytes)", state[:maxLen], len(state))
	}
	return fmt.Sprintf("%q", state)
}
