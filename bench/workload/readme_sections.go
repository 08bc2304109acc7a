package workload

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/understudy-rpc/understudy/bench/report"
)

// A section is a generated part of a hand-written page.
type section struct {
	page, name string
	benchmarks []string // whose figures it shows
	format     func(*figures) string
}

var sections = []section{
	{report.ReadmeFile, "performance", []string{"pause", "peers", "stragglers", "defaults", "orders"}, formatReadme},
	{report.ReferenceFile, "conditions",
		[]string{"pause", "defaults", "ordinary", "orders", "stragglers", "peers", "overload", "restart"},
		formatConditions},
	{report.ReferenceFile, "failover", []string{"pause"}, formatFailover},
	{report.ReferenceFile, "cpu", []string{"defaults"}, formatCPU},
	{report.ReferenceFile, "throughput", []string{"defaults"}, formatThroughput},
	{report.ReferenceFile, "ordinary", []string{"ordinary"}, formatOrdinary},
	{report.ReferenceFile, "postgres", []string{"orders"}, formatPostgres},
	{report.ReferenceFile, "orders", []string{"orders"}, formatOrders},
	{report.ReferenceFile, "slow-replica", []string{"stragglers"}, formatSlowReplica},
	{report.ReferenceFile, "quorum-cpu", []string{"stragglers"}, formatQuorumCPU},
	{report.ReferenceFile, "peers", []string{"peers"}, formatPeers},
	{report.ReferenceFile, "overload", []string{"overload"}, formatOverload},
	{report.ReferenceFile, "restarts", []string{"restart"}, formatRestarts},
}

// notMeasured replaces a section that lacks a figure. The old text would show another revision.
const notMeasured = "This revision has not been measured."

// render returns the text of the section, given the output of each benchmark that has run. It also
// returns an error if all of its benchmarks have run, but have not printed all of its figures.
func (s section) render(results map[string]string) (string, error) {
	var outputs []string
	for _, name := range s.benchmarks {
		output, ok := results[name]
		if !ok {
			return notMeasured, nil
		}
		outputs = append(outputs, output)
	}

	all := parseFigures(strings.Join(outputs, "\n"))
	body := s.format(all)
	if err := all.checkComplete(); err != nil {
		return notMeasured, fmt.Errorf("section %s: %w", s.name, err)
	}
	return strings.TrimSpace(body), nil
}

// formatReadme rounds its figures. The reference has their intervals. Lower is better in every row.
func formatReadme(all *figures) string {
	ms := func(name string) string { return fmt.Sprintf("%.0f ms", all.get(name)) }
	latency := func(name string) string { return fmt.Sprintf("%.1f ms", all.get(name)) }
	us := func(name string) string { return fmt.Sprintf("%.0f µs", all.get(name)) }
	ratio := func(name string) string { return fmt.Sprintf("%.2f", all.get(name)) }
	threeRuns := func(name string) string { return ratio(name+"_low") + " to " + ratio(name+"_high") }

	// Raft's default timeout is long, so its pauses alone would flatter Understudy.
	withTight := func(prefix, fault string) string {
		return fmt.Sprintf("%s (%s if tuned)", ms(prefix+fault+"_pause_ms"), ms(prefix+"tight_"+fault+"_pause_ms"))
	}

	return report.Table([][]string{
		{"Three replicas with disks; lower is better", "Understudy", "hashicorp/raft"},
		{"Pause when the primary crashes", ms("kill_pause_ms"), withTight("raft_", "kill")},
		{"Pause when the primary hangs", withTight("", "hang"), withTight("raft_", "hang")},
		{"A typical write, with 1 ms between machines", latency("sync_p50_ms"), latency("hashicorp_disk_p50_ms")},
		{"The slowest 1 % of writes, with one backup 30 ms away",
			ms("backup_30_ms_away_p99_ms"), ms("raft_backup_30_ms_away_p99_ms")},
		{"CPU time per call, at 800 calls/s", us("cpu_us_800_per_s"), us("baseline_cpu_us_800_per_s")},
	}) + report.Table(append(postgresRatios(ratio),
		[]string{"A write, against hashicorp/raft with go-memdb", threeRuns("orders_ordinary_cpu_x_raft_memdb"), "–"},
		[]string{"A write, against hashicorp/raft with Go maps", threeRuns("orders_ordinary_cpu_x_raft_maps"), "–"}))
}

