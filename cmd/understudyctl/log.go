package main

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/internal/inspect"
	"github.com/understudy-rpc/understudy/internal/keytext"
	"github.com/understudy-rpc/understudy/journal/archive"
)

func newLog() *cobra.Command {
	l := new(logRun)
	var key string
	cmd := &cobra.Command{
		Use:   "log GROUP ARCHIVE",
		Short: "List the past calls in an archive",
		Long: `log lists a group's calls with their requests, and the timers that fired, oldest first. It includes
calls whose handlers returned an error, but no read-only calls. It needs no .proto files. JSON has one
line per entry. Pass an entry's number to snapshot save, to replay the call or to return to before it.

It lists each timeline in turn; a restore starts a new one, which reuses entry numbers. It reports
damaged or missing objects, continues after them, and then exits with code 1.

A call without a key may write any row, so with --key, log says how many such calls it has omitted.
It lists the calls for each key that the text can mean: BTC/USD is one name or two.

A line of JSON has timeline, entry, time and kind, and where they apply method, keys, principal,
metadata and request. Without --all, the kind is call, timer, stream open, stream message or stream
close. Keys that are not UTF-8 appear as keysBase64. A request that cannot be decoded appears as
requestBase64, with an error. So do the messages of a stream that opened before the entries that log
has read.

` + timeHelp + "\n\n" + archiveHelp,
		Example: `  understudyctl log bank s3://acme/prod --since 14:00 --method Close --key ada --principal ops
  understudyctl log bank /mnt/archive --since 2h --output json | jq 'select(.request.to == "eve")'`,
		Args: usage(cobra.ExactArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			// Validate --output.
			if err := l.printer.check(); err != nil {
				return err
			}
			if !l.until.IsZero() && l.since.After(l.until.Time) {
				return usageError{errors.New("--since is later than --until")}
			}

			if key != "" {
				// A Query matches every stored key that the typed text can mean.
				l.filter.key = keytext.NewQuery(key)
			}
			l.out = cmd.OutOrStdout()
			l.errOut = cmd.ErrOrStderr()
			// withReader opens the archive, and applies the command's timeout.
			return l.archive.withReader(cmd, args[1], func(ctx context.Context, r *archive.Reader) error {
				return l.run(ctx, r, args[0])
			})
		},
	}
	// Add --identity and --timeline for the archive, and --output for the printer.
	l.archive.register(cmd)
	l.printer.register(cmd)
	f := cmd.Flags()
	f.Var(&l.since, "since", "omit the entries before this time")
	f.Var(&l.until, "until", "omit the entries after this time")
	f.StringVar(&l.filter.method, "method", "", "only the calls of the method or the timer with this `name`; "+
		"a method's service and package are optional")
	f.StringVar(&key, "key", "", "only the calls with this `key`, or with a key above or below it")
	f.StringVar(&l.filter.principal, "principal", "", "only the calls of the principal with this `name`")
	f.BoolVar(&l.filter.all, "all", false, "include the library's own entries, such as sessions, moves and the "+
		"results of side effects, without their contents")
	f.BoolVar(&l.showMetadata, "metadata", false, "show the logged metadata, which may contain credentials; "+
		"binary values are in base64")
	return cmd
}

// logFilter selects entries. An empty field allows any value.
type logFilter struct {
	method, principal string
	key               *keytext.Query
	all               bool // include the entries that are neither calls nor timers
}

// A logMatch is the result of applying a logFilter to an entry.
type logMatch int

const (
	logSelected logMatch = iota
	logRejected
	logKeyless // only the key does not match, and the call has none
	logUnknown // the entry belongs to a stream whose opening, with the filtered fields, was not read
)

