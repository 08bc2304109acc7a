//go:build unix

package upgrade

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/test/compat/upgrade/node"
)

// A library client and a stock client call throughout. Each call and each task must commit once.
func TestRollingUpgradeTurnsOrdinaryHandlersOnAndOff(t *testing.T) {
	g := newGroup(t, "payouts", 3)
	g.flags = append(g.flags, "-receiver", g.dir, "-stock-clients")
	deterministic := slices.Clip(g.flags)
	ordinary := slices.Concat(deterministic, []string{"-ordinary"})
	roll := func(flags []string) {
		g.flags = flags
		for _, m := range g.members {
			g.replace(m, newBuild)
		}
	}

	g.start(buildOf(format.OutcomeProtocol-1), g.members...)
	g.awaitInSync()
	load := startCounting(g)
	defer load.stop()
	load.wantRuns("the old build", false)

	// Running replicas cannot skip a protocol.
	for protocol := uint32(format.OutcomeProtocol); protocol < wire.Protocol; protocol++ {
		for _, m := range g.members {
			g.replace(m, buildOf(protocol))
		}
	}
	roll(deterministic)
	mirror := newMirror(g)
	mirror.restart(newBuild)

	// Its handlers would silently lose their context, so the replica must not join.
	early := g.members[0]
	g.stop(early)
	g.flags = ordinary
	g.start(newBuild, early)
	g.awaitExit(early)
	if log := g.log(early.name); !strings.Contains(log, "understudyctl finalize-upgrade") {
		t.Error("before the activation, the refusal of the option does not name the remedy")
	}
	g.flags = deterministic
	g.start(newBuild, early)
	g.awaitInSync()

	g.mustCtl(newBuild, "finalize-upgrade", node.Group)
	if got := g.status().Protocol; got != format.OutcomeProtocol {
		t.Fatalf("the group has protocol %d after finalize-upgrade, want %d", got, format.OutcomeProtocol)
	}
	load.wantRuns("activated", false)

	roll(ordinary)
	load.wantRuns("turned on", true)

	// Replicas without the option must replay the outcomes in their journals.
	g.flags = deterministic
	for _, m := range g.members {
		g.kill(m)
		g.start(newBuild, m)
		g.awaitInSync()
	}
	load.wantRuns("turned off", false)

	load.stop()
	load.wantEachCommittedOnce()
	g.awaitInSync()
	mirror.awaitEqual()
}

// A counting is a load of calls and tasks, each of which counts its commits under a key of its own.
type counting struct {
	*group
	stop  func()
	stock []*grpc.ClientConn // one for each replica

	mu   sync.Mutex
	keys [3][]string // of the calls that have succeeded, by worker
}

func startCounting(g *group) *counting {
	ctx, cancel := context.WithCancel(g.t.Context())
	var workers sync.WaitGroup
	c := &counting{group: g, stop: func() {
		cancel()
		workers.Wait()
	}}

	for _, m := range g.members {
		conn, err := grpc.NewClient(m.addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
		g.must(err)
		g.t.Cleanup(func() { _ = conn.Close() }) // cannot fail the first time
		c.stock = append(c.stock, conn)
	}

	for worker, call := range [len(c.keys)]func(key string) error{
		func(key string) error { return g.call(node.Counted, key, 0) },
		func(key string) error { return g.call(node.Ended, key, 0) },
		func(key string) error { return c.callStock(node.Counted, key) },
	} {
		workers.Go(func() { c.work(ctx, worker, call) })
	}
	return c
}

// work makes calls until ctx ends. None may fail.
func (c *counting) work(ctx context.Context, worker int, call func(key string) error) {
	for i := 0; ctx.Err() == nil; i++ {
		key := fmt.Sprint(worker, "-", i)
		if err := call(key); err != nil {
			c.t.Errorf("call %s: %v", key, err)
			continue
		}

		c.mu.Lock()
		c.keys[worker] = append(c.keys[worker], key)
		c.mu.Unlock()
		time.Sleep(pollInterval / 10)
	}
}

// callStock retries a call at one replica after the other, as a proxy would.
func (c *counting) callStock(kind node.Kind, key string, opts ...grpc.CallOption) error {
	ctx, cancel := context.WithTimeout(c.t.Context(), timeout)
	defer cancel()
	ctx = metadata.AppendToOutgoingContext(ctx, "idempotency-key", key)
	request := &node.Request{Name: key, JsonName: string(kind)}

	for attempt := len(c.succeeded()[0]); ; attempt++ { // the calls begin at different replicas
		err := c.stock[attempt%len(c.stock)].Invoke(ctx, node.Do, request, new(emptypb.Empty), opts...)
		if status.Code(err) != codes.Unavailable {
			return err
		}
		time.Sleep(pollInterval / 10)
	}
}

func (c *counting) succeeded() (keys [3][]string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for worker := range keys {
		keys[worker] = slices.Clone(c.keys[worker])
	}
	return keys
}

// wantRuns checks whether ordinary handlers commit the next calls of each worker.
func (c *counting) wantRuns(step string, want bool) {
	const calls = 10
	c.t.Helper()
	before := c.succeeded()

	c.await(func() error {
		keys := c.succeeded()
		counts := c.state().Counts
		for worker := range keys {
			first := len(before[worker]) + 1 // the one before may have begun earlier
			if len(keys[worker]) < first+calls {
				return fmt.Errorf("%s: worker %d makes no progress", step, worker)
			}

			for _, key := range keys[worker][first : first+calls] {
				if counts[key] == 0 {
					return fmt.Errorf("%s: %s has not committed", step, key)
				}
				if isRun := counts[key+node.RunSuffix] != 0; isRun != want {
					c.t.Fatalf("%s: the handler of %s was ordinary: %v, want %v", step, key, isRun, want)
				}
			}
		}
		return nil
	})
}

func (c *counting) wantEachCommittedOnce() {
	c.t.Helper()
	keys := c.succeeded()
	all := slices.Concat(keys[:]...)

	c.await(func() error {
		counts := c.state().Counts
		for _, key := range all {
			if counts[key] != 1 {
				return fmt.Errorf("%s has committed %d times, want 1", key, counts[key])
			}
		}
		return nil
	})
	c.t.Logf("%d calls and tasks have committed once", len(all))
}
