package report

import (
	"fmt"
	"io"
	"text/tabwriter"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/stats"
)

// Milliseconds formats d in milliseconds, with one decimal and no unit.
func Milliseconds(d time.Duration) string {
	return fmt.Sprintf("%.1f", float64(d)/float64(time.Millisecond))
}

// Number formats v with about three significant digits, and 0 as "-".
func Number(v float64) string {
	switch {
	case v == 0:
		return "-"
	case v < 10:
		return fmt.Sprintf("%.2f", v)
	case v < 100:
		return fmt.Sprintf("%.1f", v)
	default:
		return fmt.Sprintf("%.0f", v)
	}
}

// Row is one row of a result table.
type Row struct {
	Label  string
	Plain  float64 // plain gRPC's value; 0 if not applicable
	Format string  // format for one value
	Values []float64
	Goal   float64 // target upper bound for the median; 0: none
}

// WriteRows writes a text table that compares system with plain gRPC and with the goals.
func WriteRows(out io.Writer, system string, all []Row) error {
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintf(w, "\tplain\t%s\tgoal\n", system)
	for _, f := range all {
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", f.Label, Number(f.Plain), f.Figures(), f.verdict())
	}
	return w.Flush()
}

// Figures formats the median, minimum and maximum.
func (r Row) Figures() string {
	mid, lo, hi := stats.Spread(r.Values)
	return fmt.Sprintf(r.Format+" ("+r.Format+" - "+r.Format+")", mid, lo, hi)
}

// verdict formats the target and whether the median meets it.
func (r Row) verdict() string {
	switch {
	case r.Goal == 0:
		return ""
	case stats.Median(r.Values) <= r.Goal:
		return fmt.Sprintf("≤ "+r.Format+": met", r.Goal)
	}
	return fmt.Sprintf("≤ "+r.Format+": MISSED", r.Goal)
}

// Callers formats a number of callers, such as "16 callers".
func Callers(callers int) string {
	if callers == 1 {
		return "1 caller"
	}
	return fmt.Sprintf("%d callers", callers)
}