// match reports whether the filter selects e, rejects it, or cannot tell. Only the opening of a
// stream has the filtered fields, so an entry that lacks it is set aside before they are compared.
// A call without keys may have written the rows of any key, so it is counted for printOmissions, if
// it passes the other filters. An internal entry is no call, and is not counted.
func (f logFilter) match(e *logEntry) logMatch {
	isFiltered := f.method != "" || f.key != nil || f.principal != ""
	switch {
	case e.isInternal && !f.all:
		return logRejected
	case e.lacksOpening && isFiltered:
		return logUnknown
	// HasName also accepts a method's name without its package or service.
	case f.method != "" && !inspect.HasName(e.Method, f.method):
		return logRejected
	case f.principal != "" && e.Principal != f.principal:
		return logRejected
	// Overlaps accepts a key at, above or below the one in --key.
	case f.key == nil || slices.ContainsFunc(e.keys, f.key.Overlaps):
		return logSelected
	case len(e.keys) == 0 && !e.isInternal:
		return logKeyless
	}
	return logRejected
}

// logRun is one run of the log command.
type logRun struct {
	archive      archiveFlags
	printer      printer
	since, until timeFlag
	filter       logFilter
	showMetadata bool
	out, errOut  io.Writer

	counts       map[logMatch]int
	isIncomplete bool // an object was damaged or missing
	table        logTable
}

var errLogIncomplete = errors.New("the list is incomplete, because the archive has damaged or missing objects")

func (l *logRun) run(ctx context.Context, r *archive.Reader, group string) error {
	timelines, err := l.archive.timelines(ctx, r, group)
	if err != nil {
		return err
	}

	l.counts = map[logMatch]int{}
	for i, t := range timelines {
		l.table = logTable{timeline: t.Name}
		if err := errors.Join(l.listTimeline(ctx, r, t), l.table.flush(l.out)); err != nil {
			return err
		}
		if l.overlapsGap(t, timelines[i+1:]) {
			fmt.Fprintln(l.errOut, describeGap(t))
		}
	}

	l.printOmissions(timelines)
	if l.isIncomplete {
		return errLogIncomplete
	}
	return nil
}

// overlapsGap reports whether a gap follows t that may have calls between --since and --until.
func (l *logRun) overlapsGap(t archive.Timeline, later []archive.Timeline) bool {
	startsLater := !l.until.IsZero() && t.Last.Time.After(l.until.Time)
	endsEarlier := slices.ContainsFunc(later, func(next archive.Timeline) bool {
		return next.GroupID == t.GroupID && next.First.Time.Before(l.since.Time)
	})
	return t.Superseded && !startsLater && !endsEarlier
}

func (l *logRun) listTimeline(ctx context.Context, r *archive.Reader, t archive.Timeline) error {
	descriptors, err := r.Descriptors(ctx, t)
	if err := l.reportDamage(err); err != nil {
		return err
	}
	decoder := newLogDecoder(descriptors)

	for archived, err := range r.Entries(ctx, t, l.since.Time, l.until.Time) {
		if err != nil {
			if err := l.reportDamage(err); err != nil {
				return err
			}
			continue
		}

		e := decoder.describe(archived)
		match := l.filter.match(e)
		l.counts[match]++
		if match != logSelected {
			continue
		}

		e.Timeline = t.Name
		if l.showMetadata {
			e.Metadata = printableMetadata(archived.Metadata)
		}
		e.decodeRequest(archived.Message)
		if err := l.print(e); err != nil {
			return err
		}
	}
	return nil
}

// reportDamage prints err if the command can continue after it, and otherwise returns it.
func (l *logRun) reportDamage(err error) error {
	if !isDamage(err) {
		return err
	}

	// The message belongs between the rows before the damage and those after it.
	if err := l.table.flush(l.out); err != nil {
		return err
	}
	l.isIncomplete = true
	fmt.Fprintln(l.errOut, oneLine(err.Error()))
	return nil
}