// postgresRatios returns a table of the CPU time relative to PostgreSQL. cell formats a figure.
func postgresRatios(cell func(name string) string) [][]string {
	row := func(title, name string) []string {
		return []string{title, cell("orders_" + name), cell("orders_stock_" + name)}
	}
	return [][]string{
		{"Our CPU time ÷ theirs, for a realistic ordinary handler", "Library client", "Stock client"},
		row("A read, against PostgreSQL", "read_cpu_x_postgres"),
		row("A write, against PostgreSQL", "write_cpu_x_postgres"),
		row("A write, against PostgreSQL with all logic in one statement", "write_cpu_x_postgres_sql"),
	}
}

// conditionsPattern matches the machine and the revision in a line that observe prints.
var conditionsPattern = regexp.MustCompile(`(?m)^# (.+); revision ([\w.-]+)\. `)

// formatConditions names every revision and machine of the runs, so that a mixture cannot hide.
func formatConditions(all *figures) string {
	var lines []string
	for _, m := range conditionsPattern.FindAllStringSubmatch(all.text, -1) {
		line := fmt.Sprintf("- Revision %s, on: %s.\n", m[2], m[1])
		if !slices.Contains(lines, line) {
			lines = append(lines, line)
		}
	}
	return strings.Join(lines, "") + fmt.Sprintf("- An fsync took %.0f µs.\n", all.get("fsync_us"))
}

func formatFailover(all *figures) string {
	pause := func(name string) string { return all.estimate(name+"_pause_ms", 0) }
	beside := func(title, name string) []string { return []string{title, pause(name), pause("raft_" + name)} }

	return report.Table([][]string{
		{"Pause in ms", "Understudy", "hashicorp/raft"},
		beside("`kill -9` of the primary, with default timeouts", "kill"),
		beside("`kill -9` of the primary, with a timeout of 100 ms", "tight_kill"),
		beside("The primary hangs, with default timeouts", "hang"),
		beside("The primary hangs, with a timeout of 100 ms", "tight_hang"),
	}) + report.Table([][]string{
		{"Pause in ms, with default timeouts", "Understudy"},
		{"A handover, as in a graceful stop", pause("handover")},
		{"`kill -9` of a primary with 1 GiB of rows", pause("rows")},
		{"`kill -9` of both its processes, as in an OOM kill", pause("rows_both")},
		{"`kill -9` of both its processes, with the rows in huge pages", pause("huge_rows")},
		{"`kill -9` of a primary with 1,000 library clients", pause("sessions")},
	})
}

// cpuTable has a row for each load. The titles name the system and the baseline.
func cpuTable(all *figures, loads []cpuLoad, system, baseline string) string {
	rows := [][]string{{"CPU per call in µs", system, baseline, "Ratio"}}
	for _, l := range loads {
		rows = append(rows, []string{l.title, all.rounded("cpu_us_" + l.name), all.rounded("baseline_cpu_us_" + l.name),
			all.estimate("cpu_x_baseline_"+l.name, 2)})
	}
	return report.Table(rows)
}

func formatCPU(all *figures) string { return cpuTable(all, cpuLoads, "Understudy", "hashicorp/raft") }

func formatQuorumCPU(all *figures) string {
	return cpuTable(all, quorumLoads, "With quorum commit", "Without")
}

func formatThroughput(all *figures) string {
	rows := [][]string{{"Operations per second; higher is better", "Understudy", "hashicorp/raft", "Ratio"}}
	for _, w := range ycsbWorkloads {
		name := "ycsb_" + w.name
		rows = append(rows, []string{fmt.Sprintf("YCSB %s: %.0f %% reads", strings.ToUpper(w.name), 100*w.reads),
			all.rounded(name + "_per_s"), all.rounded("baseline_" + name + "_per_s"),
			all.estimate(name+"_x_baseline", 2)})
	}
	return report.Table(rows)
}

// A figureRow is a row of a table: a part of the names of its figures, and its meaning.
type figureRow struct{ name, title string }

var slowReplicaRows = []figureRow{
	{"backup_steady", "No replica is slow"},
	{"backup_5_ms_away", "A backup is 5 ms away"},
	{"backup_30_ms_away", "A backup is 30 ms away"},
	{"backup_stalls_50_ms", "A backup stalls for 50 ms of every 100"},
	{"backup_stalls_400_ms", "A backup stalls for 400 ms every 2 s"},
	{"backup_hangs", "A backup hangs"},
	{"backup_slow_disk", "A backup's disk takes 50 ms to sync"},
	{"primary_5_ms_away", "The primary is 5 ms away"},
	{"primary_30_ms_away", "The primary is 30 ms away"},
	{"primary_stalls_50_ms", "The primary stalls for 50 ms of every 100"},
	{"primary_stalls_400_ms", "The primary stalls for 400 ms every 2 s"},
	{"primary_slow_disk", "The primary's disk takes 50 ms to sync"},
}

