package scenario

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

// BenchmarkSlotPause moves a slot of 1 MiB in 1,024 rows back and forth in real time. It reports
// how long the slot has no owner, and the latency of calls for another slot meanwhile. All four
// replicas run in this process, on the simulated network.
func BenchmarkSlotPause(b *testing.B) {
	service := newRowGroup(b, 0)
	from := service.addShard("a")
	to := service.addShard("b")
	first := from
	mustSucceed(b, from.adopt(allSlots(1)))
	for i := range 1024 {
		from.want(rowsRun, fmt.Sprint("k/", i), "fill:1024", strings.Repeat("x", 1024))
	}
	var pauses, others []time.Duration
	for generation := uint64(2); b.Loop(); generation++ {
		slots := slotsOf("k", generation)
		moved := make(chan struct{})
		var calling sync.WaitGroup
		calling.Go(func() {
			for {
				began := time.Now()
				first.want(rowsRun, "other", "", "")
				select {
				case <-moved:
					return
				default:
					others = append(others, time.Since(began))
				}
			}
		})
		began := time.Now()
		mustSucceed(b, from.cedeTo(to, slots))
		mustSucceed(b, to.install(from.export(slots)))
		pauses = append(pauses, time.Since(began))
		mustSucceed(b, from.drop(slots))
		close(moved)
		calling.Wait()
		from, to = to, from
	}
	for name, all := range map[string][]time.Duration{"pause": pauses, "other-call": others} {
		slices.Sort(all)
		b.ReportMetric(all[len(all)/2].Seconds()*1e3, name+"-p50-ms")
		b.ReportMetric(all[len(all)-1].Seconds()*1e3, name+"-max-ms")
	}
}
