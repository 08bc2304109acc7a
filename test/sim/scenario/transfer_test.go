package scenario

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

var smallMemory = replica.WithMemoryLimit(32 << 20)

func ready(s replica.Status) bool { return s.NotReadyReason == "" }

// registerPadded returns a ledger whose snapshots start with padding, which Restore verifies.
func registerPadded(t *testing.T, padding []byte) registerState {
	return registerHooked(func(h *hooked) {
		h.snapshot = func() (func(io.Writer) error, error) {
			write, err := h.ledger.Snapshot()
			return func(w io.Writer) error {
				if _, err := w.Write(padding); err != nil {
					return err
				}
				return write(w)
			}, err
		}
		h.restore = func(r io.Reader) error {
			got := make([]byte, len(padding))
			if _, err := io.ReadFull(r, got); err != nil {
				return err
			}
			if !bytes.Equal(got, padding) {
				t.Error("Restore read a different state than Snapshot wrote")
			}
			return h.ledger.Restore(r)
		}
	})
}

// delays holds the durations of a service's operations. encode applies to writing a snapshot.
type delays struct{ handle, snapshot, encode, restore time.Duration }

// registerDelayed returns a ledger that calls of before each operation to determine its duration.
func registerDelayed(t *testing.T, of func(host int) delays) registerState {
	sleep := func(d time.Duration) {
		select {
		case <-time.After(d):
		case <-t.Context().Done():
		}
	}
	return registerHooked(func(h *hooked) {
		h.handle = func(ctx context.Context, name string) (int64, error) {
			sleep(of(h.host).handle)
			return h.ledger.add(ctx, name)
		}
		h.snapshot = func() (func(io.Writer) error, error) {
			sleep(of(h.host).snapshot)
			write, err := h.ledger.Snapshot()
			return func(w io.Writer) error {
				sleep(of(h.host).encode)
				return write(w)
			}, err
		}
		h.restore = func(r io.Reader) error {
			sleep(of(h.host).restore)
			return h.ledger.Restore(r)
		}
	})
}

// startWrites sends requests of about size bytes from one client, with a pause after each.
func startWrites(t *testing.T, c *understudytest.Cluster, size int, pause time.Duration) *load {
	l := &load{t: t, c: c, stop: make(chan struct{})}
	conn := c.Dial("writer")
	padding := strings.Repeat("x", size)
	l.wg.Go(func() {
		for k := 0; t.Context().Err() == nil; k++ {
			l.call(conn, fmt.Sprint("call", k, " ")+padding)
			select {
			case <-time.After(pause):
			case <-l.stop:
				return
			}
		}
	})
	return l
}

// wantPrompt fails the test if a call of the finished load failed or took more than a second.
func (l *load) wantPrompt() {
	l.t.Helper()
	for _, m := range l.calls {
		if m.err != nil || m.end-m.began > time.Second {
			l.t.Fatalf("the call at %v took %v: %v", m.began, m.end-m.began, m.err)
		}
	}
}

// More is written during the transfer than fits in the log. The first attempt must succeed.
func TestJoinFinishesUnderLoad(t *testing.T) {
	for name, test := range map[string]struct {
		delays
		size       int
		joiner     []replica.Option
		durability journal.Durability
	}{
		"20s Restore":    {delays: delays{restore: 20 * time.Second}, size: 256 << 10},
		"large requests": {delays: delays{restore: 5 * time.Second}, size: 3 << 20, durability: journal.Sync},
		"warm": {delays: delays{restore: 5 * time.Second}, size: 256 << 10,
			joiner: []replica.Option{replica.WithPassive(replica.Warm)}},
		"cold": {delays: delays{encode: 5 * time.Second}, size: 256 << 10,
			joiner: []replica.Option{replica.WithPassive(replica.Cold)}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				log := &logRecorder{}
				c := understudytest.New(t, 1, registerDelayed(t, func(int) delays { return test.delays }), log.option(),
					understudytest.Level(understudy.Stable), understudytest.Journals(test.durability),
					understudytest.EachReplica(func(string) []replica.Option {
						return append(test.joiner, smallMemory)
					}))
				c.Start(c.AddReplica())
				watchMemory(t, c, 2)
				l := startWrites(t, c, test.size, time.Duration(test.size)*time.Second/(5<<20))
				time.Sleep(4 * time.Second)
				s := c.Replica(1).Status().Transfer
				if s == nil || s.SpoolBytes < 16<<20 || s.Backlog == 0 ||
					test.restore > 0 && (s.Phase != replica.TransferRestoring || s.CheckpointBytes == 0) {
					t.Errorf("Transfer = %+v, want the progress of a transfer with a large spool", s)
				}
				awaitStatus(t, c, 1, 20*time.Second, ready)
				l.finish()
				l.wantPrompt()
				log.wantNone(t, "cannot join the group", "evicted")
				c.Kill(0)
				l.call(c.Dial("client"), "after the failover")
				l.check([]int{1})
			})
		})
	}
}

