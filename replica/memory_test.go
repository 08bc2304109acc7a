package replica

import (
	"errors"
	"math"
	"testing"
)

// A replica takes a quarter of what its process may have, however that is said, and no more than
// 128 MiB unasked.
func TestDefaultMemoryLimit(t *testing.T) {
	t.Parallel()
	const mib = 1 << 20
	for name, tt := range map[string]struct {
		runtime int64
		cgroup  uint64 // 0: none is told
		want    int
	}{
		"no limit":                   {math.MaxInt64, 0, 128 * mib},
		"a container of 512 MiB":     {math.MaxInt64, 512 * mib, 128 * mib},
		"a container of 256 MiB":     {math.MaxInt64, 256 * mib, 64 * mib},
		"GOMEMLIMIT":                 {200 * mib, 0, 50 * mib},
		"GOMEMLIMIT in a container":  {200 * mib, 256 * mib, 50 * mib},
		"a container without enough": {math.MaxInt64, 20 * mib, 16 * mib},
		"a large one":                {math.MaxInt64, 64 << 30, 128 * mib},
	} {
		got := defaultMemoryLimit(tt.runtime, func() (uint64, error) {
			if tt.cgroup == 0 {
				return 0, errors.New("none")
			}
			return tt.cgroup, nil
		})
		if got != tt.want {
			t.Errorf("%s: %d, want %d", name, got, tt.want)
		}
	}
}
