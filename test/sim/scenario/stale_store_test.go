package scenario

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// In these tests the store is rolled back, emptied or edited by hand. Processes that have seen the
// group's newer record must ignore the store and keep their state.

// damages lists ways to corrupt the store. old is a backup from before the last change to the
// in-sync set.
var damages = map[string]func(s *memory.Store, old *memory.Backup){
	"emptied":  func(s *memory.Store, _ *memory.Backup) { s.Restore(nil) },
	"restored": func(s *memory.Store, old *memory.Backup) { s.Restore(old) },
	"no id":    tamper(func(s *election.State) { s.Group = election.Group{}; s.InSyncRevision = 0 }),
	"no primary": tamper(func(s *election.State) {
		s.Primary = election.Member{}
		s.Epoch = 0
	}),
	"another id":  tamper(func(s *election.State) { s.Group.ID++ }),
	"not in-sync": tamper(func(s *election.State) { s.InSync = s.InSync[:1] }),
	"primary out": tamper(func(s *election.State) { s.InSync = s.InSync[1:] }),
}

func tamper(change func(*election.State)) func(*memory.Store, *memory.Backup) {
	return func(s *memory.Store, _ *memory.Backup) { s.Tamper("test", change) }
}

// While the store is damaged, replicas keep their roles and epoch, and serve their clients.
func TestGroupKeepsStateWhileStoreIsDamaged(t *testing.T) {
	for _, level := range levels {
		for name, damage := range damages {
			t.Run(fmt.Sprintf("%v/%s", level, name), func(t *testing.T) {
				t.Parallel()
				synctest.Test(t, func(t *testing.T) {
					c := understudytest.New(t, 2, registerLedger, understudytest.Level(level),
						understudytest.Logger(verbose))
					old := c.Store().Backup()
					c.Start(c.AddReplica())
					c.AwaitInSync(3)
					l := startLoad(t, c, 2, 10*time.Millisecond)
					time.Sleep(50 * time.Millisecond)
					l.setPause(time.Second)
					before := c.View()
					good := c.Store().Backup()
					damage(c.Store(), old)
					time.Sleep(8 * time.Second) // longer than a lease and than the interval between full store reads
					for i := range 3 {
						s := c.Replica(i).Status()
						role := map[bool]replica.Role{true: replica.RolePrimary, false: replica.RoleBackup}[i == 0]
						if s.StoreError == "" || s.Epoch != before.Epoch || s.Role != role {
							t.Errorf("replica %d has unexpected status %+v", i, s)
						}
					}
					ctx, cancel := context.WithTimeout(t.Context(), time.Second)
					defer cancel()
					if _, err := get(ctx, l.conns[0]); err != nil {
						t.Errorf("a call failed while the store was damaged: %v", err)
					}
					c.Store().Restore(good)
					time.Sleep(time.Second) // the replicas reread the store
					l.settle(allExcept(3))
					for i := range 3 {
						if s := c.Replica(i).Status(); s.StoreError != "" || s.Epoch != before.Epoch {
							t.Errorf("replica %d has unexpected status after the store was restored: %+v", i, s)
						}
					}
				})
			})
		}
	}
}

// A crashed primary is replaced only after the store is restored, and nothing is lost.
func TestNoElectionWhileStoreIsDamaged(t *testing.T) {
	for name, damage := range damages {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				log := &logRecorder{}
				c := newReflected(t, 2, registerLedger, log.option())
				old := c.Store().Backup()
				c.Start(c.AddReplica())
				c.AwaitInSync(3)
				l := startLoad(t, c, 2, 10*time.Millisecond)
				time.Sleep(50 * time.Millisecond)
				good := c.Store().Backup()
				damage(c.Store(), old)
				time.Sleep(10 * time.Millisecond)
				c.Kill(0)
				time.Sleep(8 * time.Second)
				for i := 1; i < 3; i++ {
					if s := c.Replica(i).Status(); s.Role != replica.RoleBackup || s.StoreError == "" {
						t.Errorf("replica %d has unexpected status %+v", i, s)
					}
				}
				if n := len(log.lines("cannot campaign yet")); n > 20 {
					t.Errorf("two backups logged %d times in 8 s that they cannot campaign", n)
				}
				c.Store().Restore(good)
				l.settle(allExcept(3, 0))
			})
		})
	}
}