func TestSpoolErrorNamesDirectoryAndSize(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		c := newReflected(t, 1, registerDelayed(t, func(int) delays { return delays{restore: time.Second} }),
			understudytest.ReplicaOptions(smallMemory, replica.WithSpoolDir(dir)))
		c.Start(c.AddReplica())
		if err := os.Remove(dir); err != nil {
			t.Fatal(err)
		}
		defer startWrites(t, c, 1<<20, 200*time.Millisecond).finish()
		awaitStatus(t, c, 1, 5*time.Second, func(s replica.Status) bool {
			return strings.Contains(s.JoinFailure, "spool in "+dir+" beyond ")
		})
	})
}

// The primary is saturated, so a joiner gains only if calls are throttled.
func TestPrimaryThrottlesForJoiner(t *testing.T) {
	for handle, joins := range map[time.Duration]bool{50 * time.Millisecond: true, 200 * time.Millisecond: false} {
		synctest.Test(t, func(t *testing.T) {
			log := &logRecorder{}
			c := newReflected(t, 1, registerDelayed(t, func(host int) delays {
				return delays{handle: []time.Duration{50 * time.Millisecond, handle}[host], restore: 3 * time.Second}
			}), log.option())
			l := startLoad(t, c, 2, 0)
			c.Start(c.AddReplica())
			awaitStatus(t, c, 0, 10*time.Second, func(s replica.Status) bool { return s.ThrottledBy == "replica1" })
			if s := c.Replica(1).Status(); inSync(c, "replica1") || s.Transfer.Phase != replica.TransferReplaying {
				t.Errorf("joiner status = %+v, want it replaying and not in-sync", s)
			}
			awaitStatus(t, c, 0, 8*time.Second, func(s replica.Status) bool { return s.ThrottledBy == "" })
			if joins {
				log.wantNone(t, "disconnected joiner")
			} else {
				log.want(t, "disconnected joiner", "too slow: replica1")
			}
			l.settle(allExcept(2))
		})
	}
}

// The joiner's link carries less than clients write.
func TestPrimaryThrottlesForSlowLink(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &logRecorder{}
		c := newReflected(t, 1, registerDelayed(t, func(int) delays { return delays{restore: time.Minute} }),
			log.option(), understudytest.ReplicaOptions(smallMemory))
		c.Start(c.AddReplica())
		time.Sleep(time.Second)
		c.Network().Slow(simnet.Link{From: "replica0", To: "replica1"}, 250*time.Millisecond)
		l := startWrites(t, c, 256<<10, 40*time.Millisecond)
		awaitStatus(t, c, 0, 10*time.Second, func(s replica.Status) bool { return s.ThrottledBy == "replica1" })
		log.wantNone(t, "disconnected joiner")
		partition(c, "replica0", "replica1") // a joiner without progress throttles nobody
		awaitStatus(t, c, 0, time.Second, func(s replica.Status) bool { return s.ThrottledBy == "" })
		l.finish()
		l.check([]int{0})
	})
}

// Each replica in turn is killed and restarted, the first with 15 s of log to replay.
func TestRollingRestartWaitsForReplay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerDelayed(t, func(int) delays {
			return delays{handle: 100 * time.Millisecond, encode: time.Second}
		}), understudytest.Level(understudy.Stable), understudytest.Journals(journal.Sync))
		l := startLoad(t, c, 1, 0)
		time.Sleep(23 * time.Second) // the first checkpoints start after 5 s, and their duration postpones the next
		l.setPause(300 * time.Millisecond)
		for i := 2; i >= 0; i-- {
			c.Kill(i)
			c.Start(i)
			awaitStatus(t, c, i, time.Minute, ready)
			if s := c.Replica(i).Status(); s.Ordered-s.Executed > 5 {
				t.Errorf("replica %d is ready after executing %d of %d entries", i, s.Executed, s.Ordered)
			}
		}
		l.settle(allExcept(3))
		l.wantPrompt()
	})
}

// Both backups have a slow Snapshot for their journals, or a slow Restore as warm backups.
func TestBackupsTakeTurnsAtSlowCheckpoints(t *testing.T) {
	for d, option := range map[delays]understudytest.Option{
		{snapshot: 8 * time.Second}: understudytest.Journals(journal.Sync),
		{restore: 8 * time.Second}:  understudytest.ReplicaOptions(replica.WithPassive(replica.Warm)),
	} {
		synctest.Test(t, func(t *testing.T) {
			log := &logRecorder{}
			c := newReflected(t, 3, registerDelayed(t, func(host int) delays {
				return []delays{{}, d, d}[host]
			}), option, log.option())
			l := startLoad(t, c, 1, 500*time.Millisecond)
			time.Sleep(time.Second)
			for n, paused := 0, [2]bool{}; !paused[0] || !paused[1]; n++ {
				time.Sleep(200 * time.Millisecond)
				a := ready(c.Replica(1).Status())
				b := ready(c.Replica(2).Status())
				paused = [2]bool{paused[0] || !a, paused[1] || !b}
				if !a && !b || n > 300 {
					t.Errorf("%+v: ready = %v, %v; want each backup in turn to be unready", d, a, b)
					break
				}
			}
			l.finish()
			l.wantPrompt()
			log.wantNone(t, "evicted")
		})
	}
}

