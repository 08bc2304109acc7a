package traffic

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestOnlyBulkDataIsASignOfLife(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var m Meter
		receive := func(bytes int) {
			for range 100 {
				time.Sleep(50 * time.Millisecond)
				m.Add(bytes)
			}
		}

		receive(100)
		if got := m.SinceBulk(); got < time.Hour {
			t.Errorf("SinceBulk() = %v after small messages, want no bulk data", got)
		}
		receive(1000)
		if got := m.SinceBulk(); got > bulkInterval {
			t.Errorf("SinceBulk() = %v at 160 kbit/s, want at most %v", got, bulkInterval)
		}
	})
}
