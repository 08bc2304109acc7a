package scenario

import (
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

func addCalls(t *testing.T, c *understudytest.Cluster, calls int) {
	t.Helper()
	conn := c.Dial("client")
	for i := range calls {
		if _, err := add(t.Context(), conn, fmt.Sprint(i)); err != nil {
			t.Fatal(err)
		}
	}
}

// The log is short and younger than 30 s, but its handlers have run for 28 s.
func TestSlowHandlersDoNotProlongARestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 2, registerDelayed(t, func(int) delays {
			return delays{handle: 200 * time.Millisecond}
		}), understudytest.Level(understudy.Stable), understudytest.Journals(journal.Sync))
		addCalls(t, c, 140)
		c.PowerCut(0, 1)
		c.Start(0)
		c.Start(1)
		awaitStatus(t, c, 0, 12*time.Second, ready)
		awaitStatus(t, c, 1, 3*time.Second, ready)
	})
}

// slowDisks are the disks of a group of two replicas. Each sync takes 100 ms.
type slowDisks [2]*fakedisk.Disk

func newSlowDisks(t *testing.T) (d slowDisks) {
	for i := range d {
		d[i] = fakedisk.New(journal.Sync, 100*time.Millisecond)
		t.Cleanup(d[i].Crash)
	}
	return d
}

// option gives each replica its disk, and opts.
func (d slowDisks) option(opts ...replica.Option) understudytest.Option {
	return understudytest.EachReplica(func(host string) []replica.Option {
		return append([]replica.Option{replica.WithJournal(d[host[len(host)-1]-'0'].Open())}, opts...)
	})
}

// restartAll cuts the power, starts both replicas, and returns the number of entries in the longer
// log. It first starts each replica alone, because a replica that waits for its peer reports that
// number.
func (d slowDisks) restartAll(t *testing.T, c *understudytest.Cluster) (entries uint64) {
	t.Helper()
	for i := range d {
		c.Crash(i)
		d[i].CutPower()
	}
	for i := range d {
		c.Kill(i)
	}
	for i := range d {
		c.Start(i)
		awaitStatus(t, c, i, 5*time.Second, func(s replica.Status) bool {
			if s.Restart == nil || s.Restart.Phase != replica.RestartWaiting {
				return false
			}
			entries = max(entries, s.Restart.Entries)
			return true
		})
		c.Crash(i)
		d[i].Crash()
		c.Kill(i)
	}
	for i := range d {
		c.Start(i)
	}
	c.AwaitInSync(len(d))
	return entries
}

// A slow disk prolongs each checkpoint, and thereby the pause before the next one.
func TestSlowDisksDoNotProlongARestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const calls = 50 // they end before the age of the log causes a checkpoint
		d := newSlowDisks(t)
		c := understudytest.New(t, 2, registerDelayed(t, func(int) delays {
			return delays{handle: 400 * time.Millisecond}
		}), understudytest.Level(understudy.Stable), d.option())
		addCalls(t, c, calls)
		if entries := d.restartAll(t, c); entries > calls*2/3 {
			t.Errorf("a log has %d entries after %d calls, want at most %d", entries, calls, calls*2/3)
		}
		if n, err := add(t.Context(), c.Dial("another"), "last"); n != calls+1 || err != nil {
			t.Errorf("add() = %d, %v; want %d", n, err, calls+1)
		}
	})
}

// Refused calls grow the log but not the state, so a full state needs checkpoints too.
func TestFullStateDoesNotProlongARestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const calls = 80 // the primary's checkpoint is due after 32
		d := newSlowDisks(t)
		g := newRowGroup(t, 2, understudytest.Level(understudy.Stable),
			d.option(replica.WithStateQuota(smallQuota), replica.WithMemoryLimit(largeMemory)))
		g.conn = g.Dial("client")
		g.fillUp(rowsRun, "fill:8000")
		full := g.state().Bytes
		ops := "add:" + strings.Repeat("x", largeCall)
		for range calls {
			g.wantQuotaError(rowsRun, "refused", ops)
		}
		if entries := d.restartAll(t, g.Cluster); entries > calls/2 {
			t.Errorf("a log has %d entries after %d calls, want at most %d", entries, calls, calls/2)
		}
		g.conn = g.Dial("another")
		g.wantQuotaError(rowsRun, "refused", ops)
		if got := g.state().Bytes; got != full {
			t.Errorf("the state has %d bytes after the restart, want %d", got, full)
		}
		g.wantNoMismatch()
	})
}