// evictIsolatedBackup creates a group of three at Stable and isolates replica 2, which is evicted
// without learning of it. It returns a store backup from before the eviction and a running client.
func evictIsolatedBackup(t *testing.T) (*understudytest.Cluster, *memory.Backup, *load) {
	c := understudytest.New(t, 3, registerLedger, understudytest.Level(understudy.Stable),
		understudytest.Logger(verbose))
	old := c.Store().Backup()
	l := startLoad(t, c, 1, 10*time.Millisecond)
	time.Sleep(20 * time.Millisecond)
	c.Link(2).Partition()
	for _, other := range []string{"replica0", "replica1", "client0"} {
		partition(c, other, "replica2")
	}
	c.AwaitInSync(2)
	time.Sleep(100 * time.Millisecond)
	return c, old, l
}

// A rolled-back store lists an evicted replica as in-sync. A peer reports a newer store version, so
// the replica does not campaign.
func TestEvictedReplicaDetectsStaleStoreFromPeer(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, old, l := evictIsolatedBackup(t)
		good := c.Store().Backup()
		c.Store().Restore(old)
		for _, other := range []string{"replica1", "client0"} {
			healLink(c, other, "replica2")
		}
		c.Link(2).Heal()
		time.Sleep(8 * time.Second)
		for i := range 3 {
			if s := c.Replica(i).Status(); s.StoreError == "" ||
				s.Role != map[bool]replica.Role{true: replica.RolePrimary, false: replica.RoleBackup}[i == 0] {
				t.Errorf("replica %d has unexpected status %+v", i, s)
			}
		}
		c.Store().Restore(good)
		healLink(c, "replica0", "replica2")
		l.settle(allExcept(3))
	})
}

// All replicas that saw the eviction have crashed. A client presents the newer store version,
// authenticated by one of them, so the evicted replica does not campaign.
func TestEvictedReplicaDetectsStaleStoreFromClient(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, old, l := evictIsolatedBackup(t)
		close(l.stop)
		l.wg.Wait()
		healLink(c, "client0", "replica2")
		time.Sleep(2 * time.Second) // let the client reconnect
		c.Kill(0)
		c.Kill(1)
		c.Store().Restore(old)
		c.Link(2).Heal()
		time.Sleep(8 * time.Second)
		if s := c.Replica(2).Status(); s.StoreError == "" || s.Role != replica.RoleBackup {
			t.Errorf("evicted replica's status = %+v, want a backup with a store error", s)
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := add(ctx, l.conns[0], "late"); status.Code(err) != codes.DeadlineExceeded {
			t.Errorf("call returned %v, want DeadlineExceeded", err)
		}
	})
}

// An evicted replica cannot detect the rollback and is elected. A client that has seen newer state
// must ignore that primary or receive DataLoss.
func TestClientRejectsPrimaryElectedFromStaleStore(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, old, l := evictIsolatedBackup(t)
		close(l.stop)
		l.wg.Wait()
		c.Kill(0)
		c.Kill(1)
		c.Store().Restore(old)
		c.Link(2).Heal()
		time.Sleep(8 * time.Second)
		if s := c.Replica(2).Status(); s.Role != replica.RolePrimary {
			t.Fatalf("evicted replica's status = %+v, want primary", s)
		}
		healLink(c, "client0", "replica2")
		time.Sleep(2 * time.Second)
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		_, err := add(ctx, l.conns[0], "late")
		if code := status.Code(err); code != codes.DataLoss && code != codes.DeadlineExceeded {
			t.Errorf("call returned %v, want DataLoss or DeadlineExceeded because acknowledged writes were lost", err)
		}
	})
}

