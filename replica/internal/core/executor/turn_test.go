package executor

import (
	"testing"
	"unsafe"
)

// Every replica allocates a Turn for each entry. With its 8-byte malloc header, it must fit in the
// 1,408-byte size class. The next class is 1,536.
func TestTurnFitsAllocationSizeClass(t *testing.T) {
	t.Parallel()
	if size := unsafe.Sizeof(Turn{}); size > 1408-8 {
		t.Errorf("Turn has %d bytes, want at most 1400", size)
	}
}
