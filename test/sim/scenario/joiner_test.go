package scenario

import (
	"encoding/binary"
	"errors"
	"flag"
	"fmt"
	"io"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// floodLog makes calls whose total size exceeds the log's memory limit.
func floodLog(t *testing.T, conn grpc.ClientConnInterface) {
	t.Helper()
	large := strings.Repeat("x", 3<<20)
	for n := range 95 {
		began := time.Now()
		if _, err := add(t.Context(), conn, large); err != nil {
			t.Fatalf("call %d, after %v: %v", n, time.Since(began), err)
		}
		if took := time.Since(began); took > time.Second {
			t.Errorf("call %d took %v, want at most 1s", n, took)
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// awaitStatus waits until the status of replica i satisfies cond.
func awaitStatus(t *testing.T, c *understudytest.Cluster, i int, within time.Duration, cond func(replica.Status) bool) {
	t.Helper()
	for range within / (10 * time.Millisecond) {
		if cond(c.Replica(i).Status()) {
			return
		}
		time.Sleep(10 * time.Millisecond)
	}
	t.Fatalf("timed out after %v; status of replica %d: %+v", within, i, c.Replica(i).Status())
}

func joined(s replica.Status) bool { return s.Role == replica.RoleBackup && s.JoinFailure == "" }

// A joiner stops receiving. The primary drops it when the log retained for it reaches half of the
// limit, and keeps serving.
func TestStalledJoinerDoesNotBlockGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &logRecorder{}
		c := newReflected(t, 1, registerDelayed(t, func(int) delays { return delays{restore: time.Minute} }),
			log.option(), understudytest.ReplicaOptions(smallMemory))
		c.Start(c.AddReplica())
		time.Sleep(time.Second)
		partition(c, "replica0", "replica1")
		l := startWrites(t, c, 1<<20, 50*time.Millisecond)
		time.Sleep(time.Second)
		l.finish()
		l.wantPrompt()
		log.want(t, "level=WARN", "disconnected joiner", "half of its limit")
	})
}

// In an idle group, a join whose Restore hangs times out and is retried.
func TestHungRestoreTimesOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		unblock := make(chan struct{})
		release := sync.OnceFunc(func() { close(unblock) })
		var tries atomic.Int32
		c := newReflected(t, 2, registerHooked(func(h *hooked) {
			if h.host == 2 {
				h.restore = func(r io.Reader) error {
					if tries.Add(1) == 1 {
						<-unblock
					}
					return h.ledger.Restore(r)
				}
			}
		}))
		c.Start(c.AddReplica())
		time.Sleep(5 * time.Minute)
		awaitStatus(t, c, 2, time.Minute, func(s replica.Status) bool {
			return strings.Contains(s.JoinFailure, "Restore has neither read nor returned")
		})
		release()
		awaitStatus(t, c, 2, time.Minute, joined)
		if n := tries.Load(); n != 2 {
			t.Errorf("Restore was called %d times, want 2", n)
		}
	})
}

// A Restore that takes minutes does not time out as long as it keeps reading.
func TestSlowRestoreWithProgressCompletes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 2, registerHooked(func(h *hooked) {
			if h.host == 2 {
				h.restore = func(r io.Reader) error {
					return h.ledger.Restore(readerFunc(func(b []byte) (int, error) {
						time.Sleep(10 * time.Second)
						return r.Read(b[:1])
					}))
				}
			}
		}))
		if _, err := add(t.Context(), c.Dial("client"), "x"); err != nil {
			t.Fatal(err)
		}
		c.Start(c.AddReplica())
		awaitStatus(t, c, 2, 20*time.Minute, joined)
	})
}

type readerFunc func([]byte) (int, error)

func (f readerFunc) Read(b []byte) (int, error) { return f(b) }

// A joining replica is partitioned from its donor, the replica that sends it a snapshot. The
// transfer times out, and the joiner fetches the snapshot from another replica.
func TestJoinerReplacesUnreachableDonor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var c *understudytest.Cluster
		var donorDone sync.WaitGroup
		donorDone.Add(1)
		log := &logRecorder{}
		c = newReflected(t, 2, registerHooked(func(h *hooked) {
			if h.host == 1 {
				h.snapshot = func() (func(io.Writer) error, error) {
					write, err := h.ledger.Snapshot()
					return func(w io.Writer) error {
						defer donorDone.Done()
						partition(c, "replica1", "replica2")
						_ = write(w)
						for { // until the transfer is aborted
							if _, err := w.Write(make([]byte, 1<<10)); err != nil {
								return err
							}
							time.Sleep(time.Millisecond)
						}
					}, err
				}
			}
		}), log.option())
		if _, err := add(t.Context(), c.Dial("client"), "x"); err != nil {
			t.Fatal(err)
		}
		c.Start(c.AddReplica())
		awaitStatus(t, c, 2, 20*time.Second, joined)
		donorDone.Wait() // the donor has aborted the transfer too
		log.want(t, "cannot join the group", "state transfer stalled")
	})
}

