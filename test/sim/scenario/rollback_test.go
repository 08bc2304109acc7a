package scenario

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
	journals "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// repairTimeout is long enough for a primary to repair a store that was rolled back.
const repairTimeout = 15 * time.Second

// rollbackTest is a group of three replicas at Stable whose store is restored from backups.
type rollbackTest struct {
	*understudytest.Cluster
	t *testing.T

	mu  sync.Mutex
	log strings.Builder
}

func newRollbackTest(t *testing.T, opts ...understudytest.Option) *rollbackTest {
	c := &rollbackTest{t: t}
	opts = append([]understudytest.Option{minInSync(1)}, opts...) // the most exposed to a rollback
	c.Cluster = understudytest.New(t, 3, registerLedger, append(opts, understudytest.Level(understudy.Stable),
		understudytest.Logger(slog.New(slog.NewTextHandler(c, &slog.HandlerOptions{Level: slog.LevelWarn}))))...)
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(c.logged())
		}
	})
	time.Sleep(10 * time.Millisecond) // the last joiner learns that it is in sync
	return c
}

func (c *rollbackTest) Write(p []byte) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.log.Write(p)
}

func (c *rollbackTest) logged() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.log.String()
}

func (c *rollbackTest) wantLog(text string) {
	c.t.Helper()
	if !strings.Contains(c.logged(), text) {
		c.t.Errorf("no log line contains %q", text)
	}
}

// bumpRevision advances the store's revision, as writes of other applications do.
func (c *rollbackTest) bumpRevision() {
	for range 20 {
		c.Store().Tamper("another", func(*election.State) {})
	}
}

// confirmRecord performs the operator's step in docs/runbooks/etcd-lost.md: it removes
// the named replicas from the in-sync set and sets InSyncRevision higher than any revision before.
func (c *rollbackTest) confirmRecord(remove ...string) {
	c.bumpRevision()
	c.bumpRevision()
	c.Store().Tamper("test", func(s *election.State) {
		s.InSync = slices.DeleteFunc(s.InSync, func(m election.Member) bool { return slices.Contains(remove, m.Name) })
		s.InSyncRevision = s.Revision + 1
	})
}

// wantAdd appends to the ledger, which must then have n entries.
func (c *rollbackTest) wantAdd(conn *grpc.ClientConn, n int) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), repairTimeout)
	defer cancel()
	if got, err := add(ctx, conn, fmt.Sprint(n)); err != nil || int(got) != n {
		c.t.Fatalf("add = %d, %v; want %d", got, err, n)
	}
}

func (c *rollbackTest) wantAddError(conn *grpc.ClientConn, timeout time.Duration, want ...codes.Code) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), timeout)
	defer cancel()
	if got, err := add(ctx, conn, "failed"); !slices.Contains(want, status.Code(err)) {
		c.t.Fatalf("add = %d, %v; want one of %v", got, err, want)
	}
}

// isolate disconnects a replica from the store and from the given hosts.
func (c *rollbackTest) isolate(i int, hosts ...string) (heal func()) {
	self := fmt.Sprint("replica", i)
	c.Link(i).Partition()
	for _, host := range hosts {
		partition(c.Cluster, self, host)
	}
	return func() {
		for _, host := range hosts {
			healLink(c.Cluster, self, host)
		}
		c.Link(i).Heal()
	}
}

// awaitElection waits until the store names a primary other than replica 0.
func (c *rollbackTest) awaitElection() {
	c.t.Helper()
	for start := time.Now(); c.View().Primary.Name == "replica0"; time.Sleep(time.Millisecond) {
		if time.Since(start) > repairTimeout {
			c.t.Fatal("no replica was elected")
		}
	}
	time.Sleep(10 * time.Millisecond) // let the watches deliver the change
}

