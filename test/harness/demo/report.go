package demo

import (
	"cmp"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
)

// kill records that the demo killed a primary or asked it to hand over.
type kill struct {
	name string
	at   time.Time
}

// row is a line of the failover table: a failover, or a kill that no failover followed.
type row struct {
	at        time.Time // time of the kill, or of the failure detection if there was no kill
	killed    string    // "-" if there was no kill
	successor string    // empty if no replica took over
	epoch     uint64
	// Durations of the failover's phases; negative if unknown.
	detection, election, takeover time.Duration
	longest                       timedCall // slowest call in flight at the kill or started after it
}

const unknownDuration = time.Duration(-1)

// rows returns the table rows for this group's kills and failovers.
func (g group) rows(kills []kill, failovers []failover) []row {
	other := func(name string) bool {
		return !slices.ContainsFunc(g, func(m *member) bool { return m.name == name })
	}
	return rows(slices.DeleteFunc(slices.Clone(kills), func(k kill) bool { return other(k.name) }),
		slices.DeleteFunc(slices.Clone(failovers), func(f failover) bool { return other(f.To) }))
}

// rows matches each failover with the kill that caused it and sorts the result by time. fillGaps
// adds the slowest calls later.
func rows(kills []kill, failovers []failover) []row {
	failovers = slices.SortedFunc(slices.Values(failovers), func(a, b failover) int {
		return cmp.Compare(a.Epoch, b.Epoch)
	})
	failovers = slices.CompactFunc(failovers, func(a, b failover) bool { return a.Epoch == b.Epoch })
	table := make([]row, len(failovers))
	matched := make([]bool, len(kills))
	match := func(i int, explains func(kill) bool) {
		f := failovers[i]
		r := &table[i]
		for j, k := range slices.Backward(kills) {
			if !matched[j] && !k.at.After(f.Serving) && explains(k) {
				matched[j] = true
				r.at, r.killed, r.detection = k.at, k.name, between(k.at, f.Suspected)
				return
			}
		}
	}
	for i, f := range failovers {
		table[i] = row{at: f.Suspected, killed: "-", successor: f.To, epoch: f.Epoch, detection: unknownDuration,
			election: between(f.Suspected, f.Elected), takeover: between(f.Elected, f.Serving)}
		match(i, func(k kill) bool { return k.name == f.From })
	}
	// A failover's From differs from the killed primary if another replica was elected in between
	// but did not complete its takeover.
	for i, f := range failovers {
		if table[i].killed == "-" {
			match(i, func(k kill) bool {
				return !slices.ContainsFunc(failovers, func(other failover) bool {
					return other.Epoch < f.Epoch && other.Serving.After(k.at)
				})
			})
		}
	}
	for i, k := range kills {
		if !matched[i] {
			table = append(table, row{at: k.at, killed: k.name,
				detection: unknownDuration, election: unknownDuration, takeover: unknownDuration})
		}
	}
	slices.SortStableFunc(table, func(a, b row) int { return a.at.Compare(b.at) })
	return table
}

// between returns the elapsed time, or unknownDuration if either time is zero. It clamps negative
// results to 0, because a backup can suspect the primary just before the kill.
func between(from, to time.Time) time.Duration {
	if from.IsZero() || to.IsZero() {
		return unknownDuration
	}
	return max(to.Sub(from), 0)
}

// printTable prints the failover table with times relative to began. former is the heading of the
// column that names the old primary.
func printTable(out io.Writer, began time.Time, former string, table []row) {
	fmt.Fprintf(out, "%8s  %-6s %-9s %6s  %10s %10s %10s %10s  %s\n", "at", former, "successor", "epoch", "detection",
		"election", "takeover", "slowest", "started")
	for _, r := range table {
		epoch := "-"
		if r.successor != "" {
			epoch = fmt.Sprint(r.epoch)
		}
		fmt.Fprintf(out, "%6.1f s  %-6s %-9s %6s  %10s %10s %10s %10s  %s\n", r.at.Sub(began).Seconds(), r.killed,
			cmp.Or(r.successor, "none"), epoch,
			inMilliseconds(r.detection), inMilliseconds(r.election), inMilliseconds(r.takeover),
			inMilliseconds(r.longest.Took), r.started())
	}
}

// started formats when the slowest call started relative to the kill. This distinguishes a call
// delayed by the failover from one delayed by a later event, such as the restart.
func (r row) started() string {
	switch after := r.longest.Start.Sub(r.at); {
	case r.longest.Took == 0:
		return "-"
	case after <= 0:
		return "before"
	default:
		return fmt.Sprintf("%.1f s after", after.Seconds())
	}
}

