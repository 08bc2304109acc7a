package procmem

import (
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
)

const (
	// maxHeadroom is how much a small heap may grow between two collections, in bytes.
	maxHeadroom = 64 << 20
	// limitPerHeadroom shrinks the headroom under a small memory limit.
	limitPerHeadroom = 8

	defaultGCPercent = 100
	// minHeap is the heap below which the runtime does not collect. It scales that by GOGC too.
	minHeap = 4 << 20
)

// KeepHeadroom lets the heap grow between collections by at least 64 MiB, or by an eighth of
// [Limit] if that is less. By default Go lets it only double, so a busy process with a small state
// would collect dozens of times per second. The runtime's memory limit takes precedence.
//
// KeepHeadroom adjusts the GC percentage of the process after each collection. It does nothing if
// GOGC is set, and pauses while the program has set another percentage with debug.SetGCPercent.
func KeepHeadroom() {
	if os.Getenv("GOGC") != "" {
		return
	}
	adjustGC(gcSetting{percent: defaultGCPercent, limit: Limit()})
}

// gcSetting is the state that adjustGC passes from one collection to the next.
type gcSetting struct {
	percent int // as last set
	limit   int // the result of Limit at the start, because reading the cgroup is slow
}

func adjustGC(last gcSetting) {
	samples := []metrics.Sample{
		{Name: "/gc/gogc:percent"}, {Name: "/gc/gomemlimit:bytes"},
		{Name: "/gc/heap/live:bytes"}, {Name: "/gc/scan/stack:bytes"}, {Name: "/gc/scan/globals:bytes"},
	}
	metrics.Read(samples)
	value := func(i int) uint64 { return samples[i].Value.Uint64() }

	// Leave the program's own percentage alone, but keep checking. The program may restore the one
	// for a small heap, which would let a large heap grow to 17 times its size.
	percent := last.percent
	if isOurs := value(0) == uint64(last.percent); isOurs {
		limit := min(uint64(last.limit), value(1))
		percent = gcPercent(value(2)+value(3)+value(4), limit)
	}
	if percent != last.percent { // the call stops the world
		debug.SetGCPercent(percent)
	}

	// The object is unreachable, so the cleanup runs after the next collection. It has a pointer,
	// because the runtime would otherwise share its allocation with objects that stay alive.
	runtime.AddCleanup(new(*byte), adjustGC, gcSetting{percent, last.limit})
}

// gcPercent returns the GC percentage for the bytes that a collection scans and a memory limit.
func gcPercent(live, limit uint64) int {
	headroom := min(maxHeadroom, limit/limitPerHeadroom)
	return int(max(defaultGCPercent, 100*headroom/max(live, minHeap)))
}