// The only backup is busy with a checkpoint for longer than its log can buffer the writes.
func TestSlowCheckpointDoesNotEvictLastBackup(t *testing.T) {
	for d, option := range map[delays]understudytest.Option{
		{snapshot: 7 * time.Second}: understudytest.Journals(journal.Sync),
		{restore: 7 * time.Second}:  understudytest.ReplicaOptions(smallMemory, replica.WithPassive(replica.Warm)),
	} {
		synctest.Test(t, func(t *testing.T) {
			log := &logRecorder{}
			var slow atomic.Bool
			c := newReflected(t, 2, registerDelayed(t, func(host int) delays {
				if host == 1 && slow.Load() {
					return d
				}
				return delays{}
			}), understudytest.ReplicaOptions(smallMemory), option, log.option())
			slow.Store(true)
			watchMemory(t, c, 2)
			l := startWrites(t, c, 256<<10, 70*time.Millisecond)
			time.Sleep(9 * time.Second)
			slow.Store(false)
			l.finish()
			l.check([]int{0})
			if d.restore > 0 { // a passive backup adopts newer checkpoints meanwhile
				l.wantPrompt()
			}
			awaitStatus(t, c, 1, 20*time.Second, ready)
			log.wantNone(t, "evicted")
		})
	}
}

// A backup's log fills during its own Snapshot. Calls wait for it, unless the Snapshot seems hung.
func TestFullLogDuringSnapshotEvictsOnlyHungBackup(t *testing.T) {
	for snapshot, hung := range map[time.Duration]bool{4 * time.Second: false, 15 * time.Second: true} {
		synctest.Test(t, func(t *testing.T) {
			var slow atomic.Bool
			c := newReflected(t, 3, registerDelayed(t, func(host int) delays {
				if host == 1 && slow.Load() {
					return delays{snapshot: snapshot}
				}
				return delays{}
			}), understudytest.ReplicaOptions(replica.WithMemoryLimit(16<<20)), understudytest.Journals(journal.Sync))
			slow.Store(true)
			watchMemory(t, c, 3)
			l := startWrites(t, c, 256<<10, 70*time.Millisecond)
			awaitStatus(t, c, 0, 20*time.Second, func(s replica.Status) bool { return s.ThrottledBy == "replica1" })
			slow.Store(false)
			time.Sleep(min(snapshot, 10*time.Second))
			l.finish()
			l.check([]int{0})
			if (c.Replica(0).Stats().Evictions > 0) != hung {
				t.Errorf("a Snapshot of %v caused %d evictions", snapshot, c.Replica(0).Stats().Evictions)
			}
		})
	}
}

// Each entry takes longer than the stall timeout, also at the primary, and the backup falls behind.
func TestBackupWithLongHandlerIsNotEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &logRecorder{}
		c := newReflected(t, 2, registerDelayed(t, func(host int) delays {
			return delays{handle: time.Duration(6+3*host) * time.Second}
		}), log.option())
		l := startLoad(t, c, 1, 0)
		time.Sleep(20 * time.Second)
		l.settle(allExcept(2))
		log.wantNone(t, "evicted")
	})
}

func TestStateComparisonWaitsForSlowSnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &logRecorder{}
		c := newReflected(t, 2, registerHooked(func(h *hooked) {
			h.handle = func(context.Context, string) (int64, error) { return int64(h.host), nil }
			h.snapshot = func() (func(io.Writer) error, error) {
				time.Sleep(12 * time.Second)
				return h.ledger.Snapshot()
			}
		}), log.option(), understudytest.AllowMismatches())
		if _, err := add(t.Context(), c.Dial("client"), "x"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(30 * time.Second)
		log.want(t, "the state is equal")
		log.wantNone(t, "evicted", "cannot resynchronise")
	})
}

// A restarted replica replays its journal far more slowly than the group orders new entries.
func TestSlowReplayOfOldEntriesIsNotInterrupted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var slowEntries atomic.Int32
		slowEntries.Store(100)
		log := &logRecorder{}
		c := newReflected(t, 3, registerDelayed(t, func(host int) delays {
			if host == 3 && slowEntries.Add(-1) >= 0 { // the fourth process
				return delays{handle: 150 * time.Millisecond}
			}
			return delays{}
		}), understudytest.Journals(journal.Async), log.option())
		l := startLoad(t, c, 1, 50*time.Millisecond)
		time.Sleep(6 * time.Second)
		c.Kill(2)
		time.Sleep(time.Second)
		c.Start(2)
		awaitStatus(t, c, 2, time.Minute, ready)
		log.wantNone(t, "disconnected joiner")
		l.settle(allExcept(3))
		l.wantPrompt()
	})
}
