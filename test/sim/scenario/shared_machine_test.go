package scenario

import (
	"testing"
	"testing/synctest"
	"time"
)

// etcd's new leader extends every lease, so the registration of a backup that was lost together
// with the old leader outlasts the outage by seconds.
func TestBackupLostWithTheStoreIsEvictedBeforeItsRegistrationEnds(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		floor          int
		outage         time.Duration
		isSilent       bool // the machine closes no connections
		wantRegistered bool // calls resume while the lost backup is still registered
	}{
		"process":     {floor: 2, outage: 2 * time.Second, wantRegistered: true},
		"machine":     {floor: 2, outage: 2 * time.Second, isSilent: true, wantRegistered: true},
		"no floor":    {floor: 1, outage: 2 * time.Second}, // the backup could be serving alone
		"long outage": {floor: 2, outage: time.Minute},     // an operator could have lowered the floor
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newRollbackTest(t, minInSync(tc.floor))
				conn := c.Dial("client")
				c.wantAdd(conn, 1)

				c.Store().SetDown(true)
				if tc.isSilent {
					c.isolate(2, "replica0", "replica1", "client")
				}
				c.Kill(2)
				time.Sleep(tc.outage)
				c.Store().SetDown(false)

				back := time.Now()
				c.wantAdd(conn, 2)
				pause := time.Since(back)
				if _, isRegistered := c.View().Replica("replica2"); isRegistered != tc.wantRegistered {
					t.Errorf("calls resumed after %v with the backup registered: %t", pause, isRegistered)
				}
				if tc.wantRegistered && pause > 600*time.Millisecond {
					t.Errorf("calls resumed %v after the store, want at most 600ms", pause)
				}
			})
		})
	}
}