// followRestart returns the phases that replica i reports until it is ready.
func followRestart(t *testing.T, c *understudytest.Cluster, i int, calls uint64) (phases []replica.RestartPhase) {
	t.Helper()
	var last replica.RestartStatus
	awaitStatus(t, c, i, time.Minute, func(s replica.Status) bool {
		if p := s.Restart; p != nil {
			if ready(s) || p.Replayed < last.Replayed || p.Replayed > p.Entries {
				t.Errorf("got %+v after %+v, with ready = %v", p, last, ready(s))
			}
			last = *p
			phases = append(phases, p.Phase)
		}
		return ready(s)
	})
	if last.Entries < calls || last.Replayed != last.Entries-1 || last.RestoredBytes == 0 ||
		last.RestoredBytes > last.CheckpointBytes {
		t.Errorf("the last progress is %+v, want a restored checkpoint and one of %d calls left", last, calls)
	}
	return slices.Compact(phases)
}

func TestLongRestartReportsItsProgress(t *testing.T) {
	for name, victims := range map[string][]int{"all replicas": {0, 1}, "a joiner": {1}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				const calls = 8
				log := &logRecorder{}
				var slow atomic.Bool
				c := understudytest.New(t, 2, registerDelayed(t, func(int) delays {
					if slow.Load() {
						return delays{restore: 6 * time.Second, handle: time.Second}
					}
					return delays{}
				}), understudytest.Level(understudy.Stable), understudytest.Journals(journal.Sync), log.option())
				addCalls(t, c, calls)
				time.Sleep(time.Second) // the journals become complete
				c.PowerCut(victims...)
				time.Sleep(3 * time.Second)
				slow.Store(true)
				for _, i := range victims {
					c.Start(i)
				}
				phases := followRestart(t, c, 1, calls)
				if !slices.Contains(phases, replica.RestartRestoring) ||
					phases[len(phases)-1] != replica.RestartReplaying {
					t.Errorf("got the phases %v, want restoring and finally replaying", phases)
				}
				time.Sleep(time.Second)
				log.want(t, "restarting from journal", "phase=restoring")
				log.want(t, "restarting from journal", "phase=replaying", "replayed=")
				log.want(t, "restarted from journal")
			})
		})
	}
}

// A passive backup never executes its log, and a wait for peers has no progress to log.
func TestRestartOfPassiveReplicasWaitsQuietlyAndEnds(t *testing.T) {
	for _, mode := range []replica.Option{replica.WithPassive(replica.Warm), replica.WithPassive(replica.Cold)} {
		synctest.Test(t, func(t *testing.T) {
			log := &logRecorder{}
			c := understudytest.New(t, 2, registerCounter, understudytest.Journals(journal.Async),
				understudytest.ReplicaOptions(mode), log.option())
			addCalls(t, c, 3)
			time.Sleep(time.Second)
			c.PowerCut(0, 1)
			c.Start(1)
			time.Sleep(6 * time.Second)
			if p := c.Replica(1).Status().Restart; p == nil || p.Phase != replica.RestartWaiting {
				t.Errorf("got %+v, want the phase waiting", p)
			}
			log.wantNone(t, "restarting from journal")
			c.Start(0)
			for i := range 2 {
				awaitStatus(t, c, i, time.Minute, func(s replica.Status) bool { return ready(s) && s.Restart == nil })
			}
		})
	}
}