// The store is replaced by an older copy with the same group record, and the group then changes
// that record. Restoring the original store undoes the change, so the primary must repair the
// record. Chaos seed 3410553514 found the eviction case.
func TestPrimaryRepairsRolledBackStore(t *testing.T) {
	for name, change := range map[string]func(c *rollbackTest) (after func()){
		"eviction": func(c *rollbackTest) func() {
			return c.isolate(2, "replica0", "replica1", "client")
		},
		"rejoin": func(c *rollbackTest) func() {
			c.Kill(2)
			c.Start(2)
			return func() {}
		},
		"failover": func(c *rollbackTest) func() {
			c.Kill(0)
			return func() { c.Start(0) }
		},
		"failover from a live primary": func(c *rollbackTest) func() {
			return c.isolate(0, "replica1", "replica2", "client")
		},
	} {
		for _, disks := range []journals.Durability{journals.InMemory, journals.Sync} {
			t.Run(fmt.Sprintf("%s/%v", name, disks), func(t *testing.T) {
				t.Parallel()
				synctest.Test(t, func(t *testing.T) {
					c := newRollbackTest(t, understudytest.Journals(disks))
					conn := c.Dial("client")
					older := c.Store().Backup()
					c.bumpRevision()
					c.wantAdd(conn, 1)
					original := c.Store().Backup()
					c.Store().Restore(older)
					c.bumpRevision()
					after := change(c)
					time.Sleep(3 * time.Second)
					c.wantAdd(conn, 2)

					c.Store().Restore(original)
					time.Sleep(2 * time.Second)
					after()
					c.wantAdd(conn, 3)
					time.Sleep(repairTimeout)
					c.wantLog("repaired the group's record")

					time.Sleep(3 * time.Second)
					c.AwaitInSync(3)
					c.Kill(c.Primary())
					c.wantAdd(conn, 4)
					c.wantAdd(c.Dial("new"), 5)
				})
			})
		}
	}
}

// An in-sync replica restarts while the store is rolled back. If that replica may have been the
// only one to know of a newer group record, the group waits for the operator.
func TestRestartWhileStoreIsRolledBack(t *testing.T) {
	for name, tc := range map[string]struct {
		restart int
		disks   journals.Durability
		waits   bool
	}{
		"backup":                {1, journals.InMemory, false},
		"backup with a journal": {1, journals.Sync, true},
		"primary":               {0, journals.InMemory, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := newRollbackTest(t, understudytest.Journals(tc.disks))
				conn := c.Dial("client")
				older := c.Store().Backup()
				c.Kill(2)
				c.wantAdd(conn, 1)
				time.Sleep(time.Second)
				c.Store().Restore(older)
				time.Sleep(2 * time.Second)
				c.Kill(tc.restart)
				c.Start(tc.restart)
				if tc.waits {
					before := c.View()
					time.Sleep(repairTimeout)
					if now := c.View(); now.InSyncRevision != before.InSyncRevision || now.Epoch != before.Epoch {
						t.Fatalf("the group's record changed to %+v without the operator's confirmation", now)
					}
					c.confirmRecord("replica2")
				}
				c.wantAdd(conn, 2)
				c.AwaitInSync(2)
			})
		})
	}
}

// A deposed primary that detects a rollback must not restore its own record: the unreachable
// replicas have acknowledged a later write. Their primary repairs the store when it reaches it.
func TestDeposedPrimaryDoesNotRepairStore(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newRollbackTest(t)
		conn := c.Dial("client")
		older := c.Store().Backup()
		c.Kill(2)
		c.Start(2)
		time.Sleep(3 * time.Second)
		heal := c.isolate(0, "replica1", "replica2", "client")
		c.wantAdd(conn, 1)
		c.Link(1).Partition()
		c.Link(2).Partition()
		c.Store().Restore(older)
		c.Link(0).Heal()
		fence := c.View().InSyncRevision
		time.Sleep(repairTimeout)
		c.wantLog("cannot repair the group's record")
		heal()
		time.Sleep(3 * time.Second)
		if c.View().InSyncRevision != fence {
			t.Fatalf("the deposed primary overwrote the group's record with %+v", c.View())
		}
		c.Link(1).Heal()
		c.Link(2).Heal()
		c.wantAdd(conn, 2)
	})
}