func inMilliseconds(d time.Duration) string {
	if d < 0 {
		return "-"
	}
	return fmt.Sprintf("%.1f ms", float64(d)/float64(time.Millisecond))
}

// milliseconds rounds d to whole milliseconds.
func milliseconds(d time.Duration) int64 { return d.Round(time.Millisecond).Milliseconds() }

// outcome holds the values of the result line.
type outcome struct {
	calls, failed, lost, duplicated int
	gaps                            []time.Duration // latency of the slowest call in each failover
	async                           bool            // whether data loss is tolerated if callers were notified
	dataLossErrors, undone          int
}

// newOutcome summarizes a run. It ignores rows without a failover.
func newOutcome(t Tally, v Verdict, table []row) outcome {
	o := outcome{calls: t.Calls, failed: t.Failed, lost: v.Lost, duplicated: v.Duplicated}
	for _, r := range table {
		if r.successor != "" {
			o.gaps = append(o.gaps, r.longest.Took)
		}
	}
	return o
}

// allowReportedLoss adjusts the outcome for asynchronous journals, where a power cut may undo
// recent calls. Such losses are not errors if callers received DataLoss.
func (o outcome) allowReportedLoss(t Tally) outcome {
	o.async, o.dataLossErrors = true, t.Failures[codes.DataLoss.String()].Count
	o.failed -= o.dataLossErrors
	if o.dataLossErrors > 0 {
		o.undone = o.lost + o.duplicated
		o.lost = 0
		o.duplicated = 0
	}
	return o
}

// ok reports whether no call failed, was lost or was duplicated.
func (o outcome) ok() bool { return o.failed+o.lost+o.duplicated == 0 }

// String formats the result line. Scripts parse it, so its format must not change.
func (o outcome) String() string {
	var p50, longest time.Duration
	if gaps := slices.Sorted(slices.Values(o.gaps)); len(gaps) > 0 {
		p50 = gaps[(len(gaps)-1)/2]
		longest = gaps[len(gaps)-1]
	}
	line := fmt.Sprintf("calls=%d failed=%d lost=%d duplicated=%d failovers=%d gap_p50_ms=%d gap_max_ms=%d",
		o.calls, o.failed, o.lost, o.duplicated, len(o.gaps), milliseconds(p50), milliseconds(longest))
	if o.async {
		line += fmt.Sprintf(" told=%d undone=%d", o.dataLossErrors, o.undone)
	}
	return line
}

// Print writes the calls' paths, if they are known, and one line per status code of the failed
// calls.
func (t Tally) Print(out io.Writer) {
	if t.FannedOut+t.Relayed > 0 {
		fmt.Fprintf(out, "paths: %d calls fanned out to every replica, %d relayed by a busy primary\n",
			t.FannedOut, t.Relayed)
	}
	for _, code := range slices.Sorted(maps.Keys(t.Failures)) {
		fmt.Fprintf(out, "failed: %d with %s, first error: %s\n", t.Failures[code].Count, code, t.Failures[code].First)
	}
}

// Verdict is the result of checking the client's observations against the replicas' states.
type Verdict struct {
	Lost, Duplicated int
	Findings         []string // descriptions, at most maxFindings
	More             int      // number of omitted findings
}

const maxFindings = 20

// Addf adds a finding.
func (v *Verdict) Addf(format string, args ...any) {
	if len(v.Findings) == maxFindings {
		v.More++
		return
	}
	v.Findings = append(v.Findings, fmt.Sprintf(format, args...))
}

// Print writes the findings.
func (v Verdict) Print(out io.Writer) {
	for _, f := range v.Findings {
		fmt.Fprintln(out, f)
	}
	if v.More > 0 {
		fmt.Fprintf(out, "and %d more findings\n", v.More)
	}
}

// statsLine formats the elapsed time and the call rate for a progress line.
func statsLine(began time.Time, last, now stats) string {
	perSecond := 0.0
	if took := now.At.Sub(last.At).Seconds(); took > 0 {
		perSecond = float64(now.Calls-last.Calls) / took
	}
	line := fmt.Sprintf("%3.0fs %7.0f calls/s", now.At.Sub(began).Seconds(), perSecond)
	if failed := now.Failed - last.Failed; failed > 0 {
		line += fmt.Sprintf(", %d failed", failed)
	}
	return line
}

func failoverLine(f failover) string {
	return fmt.Sprintf("%s took over from %s in epoch %d", f.To, f.From, f.Epoch)
}

// String formats the status line of a standalone replica.
func (s Status) String() string {
	if s.Epoch == 0 {
		return string(s.Role)
	}
	return fmt.Sprintf("%-12s primary %s   epoch %-4d in-sync %s   executed %d", s.Role, s.Primary, s.Epoch,
		strings.Join(s.InSync, " "), s.Executed)
}
