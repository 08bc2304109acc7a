package verify

import (
	"math"
	"slices"
	"testing"

	"github.com/understudy-rpc/understudy/orderstate"
)

func TestChecksumLog(t *testing.T) {
	var l ChecksumLog
	check := func(wantFirst orderstate.OrderNum, want ...uint64) {
		t.Helper()
		if first, got := l.Range(0, math.MaxUint64, 4); first != wantFirst || !slices.Equal(got, want) {
			t.Fatalf("Range = %d, %v; want %d, %v", first, got, wantFirst, want)
		}
	}
	l.Reset(10)
	l.Put(10, 1, 3)
	l.Put(13, 7)
	check(11, 3, NoChecksum, 7)
	l.Put(11, 9, 5, 9) // fills the gap only
	check(11, 3, 5, 7)
	l.Truncate(11)
	l.Put(12, 9)
	check(11, 3, 9)
	l.Put(2*checksumSlack+1, 1)
	l.Compact(3 * checksumSlack)
	check(2*checksumSlack+1, 1)
	l.Put(1<<60, 5) // must not allocate memory for the gap
	check(1<<60, 5)
}