func formatSlowReplica(all *figures) string {
	rows := [][]string{{"p99 of a write in ms", "Understudy", "With quorum commit", "hashicorp/raft"}}
	for _, r := range slowReplicaRows {
		name := r.name + "_p99_ms"
		rows = append(rows,
			[]string{r.title, all.estimate(name, 1), all.estimate("quorum_"+name, 1), all.estimate("raft_"+name, 1)})
	}
	return report.Table(rows) +
		fmt.Sprintf("With quorum commit, a distant or stalling primary handed over after at most %.1f s.\n",
			all.get("slow_primary_handover_s"))
}

func formatPeers(all *figures) string {
	rows := [][]string{{"System", "Median latency in ms, with 1 ms per hop", "CPU per call in µs, at 30 calls/s",
		"Calls per second of 64 callers; higher is better"}}
	for _, p := range allPeers() {
		rows = append(rows, []string{p.title, all.estimate(p.figure("p50_ms"), 1), all.estimate(p.figure("cpu_us"), 0),
			all.estimate(p.figure("calls_per_s"), 0)})
	}
	return report.Table(rows)
}

func formatOverload(all *figures) string {
	rows := [][]string{{"Goodput / capacity; higher is better", "Understudy", "Plain gRPC", "hashicorp/raft"}}
	for _, b := range bottlenecks {
		row := []string{b.title}
		for _, system := range overloadedSystems {
			row = append(row, all.estimate(goodputName(b.name, system), 2))
		}
		rows = append(rows, row)
	}
	return report.Table(rows)
}

func formatRestarts(all *figures) string {
	return report.Table([][]string{
		{"Killed and restarted", "Seconds until all are ready"},
		{"One backup", all.estimate("backup_restart_seconds", 1)},
		{"All three replicas", all.estimate("restart_seconds", 1)},
	})
}

func formatOrdinary(all *figures) string {
	var table strings.Builder
	table.WriteString("| Ordinary × deterministic | Allocations | CPU of all processes | CPU of the primary |\n")
	table.WriteString("| --- | --: | --: | --: |\n")
	for _, handler := range []string{"trivial", "large"} {
		ratio := func(name string) string { return all.estimate("ordinary_"+handler+"_"+name+"_x_deterministic", 2) }
		fmt.Fprintf(&table, "| The %s handler | %s | %s | %s |\n",
			handler, ratio("allocs"), ratio("cpu"), ratio("primary_cpu"))
	}
	fmt.Fprintf(&table,
		"\nAt `Stable`, a call takes %s hops with an ordinary handler, and %s with a deterministic one.",
		all.rounded("ordinary_hops"), all.rounded("deterministic_hops"))
	fmt.Fprintf(&table,
		"\nA handler that asks another system serves %s calls/s on one key with `Fetch`, and %s without it.",
		all.rounded("fetch_one_key_calls_per_s"), all.rounded("plain_one_key_calls_per_s"))
	return table.String()
}

func formatPostgres(all *figures) string {
	rows := [][]string{{"All processes", "CPU per write in µs", "Writes per second; higher is better",
		"CPU per read in µs", "Reads per second"}}
	for _, s := range postgresSystems {
		cell := func(quantity string) string { return all.rounded(ordersFigure(s.name, quantity)) }
		row := []string{s.title, cell("write_cpu_us"), cell("write_calls_per_s"), "–", "–"}
		if slices.Contains(postgresReaders, s) {
			row[3], row[4] = cell("read_cpu_us"), cell("read_calls_per_s")
		}
		rows = append(rows, row)
	}
	return report.Table(rows) + report.Table(postgresRatios(func(name string) string { return all.estimate(name, 2) }))
}

// formatOrders returns the Markdown table and the sentences that compare the benchmark orders with
// Raft.
func formatOrders(all *figures) string {
	rows := [][]string{{"CPU per call in µs", "All processes", "Primary", "Each backup",
		"Calls per second; higher is better"}}
	for _, s := range raftSystems {
		row := []string{s.title}
		for _, quantity := range []string{"cpu_us", "primary_cpu_us", "backup_cpu_us", "calls_per_s"} {
			row = append(row, all.rounded(ordersFigure(s.name, quantity)))
		}
		rows = append(rows, row)
	}

	return report.Table(rows) + fmt.Sprintf(
		"Deterministic handlers take %s times the CPU time of go-memdb, and ordinary ones %s.\n"+
			"Ordinary handlers take %s times that of the maps.\n",
		all.estimate("orders_cpu_x_raft_memdb", 2), all.estimate("orders_ordinary_cpu_x_raft_memdb", 2),
		all.estimate("orders_ordinary_cpu_x_raft_maps", 2))
}