// While Restore fails, the joiner retries with backoff and reports the error. It joins once Restore
// succeeds.
func TestFailingJoinsBackOff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var fixed atomic.Bool
		var snapshots atomic.Int64
		log := &logRecorder{}
		c := newReflected(t, 1, registerHooked(func(h *hooked) {
			h.restore = func(r io.Reader) error {
				if fixed.Load() {
					return h.ledger.Restore(r)
				}
				return errors.New("out of space")
			}
			h.snapshot = func() (func(io.Writer) error, error) {
				snapshots.Add(1)
				return h.ledger.Snapshot()
			}
		}), log.option())
		c.Start(c.AddReplica())
		time.Sleep(30 * time.Second)
		if n := snapshots.Load(); n < 5 || n > 12 {
			t.Errorf("got %d snapshots in 30 s, want 5 to 12", n)
		}
		before := snapshots.Load()
		time.Sleep(30 * time.Second)
		if n := snapshots.Load() - before; n < 1 || n > 3 {
			t.Errorf("got %d snapshots in the next 30 s, want 1 to 3", n)
		}
		if s := c.Replica(1).Status(); !strings.Contains(s.JoinFailure, "out of space") {
			t.Errorf("joiner status = %+v, want Restore's error in JoinFailure", s)
		}
		log.want(t, "level=WARN", "cannot join the group", "failures=1 ")
		log.want(t, "level=ERROR", "cannot join the group", "failures=7 ")
		fixed.Store(true)
		awaitStatus(t, c, 1, time.Minute, joined)

		time.Sleep(time.Second)
		if w := c.Replica(1).Status().LastWarning; w.Text != "" {
			t.Errorf("the replica has joined, but its status has the warning %q", w.Text)
		}
	})
}

var stateMiB = flag.Int64("state-mib", 100, "state size for TestLargeStateJoins, in MiB")

// A snapshot that exceeds the in-memory limit arrives intact, and neither the donor nor the joiner
// buffers all of it in memory.
func TestLargeStateJoins(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const part, limit = 1 << 20, 48 << 20
		heap := func() int64 {
			runtime.GC()
			var m runtime.MemStats
			runtime.ReadMemStats(&m)
			return int64(m.HeapAlloc)
		}
		var baseline int64
		restored := false
		c := newReflected(t, 1, registerHooked(func(h *hooked) {
			h.snapshot = func() (func(io.Writer) error, error) {
				return func(w io.Writer) error { // as if it were read from a file
					b := make([]byte, part)
					for i := range *stateMiB {
						binary.LittleEndian.PutUint64(b, uint64(i))
						if _, err := w.Write(b); err != nil {
							return err
						}
					}
					return nil
				}, nil
			}
			h.restore = func(r io.Reader) error {
				if grown := heap() - baseline; grown > limit {
					t.Errorf("the heap grew by %d MiB before Restore began, want at most 48", grown>>20)
				}
				b := make([]byte, part)
				for i := range *stateMiB {
					if _, err := io.ReadFull(r, b); err != nil || binary.LittleEndian.Uint64(b) != uint64(i) {
						return fmt.Errorf("part %d: %d, %w", i, binary.LittleEndian.Uint64(b), err)
					}
				}
				n, err := r.Read(b)
				restored = n == 0 && err == io.EOF
				return nil
			}
		}), understudytest.ReplicaOptions(replica.WithSpoolDir(t.TempDir())))
		baseline = heap()
		c.Start(c.AddReplica())
		awaitStatus(t, c, 1, time.Minute, joined)
		if !restored {
			t.Error("Restore did not read exactly the bytes that Snapshot wrote")
		}
	})
}

// A backup that falls behind while taking a slow snapshot for a joiner stays in-sync.
func TestDonorWithSlowSnapshotIsNotEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var slow atomic.Bool
		c := newReflected(t, 2, registerHooked(func(h *hooked) {
			h.snapshot = func() (func(io.Writer) error, error) {
				if slow.Load() {
					time.Sleep(20 * time.Second)
				}
				return h.ledger.Snapshot()
			}
		}))
		l := startLoad(t, c, 2, 200*time.Millisecond)
		time.Sleep(time.Second)
		before := c.View().InSync
		slow.Store(true)
		c.Start(c.AddReplica())
		c.AwaitInSync(3)
		time.Sleep(10 * time.Second)
		for _, m := range before {
			if !c.View().IsInSync(m) {
				t.Errorf("%v was evicted during a slow snapshot", m)
			}
		}
		l.finish()
	})
}

// Joins that never reach the primary cost the group nothing, so they must not delay the next one.
// The group would otherwise lack a copy long after the network has healed.
func TestCutOffBackupRejoinsPromptly(t *testing.T) {
	t.Parallel()
	for name, cut := range map[string]func(*simnet.Network, simnet.Link){
		"dropped": (*simnet.Network).Partition,
		"refused": (*simnet.Network).Refuse,
	} {
		for _, outage := range []time.Duration{22 * time.Second, 30 * time.Second} {
			t.Run(fmt.Sprint(name, "/", outage), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					log := &logRecorder{}
					c := understudytest.New(t, 3, registerLedger, log.option())
					for _, peer := range []string{"replica0", "replica1"} {
						cut(c.Network(), simnet.Link{From: "replica2", To: peer})
					}
					time.Sleep(outage)
					log.want(t, "level=ERROR", "cannot join the group")

					// Each attempt registers in the store, so they must not follow without a pause.
					dials := c.Network().Dials(simnet.Link{From: "replica2", To: "replica0"})
					if limit := 20 * int(outage.Seconds()); dials > limit {
						t.Errorf("the backup dialed the primary %d times, want at most %d", dials, limit)
					}

					healLink(c, "replica2", "replica0")
					healLink(c, "replica2", "replica1")
					healed := time.Now()
					c.AwaitInSync(3)
					if took := time.Since(healed); took > 1500*time.Millisecond {
						t.Errorf("the backup was in-sync %v after the healing, want at most 1.5s", took)
					}
				})
			})
		}
	}
}