// The primary misses both its successor's election and the rollback, and its lease has not
// expired. It can reach its successor, so it must find out before it acknowledges anything alone.
func TestPrimaryChecksEpochBeforeEvicting(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newRollbackTest(t)
		conn := c.Dial("client")
		c.wantAdd(conn, 1)
		older := c.Store().Backup()
		heal := c.isolate(0, "replica1", "replica2", "client")
		c.awaitElection()
		original := c.Store().Backup()
		c.Store().Restore(older)
		heal()
		partition(c.Cluster, "new", "replica1")
		partition(c.Cluster, "new", "replica2")
		c.wantAddError(c.Dial("new"), 3*time.Second, codes.DeadlineExceeded)
		c.Store().Restore(original)
		c.wantAdd(conn, 2)
		time.Sleep(repairTimeout)
		c.AwaitInSync(3)
	})
}

// splitBrain makes replica 0 a deposed primary that cannot find out: the store is restored to
// before the election, and the other replicas reach neither replica 0 nor the store. The ledger of
// the new epoch has one entry. Host "stale" reaches only replica 0.
func (c *rollbackTest) splitBrain(conn *grpc.ClientConn) (original *memory.Backup, heal func()) {
	older := c.Store().Backup()
	healPrimary := c.isolate(0, "replica1", "replica2", "client")
	c.wantAdd(conn, 1)
	original = c.Store().Backup()
	heal1 := c.isolate(1, "stale")
	heal2 := c.isolate(2, "stale")
	time.Sleep(time.Second)
	c.Store().Restore(older)
	c.bumpRevision()
	c.Link(0).Heal()
	time.Sleep(2 * time.Second)
	return original, func() { healPrimary(); heal1(); heal2() }
}

func TestClientRejectsEpochRevivedByRollback(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newRollbackTest(t)
		partition(c.Cluster, "stale", "replica1")
		partition(c.Cluster, "stale", "replica2")
		stale := c.Dial("stale")
		if _, err := get(t.Context(), stale); err != nil {
			t.Fatal(err)
		}
		c.splitBrain(c.Dial("client"))
		c.wantAddError(stale, 3*time.Second, codes.DeadlineExceeded)
	})
}

// Neither the deposed primary nor a new client can detect the rollback, so a write is acknowledged
// in the old epoch. Its loss is reported to the client and to the operator.
func TestUndetectableRollbackIsReported(t *testing.T) {
	for _, successorSawRollback := range []bool{true, false} {
		t.Run(fmt.Sprint("successorSawRollback=", successorSawRollback), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := newRollbackTest(t)
				conn := c.Dial("client")
				original, heal := c.splitBrain(conn)
				stale := c.Dial("stale")
				c.wantAdd(stale, 1)
				if successorSawRollback {
					heal()
					time.Sleep(repairTimeout)
					if p := c.View().Primary; p.Name != "replica0" {
						t.Fatalf("%v overwrote a record under which a write was acknowledged", p)
					}
				}

				c.Store().Restore(original)
				heal()
				time.Sleep(repairTimeout)
				c.wantLog("the group's history has diverged")
				if !successorSawRollback {
					if s := c.Replica(0).Status(); s.Role != replica.RolePrimary || s.StoreError == "" {
						t.Fatalf("replica 0 must keep its state and report the store: %+v", s)
					}
					c.confirmRecord()
				}
				c.wantAddError(stale, repairTimeout, codes.DataLoss)
				c.wantAdd(conn, 2)
				c.AwaitInSync(3)
			})
		})
	}
}

func TestMajorityMinInSyncSurvivesUndetectableRollback(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newRollbackTest(t, understudytest.ReplicaOptions(replica.WithMinInSync(2)))
		conn := c.Dial("client")
		_, heal := c.splitBrain(conn)
		c.wantAddError(c.Dial("stale"), 3*time.Second, codes.DeadlineExceeded, codes.Unavailable)
		heal()
		c.wantAdd(conn, 2)
	})
}
