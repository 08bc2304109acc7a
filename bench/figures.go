package main

import (
	"slices"
	"time"
)

// metric is a quantity computed from one measurement window, such as CPU time per call.
type metric struct {
	name  string // key in JSON output
	text  string // table label; sub-items are indented
	value func(window) float64
}

func perCall(count uint64, w window) float64 { return float64(count) / float64(w.Calls) }

func microseconds(d time.Duration) float64 { return float64(d) / float64(time.Microsecond) }

func cpuPerCall(d time.Duration, w window) float64 { return microseconds(d) / float64(w.Calls) }

// all returns the combined usage of the client and all servers.
func (w window) all() usage { return w.Client.plus(w.Primary).plus(w.Backups) }

var callRate = metric{"calls_per_second", "calls/s", func(w window) float64 {
	return float64(w.Calls) / w.Elapsed.Seconds()
}}

var metrics = []metric{
	{"cpu", "CPU, µs/call", func(w window) float64 { return cpuPerCall(w.all().cpu(), w) }},
	{"cpu_client", "  client", func(w window) float64 { return cpuPerCall(w.Client.cpu(), w) }},
	{"cpu_primary", "  primary", func(w window) float64 { return cpuPerCall(w.Primary.cpu(), w) }},
	{"cpu_backups", "  all backups", func(w window) float64 { return cpuPerCall(w.Backups.cpu(), w) }},
	{"cpu_kernel", "  kernel, all processes", func(w window) float64 { return cpuPerCall(w.all().System, w) }},
	{"p50", "p50, µs", func(w window) float64 { return microseconds(w.P50) }},
	{"p99", "p99, µs", func(w window) float64 { return microseconds(w.P99) }},
	callRate,
	{"allocs_client", "allocations/call, client", func(w window) float64 { return perCall(w.Client.Allocs, w) }},
	{"allocs_primary", "  primary", func(w window) float64 { return perCall(w.Primary.Allocs, w) }},
	{"allocs_backups", "  all backups", func(w window) float64 { return perCall(w.Backups.Allocs, w) }},
	{"alloc_bytes_client", "bytes allocated/call, client", func(w window) float64 {
		return perCall(w.Client.AllocBytes, w)
	}},
	{"alloc_bytes_primary", "  primary", func(w window) float64 { return perCall(w.Primary.AllocBytes, w) }},
	{"alloc_bytes_backups", "  all backups", func(w window) float64 { return perCall(w.Backups.AllocBytes, w) }},
	{"bytes_primary", "bytes sent/call, client ↔ primary", func(w window) float64 {
		return perCall(w.ToPrimary.bytes(), w)
	}},
	{"bytes_backups", "  client ↔ backups", func(w window) float64 { return perCall(w.ToBackups.bytes(), w) }},
	{"bytes_servers", "  primary ↔ backups", func(w window) float64 { return perCall(w.BetweenServers.bytes(), w) }},
	{"writes_client", "writes/call, client", func(w window) float64 {
		return perCall(w.ToPrimary.plus(w.ToBackups).Writes, w)
	}},
	{"writes_primary", "  primary, to the client", func(w window) float64 {
		return perCall(w.Primary.Flows.Accepted.Writes, w)
	}},
	{"switches", "context switches/call", func(w window) float64 { return perCall(w.all().Switches, w) }},
	{"cores", "cores busy", func(w window) float64 { return w.all().cpu().Seconds() / w.Elapsed.Seconds() }},
	{"rest", "etcd and bench, cores busy", func(w window) float64 {
		return w.Harness.cpu().Seconds() / w.Took.Seconds()
	}},
}

// figure summarizes one metric for one system and number of callers.
type figure struct {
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

// figureOf summarizes rounds, which must have the same system and number of callers.
func figureOf(m metric, rounds []round) figure {
	if len(rounds) == 0 {
		return figure{Metric: m.name}
	}
	f := figure{Metric: m.name, System: rounds[0].Window.System, Callers: rounds[0].Window.Callers}
	plains := []float64{m.value(rounds[0].Before)}
	values := []float64{}
	for _, r := range rounds {
		plains = append(plains, m.value(r.After))
		values = append(values, m.value(r.Window))
	}
	f.Plain, f.Value = median(plains), median(values)
	f.Ratio, f.Min, f.Max = spread(m.ratios(rounds))
	return f
}

func spread(values []float64) (mid, lo, hi float64) {
	if len(values) == 0 {
		return 0, 0, 0
	}
	return median(values), slices.Min(values), slices.Max(values)
}

// ratios returns each round's ratio to plain gRPC, omitting undefined ratios.
func (m metric) ratios(rounds []round) (ratios []float64) {
	for _, r := range rounds {
		if ratio := m.ratio(r); ratio > 0 {
			ratios = append(ratios, ratio)
		}
	}
	return ratios
}

// relativeRatio returns the median ratio between two systems measured in the same rounds. Each
// value is first normalized by its adjacent plain gRPC windows.
func relativeRatio(m metric, rounds, others []round) float64 {
	return median(relativeRatios(m, rounds, others))
}

func relativeRatios(m metric, rounds, others []round) (ratios []float64) {
	for _, r := range rounds {
		for _, o := range others {
			ratio := m.ratio(r)
			otherRatio := m.ratio(o)
			if r.Number == o.Number && r.Window.Callers == o.Window.Callers && otherRatio > 0 {
				ratios = append(ratios, ratio/otherRatio)
			}
		}
	}
	return ratios
}

// ratio divides the window's value by the mean of the plain gRPC windows before and after it. It
// returns 0 if that mean is 0.
func (m metric) ratio(r round) float64 {
	plain := (m.value(r.Before) + m.value(r.After)) / 2
	if plain <= 0 {
		return 0
	}
	return m.value(r.Window) / plain
}

func findMetric(name string) metric {
	i := slices.IndexFunc(metrics, func(m metric) bool { return m.name == name })
	return metrics[i]
}

// median returns the median of values, which it sorts in place.
func median(values []float64) float64 {
	slices.Sort(values)
	n := len(values)
	if n == 0 {
		return 0
	}
	return (values[(n-1)/2] + values[n/2]) / 2
}
