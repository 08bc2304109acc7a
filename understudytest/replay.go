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
		r := &rehearsing{t: t, strays: map[string]bool{}}
		backup := r.test()
		backup.Heard = func(turn replay.Turn) {
			r.mu.Lock()
			defer r.mu.Unlock()
			r.turns = append(r.turns, turn)
		}
		r.c = New(t, 2, register, append(opts, func(c *Cluster) {
			c.test = map[string]*replay.Rehearsal{"replica0": r.test(), "replica1": backup}
		})...)
		calls(t.Context(), r.c.Dial("client"))
		r.c.AwaitExecuted()
		r.mu.Lock()
		turns := r.turns
		r.mu.Unlock()

		defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
		one := r.plays(turns, calmly)
		runtime.GOMAXPROCS(8)
		r.compares("on eight processors, a second later: does its handler ask for the time, go through a map, or "+
			"begin a goroutine?", one, r.plays(turns, hastily))
		r.compares("after a replica has joined: does Snapshot write, and Restore read, all that its handler uses?", one,
			r.plays(turns, joining))
	})
}

// manner is how turns are played.
type manner int

const (
	calmly  manner = iota // goroutines that shouldn't be there have ended before the next turn
	hastily               // they may not have
	joining               // as calmly, and another replica goes on after each turn
)

// rehearsing is what Replay does.
type rehearsing struct {
	t *testing.T
	c *Cluster

	mu     sync.Mutex // guards what follows
	turns  []replay.Turn
	strays map[string]bool // methods that were named
}

// played is what came of the turns once.
type played struct {
	said   []replay.Said
	state  []byte
	varies bool // Snapshot writes the same state in more than one way
}

// test is a rehearsal that finds goroutines.
func (r *rehearsing) test() *replay.Rehearsal {
	return &replay.Rehearsal{Strays: func(method string) {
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
func (r *rehearsing) stage() replay.Stage {
	test, late := r.test(), &lateState{}
	joined, err := replica.Join(replay.With(context.Background(), test), "etcd:///"+group, replica.State(late),
		append([]replica.Option{replica.Name("replay"), replica.Store(memory.NewStore().Client(group)),
			replica.Logger(r.c.log)}, r.c.replica...)...)
	if err != nil {
		r.t.Fatal(err)
	}
	s := grpc.NewServer(interceptor.ServerOptions(joined)...)
	late.Snapshotter = r.c.register(joined.Registrar(s))
	return test.Stage
}

// plays executes the turns. Whoever asks for the time has another answer each time that it is
// called.
func (r *rehearsing) plays(turns []replay.Turn, how manner) (p played) {
	r.t.Helper()
	time.Sleep(time.Second) // fake
	stage := r.stage()
	defer func() { stage.End() }()
	for _, turn := range turns {
		said := stage.Take(turn)
		if how != hastily {
			synctest.Wait()
		}
		p.said = append(p.said, said)
		if how != joining {
			continue
		}
		next := r.stage()
		ok, err := next.Enter(stage)
		if err != nil {
			next.End()
			r.t.Errorf("no replica can join after turn %d, of %s: %v", said.OrderNum, said.Method, err)
			return p
		}
		if ok {
			stage.End()
			stage = next
		}
	}
	synctest.Wait()
	for i := range 3 {
		state, err := stage.State()
		if err != nil {
			r.t.Errorf("Snapshot: %v", err)
		}
		p.varies = p.varies || i > 0 && !bytes.Equal(state, p.state)
		p.state = state
	}
	return p
}

// compares names the first turn that has said something else.
func (r *rehearsing) compares(when string, one, other played) {
	r.t.Helper()
	for i, said := range other.said {
		if said != one.said[i] {
			r.t.Errorf("turn %d, of %s, has said something else %s", said.OrderNum, said.Method, when)
			return
		}
	}
	if len(one.said) == len(other.said) && !one.varies && !other.varies && !bytes.Equal(one.state, other.state) {
		r.t.Errorf("the state is another one %s\n%s\nand it was\n%s", when, short(other.state), short(one.state))
	}
}

// short is the beginning of a state, for people.
func short(state []byte) string {
	const most = 500
	if len(state) > most {
		return fmt.Sprintf("%q… (%d bytes)", state[:most], len(state))
	}
	return fmt.Sprintf("%q", state)
}
