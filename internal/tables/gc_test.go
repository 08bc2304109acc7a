package tables

import (
	"fmt"
	"runtime"
	"testing"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/wire"
)

// BenchmarkGarbageCollection times one collection of a heap that holds a table. With -cpu 1 that is
// its CPU time. The last two cases have the same amount of data. See docs/operations/sizing.md.
func BenchmarkGarbageCollection(b *testing.B) {
	for _, c := range []struct{ rows, valueSize int }{{10_000, 30}, {1_000_000, 30}, {10_000, 4200}} {
		b.Run(fmt.Sprintf("rows=%d/value=%d", c.rows, c.valueSize), func(b *testing.B) {
			s := filledStore(b, 0, "t")
			value := wrapperspb.Bytes(make([]byte, c.valueSize))
			for i := range c.rows {
				tx := s.Begin(wire.Protocol, nil)
				tx.Put("t", fmt.Sprintf("%012d", i*7919%c.rows), value) // scatters the rows over the heap
				must(b, s.Apply(tx.TakeWrites()))
			}
			runtime.GC()
			for b.Loop() {
				runtime.GC()
			}
			var m runtime.MemStats
			runtime.ReadMemStats(&m)
			b.ReportMetric(float64(m.HeapAlloc)/(1<<20), "heap-MiB")
			runtime.KeepAlive(s)
		})
	}
}