// A primary is deposed during a partition, and a rolled-back store still names it when it returns.
// Its peers report a newer store version, so it must not change the in-sync set.
func TestDeposedPrimaryDetectsStaleStore(t *testing.T) {
	for _, level := range levels {
		t.Run(level.String(), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerLedger, understudytest.Level(level),
					understudytest.Logger(verbose))
				l := startLoad(t, c, 1, 10*time.Millisecond)
				time.Sleep(50 * time.Millisecond)
				old := c.Store().Backup()
				c.Link(0).Partition()
				rest := []string{"replica1", "replica2", "client0"}
				for _, other := range rest {
					partition(c, other, "replica0")
				}
				time.Sleep(5 * time.Second)
				good := c.View()
				backup := c.Store().Backup()
				c.Store().Restore(old)
				c.Link(0).Heal()
				for _, other := range rest {
					healLink(c, other, "replica0")
				}
				time.Sleep(8 * time.Second)
				if s := c.Replica(0).Status(); s.StoreError == "" || len(c.View().InSync) != 3 {
					t.Errorf("old primary has status %+v and in-sync set %v, want a store error and 3 members",
						s, c.View().InSync)
				}
				for i := 1; i < 3; i++ {
					if s := c.Replica(i).Status(); s.Epoch != good.Epoch || s.Role == replica.RoleStopped ||
						s.Role == replica.RoleJoining {
						t.Errorf("replica %d has unexpected status %+v", i, s)
					}
				}
				c.Store().Restore(backup)
				l.settle(allExcept(3))
			})
		})
	}
}

// A new process bootstraps a group in an emptied store, but does not replace the old group, whose
// replicas report the problem and keep serving its clients.
func TestNewProcessInAnEmptiedStore(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 2, registerLedger, understudytest.Logger(verbose))
		l := startLoad(t, c, 1, 10*time.Millisecond)
		time.Sleep(50 * time.Millisecond)
		good := c.Store().Backup()
		l.setPause(time.Second)
		c.Link(0).Partition() // the new process would wait if it saw a registration
		c.Link(1).Partition()
		c.Store().Restore(nil)
		c.Start(c.AddReplica())
		time.Sleep(time.Second)
		c.Link(0).Heal()
		c.Link(1).Heal()
		time.Sleep(5 * time.Second)
		if s := c.Replica(2).Status(); s.Role != replica.RolePrimary {
			t.Errorf("new process's status = %+v, want primary", s)
		}
		for i := range 2 {
			if s := c.Replica(i).Status(); s.StoreError == "" || s.Role == replica.RoleStopped || s.Executed == 0 {
				t.Errorf("replica %d has unexpected status %+v", i, s)
			}
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if n, err := get(ctx, l.conns[0]); n == 0 || err != nil {
			t.Errorf("read returned %d, %v, want the old group's entries", n, err)
		}
		c.Kill(2)
		c.Store().Restore(good)
		l.settle(allExcept(2))
	})
}

// An operator replaces a group that has lost its state or its store. Existing clients receive
// DataLoss once, and surviving replicas join the new group.
func TestReplaceGroup(t *testing.T) {
	for name, lose := range map[string]func(c *understudytest.Cluster){
		"all replicas died":  func(c *understudytest.Cluster) { c.Kill(0); c.Kill(1) },
		"the store is empty": func(c *understudytest.Cluster) { c.Store().Restore(nil) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := newReflected(t, 2, registerLedger, understudytest.Logger(verbose))
				conn := c.Dial("client")
				for i := range 3 {
					if _, err := add(t.Context(), conn, fmt.Sprint(i)); err != nil {
						t.Fatal(err)
					}
				}
				id := c.View().Group.ID
				lose(c)
				time.Sleep(5 * time.Second)
				mustSucceed(t, c.ReplaceGroup(c.AddReplica(), id))
				time.Sleep(5 * time.Second)
				if s := c.Replica(2).Status(); s.Role != replica.RolePrimary {
					t.Fatalf("replacing replica's status = %+v, want primary", s)
				}
				if g := c.View().Group; g.ID == id || !g.HasReplaced(id) {
					t.Errorf("group = %+v, want a replacement of the old group", g)
				}
				_, err := add(t.Context(), conn, "first")
				if status.Code(err) != codes.DataLoss {
					t.Errorf("first call returned %v, want DataLoss", err)
				}
				_, err = add(t.Context(), conn, "second")
				if status.Code(err) != codes.FailedPrecondition {
					t.Errorf("second call returned %v, want FailedPrecondition", err)
				}
				if n, err := add(t.Context(), c.Dial("another"), "new"); err != nil || n != 1 {
					t.Errorf("call to the new group = %d, %v; want 1", n, err)
				}
				if name == "all replicas died" {
					c.Start(0)
				}
				time.Sleep(5 * time.Second)
				if s := c.Replica(0).Status(); s.Role != replica.RoleBackup || s.Epoch != c.View().Epoch {
					t.Errorf("old replica's status = %+v, want a backup in the new group", s)
				}
			})
		})
	}
}
