package scenario

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// namedAs sets the replica name on one host.
func namedAs(host, name string) understudytest.Option {
	return understudytest.EachReplica(func(h string) []replica.Option {
		if h != host {
			return nil
		}
		return []replica.Option{replica.WithName(name)}
	})
}

// A second process with the primary's name cannot reach the primary. That does not prove the
// primary dead, since the cause may be a firewall or wrong credentials, so the process must wait.
func TestDuplicateNameDoesNotDisplaceLivePrimary(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerLedger, understudytest.Logger(verbose), namedAs("replica3", "replica0"))
		l := startLoad(t, c, 1, 10*time.Millisecond)
		before := c.View()
		c.AddReplica()
		for _, other := range []string{"replica0", "replica1", "replica2"} {
			partition(c, "replica3", other)
		}
		c.Start(3)
		time.Sleep(10 * time.Second)
		if s := c.Replica(3).Status(); s.Role != replica.RoleJoining {
			t.Errorf("duplicate's status = %+v, want it still joining", s)
		}
		if s := c.Replica(0).Status(); s.Role != replica.RolePrimary || s.Epoch != before.Epoch {
			t.Errorf("primary's status = %+v, want the same role and epoch", s)
		}
		// The name becomes free when the primary's registration lease expires.
		c.Kill(0)
		for _, other := range []string{"replica1", "replica2"} {
			healLink(c, "replica3", other)
		}
		time.Sleep(5 * time.Second)
		if s := c.Replica(3).Status(); s.Role != replica.RoleBackup || len(c.View().InSync) != 3 {
			t.Errorf("duplicate's status after lease expiry = %+v, want an in-sync backup", s)
		}
		l.finish()
		c.AwaitExecuted()
		l.check(allExcept(4, 0))
	})
}

// Listening on its predecessor's address proves that the predecessor has exited, so a restarted
// replica does not wait for the registration lease to expire.
func TestRestartAtTheSameAddressIsQuick(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerLedger, understudytest.Logger(verbose))
		l := startLoad(t, c, 1, 10*time.Millisecond)
		for i := range 3 {
			c.Kill(i)
			c.AwaitInSync(2)
			began := time.Now()
			c.Start(i)
			c.AwaitInSync(3)
			if took := time.Since(began); took > time.Second {
				t.Errorf("replica %d rejoined after %v, want at most 1s", i, took)
			}
		}
		l.settle(allExcept(3))
	})
}
