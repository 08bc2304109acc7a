package replica

import (
	"errors"
	"math"
	"testing"
)

// The default is a quarter of GOMEMLIMIT or the cgroup limit, clamped to 16–128 MiB.
func TestDefaultMemoryLimit(t *testing.T) {
	t.Parallel()
	const mib = 1 << 20
	for name, tt := range map[string]struct {
		runtime int64
		cgroup  uint64 // 0 means no cgroup limit
		want    int
	}{
		"no limit":                  {math.MaxInt64, 0, 128 * mib},
		"a container of 512 MiB":    {math.MaxInt64, 512 * mib, 128 * mib},
		"a container of 256 MiB":    {math.MaxInt64, 256 * mib, 64 * mib},
		"GOMEMLIMIT":                {200 * mib, 0, 50 * mib},
		"GOMEMLIMIT in a container": {200 * mib, 256 * mib, 50 * mib},
		"a tiny container":          {math.MaxInt64, 20 * mib, 16 * mib},
		"a large container":         {math.MaxInt64, 64 << 30, 128 * mib},
	} {
		got := defaultMemoryLimit(tt.runtime, func() (uint64, error) {
			if tt.cgroup == 0 {
				return 0, errors.New("none")
			}
			return tt.cgroup, nil
		})
		if got != tt.want {
			t.Errorf("%s: limit = %d, want %d", name, got, tt.want)
		}
	}
}

func TestDefaultStateQuota(t *testing.T) {
	t.Parallel()
	const mib = 1 << 20
	for name, tt := range map[string]struct {
		process, replication, want int
		tables                     bool
	}{
		"tables":                        {460 * mib, 100 * mib, 90 * mib, true},
		"a large limit for replication": {400 * mib, 1000 * mib, 50 * mib, true},
		"a state of its own":            {460 * mib, 100 * mib, 230 * mib, false},
	} {
		if got := defaultStateQuota(tt.process, tt.replication, tt.tables); got != tt.want {
			t.Errorf("%s: quota = %d, want %d", name, got, tt.want)
		}
	}
}
