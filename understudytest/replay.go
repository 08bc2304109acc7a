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

// Replay says whether a service is deterministic, as far as some calls show. calls makes them, with
// the service's own client, and may check what comes back. Then what was ordered is executed again,
// without a network: on one processor, a second later on eight, and by replicas of which a new one
// joins after each turn. Now and Rand are as they were; what time.Now says isn't, nor the order of
// maps. Replay fails the test, and names the method and the turn,
//
//   - if a turn says something else: a reply, an error, metadata, or a message of a stream;
//   - if the states differ in the end, as Snapshot writes them (unless that varies by itself);
//   - if a streaming handler doesn't find where it was by what it has put into understudy.Local;
//   - if it has used its stream in a goroutine that understudy.Go hasn't begun.
//
// It runs in fake time, in a bubble of its own, and opts are those of New.
func Replay(t *testing.T, register Register, calls func(ctx context.Context, conn *grpc.ClientConn), opts ...Option) {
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
		r.compare("on eight processors, a second later: does its handler ask for the time, go through a map, or "+
			"begin a goroutine?", one, r.run(turns, modeRacing))
		r.compare("after a replica has joined: does Snapshot write, and Restore read, all that its handler uses?", one,
			r.run(turns, modeRestoring))
	})
}

// manner is how turns are played.
type replayMode int

const (
	modeSettled   replayMode = iota // goroutines that shouldn't be there have ended before the next turn
	modeRacing                      // they may not have
	modeRestoring                   // as calmly, and another replica goes on after each turn
)

// rehearsing is what Replay does.
type replayer struct {
	t *testing.T
	c *Cluster

	mu     sync.Mutex // guards what follows
	turns  []replay.Turn
	strays map[string]bool // methods that were named
}

// played is what came of the turns once.
type replayResult struct {
	outputs []replay.Output
	state   []byte
	varies  bool // Snapshot writes the same state in more than one way
}

// test is a rehearsal that finds goroutines.
func (r *replayer) newHooks() *replay.Hooks {
	return &replay.Hooks{OnUnmanagedGoroutine: func(method string) {
		r.mu.Lock()
		defer r.mu.Unlock()
		if !r.strays[method] {
			r.strays[method] = true
			r.t.Errorf("%s uses its stream in a goroutine that isn't its handler's: begin it with understudy.Go",
				method)
		}
	}}
}

// stage is a replica's application that isn't served.
func (r *replayer) newExecutor() replay.Replayer {
	test, late := r.newHooks(), &lateState{}
	joined, err := replica.New(replay.NewContext(context.Background(), test), "etcd:///"+group, replica.State(late),
		append([]replica.Option{replica.WithName("replay"), replica.WithElection(memory.NewStore().Client(group)),
			replica.WithLogger(r.c.log)}, r.c.replica...)...)
	if err != nil {
		r.t.Fatal(err)
	}
	s := grpc.NewServer(interceptor.ServerOptions(joined)...)
	late.Snapshotter = r.c.register(joined.Registrar(s))
	return test.Replayer
}

// plays executes the turns. Whoever asks for the time has another answer each time that it is
// called.
func (r *replayer) run(turns []replay.Turn, mode replayMode) (p replayResult) {
	r.t.Helper()
	time.Sleep(time.Second) // fake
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
			r.t.Errorf("no replica can join after turn %d, of %s: %v", output.OrderNum, output.Method, err)
			return p
		}
		if ok {
			exec.Close()
			exec = next
		}
	}
	synctest.Wait()
	for i := range 3 {
		state, err := exec.State()
		if err != nil {
			r.t.Errorf("Snapshot: %v", err)
		}
		p.varies = p.varies || i > 0 && !bytes.Equal(state, p.state)
		p.state = state
	}
	return p
}

// compares names the first turn that has said something else.
func (r *replayer) compare(when string, one, other replayResult) {
	r.t.Helper()
	for i, output := range other.outputs {
		if output != one.outputs[i] {
			r.t.Errorf("turn %d, of %s, has said something else %s", output.OrderNum, output.Method, when)
			return
		}
	}
	if len(one.outputs) == len(other.outputs) && !one.varies && !other.varies && !bytes.Equal(one.state, other.state) {
		r.t.Errorf("the state is another one %s\n%s\nand it was\n%s", when, truncate(other.state), truncate(one.state))
	}
}

// short is the beginning of a state, for people.
func truncate(state []byte) string {
	const maxLen = 500
	if len(state) > maxLen {
		return fmt.Sprintf("%q… (%d bytes)", state[:maxLen], len(state))
	}
	return fmt.Sprintf("%q", state)
}
