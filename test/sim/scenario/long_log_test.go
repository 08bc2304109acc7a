package scenario

import (
	"context"
	"fmt"
	"io"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// largeGroup is a group whose checkpoints are large for its memory limit, so that its log may
// outgrow that limit.
type largeGroup struct {
	*understudytest.Cluster
	t     *testing.T
	log   logRecorder
	conn  *grpc.ClientConn
	calls int64

	disks   []*fakedisk.Disk
	options []replica.Option // for the replicas that start next
	skew    atomic.Int64     // added to the replies

	mu                      sync.Mutex // guards the fields below
	checkpoints             int
	writing, mostConcurrent int
}

const largeState, largeMemory, largeCall = 10 << 20, 16 << 20, 256 << 10

var largePadding = make([]byte, largeState)

func newLargeGroup(t *testing.T, replicas int) *largeGroup {
	g := &largeGroup{t: t}
	for range replicas {
		g.disks = append(g.disks, fakedisk.New(journal.Sync, 0))
	}
	t.Cleanup(func() {
		for _, d := range g.disks {
			d.Crash()
		}
	})
	g.Cluster = understudytest.New(t, replicas, registerHooked(g.hook), g.log.option(),
		understudytest.Level(understudy.Stable), understudytest.EachReplica(func(host string) []replica.Option {
			return append([]replica.Option{replica.WithMemoryLimit(largeMemory),
				replica.WithJournal(g.disks[host[len(host)-1]-'0'].Open())}, g.options...)
		}))
	g.conn = g.Dial("client")
	return g
}

func (g *largeGroup) hook(h *hooked) {
	h.handle = func(ctx context.Context, name string) (int64, error) {
		time.Sleep(time.Millisecond) // so that watchMemory sees a replay in progress
		n, err := h.ledger.add(ctx, name)
		if n == 1 {
			n += g.skew.Load()
		}
		return n, err
	}
	h.snapshot = func() (func(io.Writer) error, error) {
		write, err := h.ledger.Snapshot()
		return func(w io.Writer) error {
			g.countWriter(1)
			defer g.countWriter(-1)
			time.Sleep(300 * time.Millisecond)
			if _, err := w.Write(largePadding); err != nil {
				return err
			}
			return write(w)
		}, err
	}
	h.restore = func(r io.Reader) error {
		if _, err := io.CopyN(io.Discard, r, largeState); err != nil {
			return err
		}
		return h.ledger.Restore(r)
	}
}

func (g *largeGroup) countWriter(delta int) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.checkpoints += max(delta, 0)
	g.writing += delta
	g.mostConcurrent = max(g.mostConcurrent, g.writing)
}

// resetCounts returns and clears the counts of checkpoints.
func (g *largeGroup) resetCounts() (checkpoints, mostConcurrent int) {
	g.mu.Lock()
	defer g.mu.Unlock()
	checkpoints = g.checkpoints
	mostConcurrent = g.mostConcurrent
	g.checkpoints = 0
	g.mostConcurrent = 0
	return checkpoints, mostConcurrent
}

func (g *largeGroup) wantCheckpoints(want int) {
	g.t.Helper()
	if n, concurrent := g.resetCounts(); n != want || concurrent > 1 {
		g.t.Errorf("got %d checkpoints, up to %d at a time; want %d, one at a time", n, concurrent, want)
	}
}

// write logs requests of the given total size, and checks that each continues the ledger.
func (g *largeGroup) write(bytes int) {
	g.t.Helper()
	for ; bytes > 0; bytes -= largeCall {
		g.calls++
		n, err := add(g.t.Context(), g.conn, fmt.Sprint(g.calls, strings.Repeat(" ", min(bytes, largeCall))))
		if err != nil || n != g.calls {
			g.t.Fatalf("call %d returned %d, %v", g.calls, n, err)
		}
	}
}

func (g *largeGroup) kill(replicas ...int) {
	for _, i := range replicas {
		g.Crash(i)
		g.disks[i].Crash()
	}
	for _, i := range replicas {
		g.Kill(i)
	}
}

func TestReplicasTakeTurnsAtCheckpointsInProportionToTheState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newLargeGroup(t, 3)
		g.resetCounts()
		g.write(2*largeState - 1<<20)
		time.Sleep(35 * time.Second)
		g.wantCheckpoints(0)
		g.write(2 << 20)
		time.Sleep(3 * time.Second)
		g.wantCheckpoints(3)
		g.write(1)
		time.Sleep(45 * time.Second) // the age of the log now causes them
		g.wantCheckpoints(3)
	})
}

func TestLogLargerThanTheMemoryLimitIsRecovered(t *testing.T) {
	restartAll := func(g *largeGroup) {
		g.kill(0, 1)
		g.resetCounts()
		g.Start(0)
		g.Start(1)
	}
	for name, restart := range map[string]func(*largeGroup){
		"all": func(g *largeGroup) {
			restartAll(g)
			g.AwaitInSync(2)
			g.log.wantNone(g.t, "evicted", "fetching a checkpoint")
			g.write(2 << 20) // the recovered log counts toward the next checkpoint
			time.Sleep(3 * time.Second)
			g.wantCheckpoints(2)
		},
		"all as cold backups": func(g *largeGroup) {
			g.options = []replica.Option{replica.WithPassive(replica.Cold)}
			restartAll(g)
			g.AwaitInSync(2)
			time.Sleep(11 * time.Second) // a newer checkpoint replaces the backup's prefix
			g.write(1)
			primary := g.Primary()
			g.kill(primary)
			g.Start(primary)
		},
		"one joins": func(g *largeGroup) {
			g.kill(1)
			g.write(1)
			g.Start(1)
			g.AwaitInSync(2)
			g.log.want(g.t, "catching up from journal")
			g.kill(0)
			g.Start(0)
		},
		"restored": func(g *largeGroup) {
			g.kill(0, 1)
			g.Store().Restore(nil)
			old := g.disks[0]
			defer old.Crash()
			g.disks = []*fakedisk.Disk{fakedisk.New(journal.Sync, 0), fakedisk.New(journal.Sync, 0)}
			mustSucceed(g.t, g.RestoreJournal(0, old.Open())())
			g.conn = g.Dial("new")
			g.Start(1)
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newLargeGroup(t, 2)
				g.write(2*largeState - 1<<20)
				watchMemory(t, g.Cluster, 2)
				restart(g)
				g.AwaitInSync(2)
				g.write(1)
				g.log.wantNone(t, "quarantining", "cannot recover", "disconnected joiner")
			})
		})
	}
}

func TestReplayIsVerifiedAlsoWhereTheLogIsNotInMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newLargeGroup(t, 1)
		g.write(largeState)
		g.kill(0)
		g.skew.Store(1)
		understudytest.AllowMismatches()(g.Cluster)
		g.Start(0)
		awaitStatus(t, g.Cluster, 0, time.Minute, func(s replica.Status) bool { return s.Quarantine != "" })
	})
}