// printOmissions explains why the call that the operator looks for may not be in the list.
func (l *logRun) printOmissions(timelines []archive.Timeline) {
	if n := l.counts[logKeyless]; n > 0 {
		fmt.Fprintf(l.errOut, "omitted %s without a key, which may write any row; omit --key to list all\n",
			count(n, "call", "calls"))
	}
	if n := l.counts[logUnknown]; n > 0 {
		fmt.Fprintf(l.errOut, "omitted %s of streams that opened earlier; pass an earlier --since\n",
			count(n, "message", "messages"))
	}
	if l.counts[logSelected] > 0 {
		return
	}

	// Show the range that the archive covers, because the call may lie outside it. A timeline is
	// one history of the group, and has the entries after First, up to Last.
	fmt.Fprintln(l.errOut, "no call matches")
	for _, t := range timelines {
		fmt.Fprintf(l.errOut, "timeline %s starts after %s, and ends with %s\n",
			t.Name, describePosition(t.First), describePosition(t.Last))
	}
}

func (l *logRun) print(e *logEntry) error {
	if l.printer.output == "json" {
		return printJSON(l.out, e)
	}

	return l.table.add(l.out, e.cells())
}

const (
	logPageBytes      = 256 << 10
	maxLogColumnWidth = 40 // one call with many keys must not widen all rows
)

// logTable aligns the rows of one timeline. The log may not fit in memory, so it prints a page of
// rows at a time, and repeats the heading if a page needs wider columns.
type logTable struct {
	timeline string
	rows     [][]string // not printed yet
	bytes    int        // in rows
	widths   [5]int     // of each column but the last; zero before the first page
}

func (t *logTable) add(w io.Writer, cells []string) error {
	t.rows = append(t.rows, cells)
	for _, cell := range cells {
		t.bytes += len(cell)
	}

	if t.bytes < logPageBytes {
		return nil
	}
	return t.flush(w)
}

func (t *logTable) flush(w io.Writer) error {
	if len(t.rows) == 0 {
		return nil
	}

	heading := []string{"ENTRY", "TIME", "METHOD", "KEYS", "PRINCIPAL", "REQUEST"}
	previous := t.widths
	for _, cells := range t.rows {
		for i := range t.widths {
			t.widths[i] = max(t.widths[i], len(heading[i]), min(len(cells[i]), maxLogColumnWidth))
		}
	}

	var page strings.Builder
	if isFirstPage := previous[0] == 0; isFirstPage {
		fmt.Fprintln(&page, "timeline", t.timeline)
	}
	if t.widths != previous {
		page.WriteString(t.formatRow(heading))
	}
	for _, cells := range t.rows {
		page.WriteString(t.formatRow(cells))
	}

	t.rows = nil
	t.bytes = 0
	_, err := io.WriteString(w, page.String())
	return err
}

func (t *logTable) formatRow(cells []string) string {
	var b strings.Builder
	for i, width := range t.widths {
		fmt.Fprintf(&b, "%-*s  ", width, cells[i])
	}
	b.WriteString(cells[len(t.widths)])
	return oneLine(b.String()) + "\n" // callers choose the keys and the requests
}

// cells returns e as a row of the table.
func (e *logEntry) cells() []string {
	name := e.Method[strings.LastIndexAny(e.Method, "/.")+1:]
	if e.Kind != logKindCall {
		name = strings.TrimSpace(name + " (" + e.Kind + ")")
	}

	request := cmp.Or(string(e.Request), "-")
	if e.Error != "" {
		request = base64.StdEncoding.EncodeToString(e.RequestBase64) + " (" + e.Error + ")"
	}
	if len(e.Metadata) > 0 {
		request += fmt.Sprintf("  %q", e.Metadata)
	}

	var words []string
	for _, key := range e.keys {
		words = append(words, keyWord(key))
	}
	keys := strings.Join(words, ",")
	return []string{fmt.Sprint(e.Entry), e.Time, name, cmp.Or(keys, "-"), cmp.Or(e.Principal, "-"), request}
}
