package member

import (
	"testing"
	"testing/synctest"
)

func TestPassiveBackupRequestsNoPauseForCheckpoint(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, isPassive := range []bool{false, true} {
			m := newTestBackup(t)
			m.backup().inSync = true
			m.upstream.connected = true
			if isPassive {
				m.standby = new(standby)
			}

			m.RequestCheckpoint()
			if requested := m.upstream.wantsPauseUntil != 0; requested == isPassive {
				t.Errorf("passive = %v: requested a pause = %v, want %v", isPassive, requested, !isPassive)
			}
		}
	})
}
