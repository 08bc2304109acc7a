//go:build linux

package chaos

import (
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

func TestPauseIncludesBothEndsOfTheFault(t *testing.T) {
	calls := []ledger.Call{{End: 1}, {End: 14}, {End: 16}, {End: 30}}
	for _, c := range []struct{ from, to, want time.Duration }{{10, 17, 4}, {13, 17, 2}, {13, 25, 9}, {17, 29, 12}} {
		if got := longestPause(calls, c.from, c.to); got != c.want {
			t.Errorf("longestPause(%d, %d) = %d, want %d", c.from, c.to, got, c.want)
		}
	}
}

func TestReadIsStaleOnlyIfItMissesAnEarlierWrite(t *testing.T) {
	writes := []ledger.Call{{End: 10, Position: 5}}
	reads := []ledger.Call{{Start: 9, Position: 4}, {Start: 11, Position: 4}, {Start: 11, Position: 5}}
	if n := countStale(reads, writes); n != 1 {
		t.Errorf("countStale = %d, want 1", n)
	}
}
