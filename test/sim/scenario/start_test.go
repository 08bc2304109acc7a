package scenario

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/replica"
)

// A replica that starts while the group's record is incomplete reports the problem and waits. It
// joins when the store is restored.
func TestStartWaitsWhileStoreIsDamaged(t *testing.T) {
	for _, key := range []string{"id", "primary", "insync"} {
		t.Run(key, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newReflected(t, 3, registerLedger)
				c.Kill(2)
				c.AwaitInSync(2)
				whole := c.Store().Backup()
				c.Store().Delete("test", key)
				c.Start(2)
				time.Sleep(5 * time.Second)
				if s := c.Replica(2).Status(); s.Role != replica.RoleJoining || s.StoreError == "" {
					t.Errorf("status = %+v, want joining with a store error", s)
				}
				c.Store().Restore(whole)
				c.AwaitInSync(3)
			})
		})
	}
}
