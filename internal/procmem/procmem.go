// Package procmem reads the memory limit of the process, and gives its heap room within that.
package procmem

import (
	"math"
	"runtime/debug"

	"github.com/KimMachineGun/automemlimit/memlimit"
)

// Limit returns the bytes that the Go runtime may use: GOMEMLIMIT, or else 80 % of the cgroup limit
// or of the machine's memory. The result can change while the process runs.
func Limit() int {
	available := uint64(math.MaxInt)
	for _, read := range []memlimit.Provider{memlimit.FromCgroup, memlimit.FromSystem} {
		if limit, err := read(); err == nil { // an error means that the limit is absent or unknown
			available = min(available, limit)
		}
	}
	return usable(debug.SetMemoryLimit(-1), int(available))
}

// usable returns the runtime's limit if it is effective. Otherwise it leaves a margin, because the
// garbage collector does not know how much is available.
func usable(runtime int64, available int) int {
	if runtime <= int64(available) {
		return int(runtime)
	}
	return available / 5 * 4
}
