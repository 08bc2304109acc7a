package measure

import (
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
)

// Metric is a quantity computed from one measurement window, such as CPU time per call.
type Metric struct {
	Name  string // key in JSON output
	Text  string // table label; sub-items are indented
	Value func(fleet.Window) float64
}

func perCall(count uint64, w fleet.Window) float64 { return float64(count) / float64(w.Calls) }

func cpuPerCall(d time.Duration, w fleet.Window) float64 {
	return stats.Microseconds(d) / float64(w.Calls)
}

// CallRate is the throughput in calls per second.
var CallRate = Metric{"calls_per_second", "calls/s", func(w fleet.Window) float64 {
	return float64(w.Calls) / w.Elapsed.Seconds()
}}

// Metrics lists all metrics in table order.
var Metrics = []Metric{
	{"cpu", "CPU, µs/call", func(w fleet.Window) float64 { return cpuPerCall(w.All().CPU(), w) }},
	{"cpu_client", "  client", func(w fleet.Window) float64 { return cpuPerCall(w.Client.CPU(), w) }},
	{"cpu_primary", "  primary", func(w fleet.Window) float64 { return cpuPerCall(w.Primary.CPU(), w) }},
	{"cpu_backups", "  all backups", func(w fleet.Window) float64 { return cpuPerCall(w.Backups.CPU(), w) }},
	{"cpu_kernel", "  kernel, all processes", func(w fleet.Window) float64 { return cpuPerCall(w.All().System, w) }},
	{"p50", "p50, µs", func(w fleet.Window) float64 { return stats.Microseconds(w.P50) }},
	{"p99", "p99, µs", func(w fleet.Window) float64 { return stats.Microseconds(w.P99) }},
	CallRate,
	{"allocs_client", "allocations/call, client", func(w fleet.Window) float64 { return perCall(w.Client.Allocs, w) }},
	{"allocs_primary", "  primary", func(w fleet.Window) float64 { return perCall(w.Primary.Allocs, w) }},
	{"allocs_backups", "  all backups", func(w fleet.Window) float64 { return perCall(w.Backups.Allocs, w) }},
	{"alloc_bytes_client", "bytes allocated/call, client", func(w fleet.Window) float64 {
		return perCall(w.Client.AllocBytes, w)
	}},
	{"alloc_bytes_primary", "  primary", func(w fleet.Window) float64 { return perCall(w.Primary.AllocBytes, w) }},
	{"alloc_bytes_backups", "  all backups", func(w fleet.Window) float64 { return perCall(w.Backups.AllocBytes, w) }},
	{"bytes_primary", "bytes sent/call, client ↔ primary", func(w fleet.Window) float64 {
		return perCall(w.ToPrimary.Bytes(), w)
	}},
	{"bytes_backups", "  client ↔ backups", func(w fleet.Window) float64 { return perCall(w.ToBackups.Bytes(), w) }},
	{"bytes_servers", "  primary ↔ backups",
		func(w fleet.Window) float64 { return perCall(w.BetweenServers.Bytes(), w) }},
	{"writes", "socket writes/call", func(w fleet.Window) float64 {
		servers := w.Primary.Plus(w.Backups).Flows
		all := w.ToPrimary.Plus(w.ToBackups).Plus(servers.Accepted).Plus(servers.Peers).Plus(servers.FromPeers)
		return perCall(all.Writes, w)
	}},
	{"writes_client", "  client", func(w fleet.Window) float64 {
		return perCall(w.ToPrimary.Plus(w.ToBackups).Writes, w)
	}},
	{"writes_primary", "  primary, to the client", func(w fleet.Window) float64 {
		return perCall(w.Primary.Flows.Accepted.Writes, w)
	}},
	{"switches", "context switches/call", func(w fleet.Window) float64 { return perCall(w.All().Switches, w) }},
	{"cores", "cores busy", func(w fleet.Window) float64 { return w.All().CPU().Seconds() / w.Elapsed.Seconds() }},
	{"rest", "etcd and bench, cores busy", func(w fleet.Window) float64 {
		return w.Harness.CPU().Seconds() / w.Took.Seconds()
	}},
}

// Figure summarizes one metric for one system and number of callers.
type Figure struct {
	Metric  string  `json:"metric"`
	System  string  `json:"system"`
	Callers int     `json:"callers"`
	Plain   float64 `json:"plain"` // median for plain gRPC
	Value   float64 `json:"value"` // median for System
	// Ratio, Min and Max are the median and range of the per-round ratios to plain gRPC. They are 0
	// if the metric does not apply to plain gRPC.
	Ratio float64 `json:"ratio"`
	Min   float64 `json:"least"`
	Max   float64 `json:"most"`
}

// FigureOf summarizes rounds, which must have the same system and number of callers.
func FigureOf(m Metric, rounds []Round) Figure {
	if len(rounds) == 0 {
		return Figure{Metric: m.Name}
	}
	f := Figure{Metric: m.Name, System: rounds[0].Window.System, Callers: rounds[0].Window.Callers}
	plains := []float64{m.Value(rounds[0].Before)}
	values := []float64{}
	for _, r := range rounds {
		plains = append(plains, m.Value(r.After))
		values = append(values, m.Value(r.Window))
	}
	f.Plain, f.Value = stats.Median(plains), stats.Median(values)
	f.Ratio, f.Min, f.Max = stats.Spread(m.Ratios(rounds))
	return f
}

// Ratios returns each round's ratio to plain gRPC, omitting undefined ratios.
func (m Metric) Ratios(rounds []Round) (ratios []float64) {
	for _, r := range rounds {
		if ratio := m.ratio(r); ratio > 0 {
			ratios = append(ratios, ratio)
		}
	}
	return ratios
}

// ratio divides the window's value by the mean of the plain gRPC windows before and after it. It
// returns 0 if that mean is 0.
func (m Metric) ratio(r Round) float64 {
	plain := (m.Value(r.Before) + m.Value(r.After)) / 2
	if plain <= 0 {
		return 0
	}
	return m.Value(r.Window) / plain
}

// FindMetric returns the metric with the given name. It panics if there is none.
func FindMetric(name string) Metric {
	i := slices.IndexFunc(Metrics, func(m Metric) bool { return m.Name == name })
	return Metrics[i]
}
