package procmem

import (
	"math"
	"testing"
)

func TestUsable(t *testing.T) {
	t.Parallel()
	for runtime, want := range map[int64]int{450: 450, 600: 400, math.MaxInt64: 400} {
		if got := usable(runtime, 500); got != want {
			t.Errorf("GOMEMLIMIT %d in a container of 500: got %d, want %d", runtime, got, want)
		}
	}
}
