package executor

import (
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/replies"
)

func TestChecksumOfReply(t *testing.T) {
	of := func(payload string) uint64 {
		var d stepOutput
		d.addReply(&replies.Reply{Payload: []byte(payload)})
		return d.checksum(false)
	}
	if got, want := of("ann bob"), uint64(0x36d4440a2370dc81); got != want {
		t.Errorf("checksum = %#x, want %#x: existing journals would fail verification", got, want)
	}
	if a, b := of("ann bob"), of("bob ann"); a == b || !Reordered(a, b) {
		t.Errorf("checksums of reordered replies = %#x and %#x, want them different but Reordered", a, b)
	}
	long := strings.Repeat("x", 20<<10)
	if Reordered(of("19"+long), of("28"+long)) || !Reordered(of("19"+long), of(long+"19")) {
		t.Error("the checksum of a large reply ignores its content, or depends on the order")
	}
	if Reordered(of("19"), of("28")) {
		t.Error("different replies count as reordered")
	}
}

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
