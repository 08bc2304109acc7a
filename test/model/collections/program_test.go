package collections

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"

	"pgregory.net/rapid"

	"github.com/understudy-rpc/understudy"
)

// A call is one step of a program.
type call struct {
	Key      string // empty for a method without a key option
	ReadOnly bool
	Ops      []op
	Fails    bool // the handler returns an error after Ops
	Sleep    int  // the seconds that pass after the call
}

type opKind string

const (
	get         opKind = "get"
	put         opKind = "put"
	putTTL      opKind = "put with TTL"
	putKeepTTL  opKind = "put with KeepTTL"
	remove      opKind = "delete"
	setTimer    opKind = "set timer"
	cancelTimer opKind = "cancel timer"
	scan        opKind = "scan"
	totals      opKind = "read the totals below the query's key"
)

// An op is one operation of a handler. Each kind uses only some of the fields.
type op struct {
	Kind    opKind
	Table   int
	Key     string // in the body of a scan, empty stands for the current row
	Value   value
	Seconds int // from now until a TTL ends or a timer is due; negative for the past

	Query query
	Limit int  // the scan stops after this many rows
	Body  []op // the scan performs these for each row
}

// value is the part of a row that the tests use.
type value struct {
	Name   string
	Number int32
}

// A query selects the rows of a scan. Each table has an index by ("name", "-number") for each depth
// below maxDepth. It also has a computed index with that order, and a sum of the numbers by name.
// Both omit the rows that isInViews rejects.
type query struct {
	Key                  string
	Indexed, Reverse     bool
	Equal, After, Before []any
	Computed             bool  // if Indexed is set, the scan uses the computed index
	PageSize             int32 // unless it is 0, the rows are read in pages
}

func isInViews(v value) bool { return v.Number != 1 }

const maxDepth = 3

// tableNames has a name that a key may contain, and one that needs escaping in the key of a TTL.
var tableNames = []string{"t", "t/u"}

// The segments are prefixes of each other, sort next to the slash, or are not text.
var (
	roots    = []string{"a", "a", "a", "a0", "é"}
	segments = []string{"1", "1", "10", "2", "t", "1.", "\x01", "\xff", "t%2Fu"}
)

var values = rapid.Custom(func(t *rapid.T) value {
	return value{
		Name:   rapid.SampledFrom([]string{"", "n", "nn", "\x00", "\x00\x01", "n\x00"}).Draw(t, "name"),
		Number: rapid.SampledFrom([]int32{0, 1, -1, 256, math.MinInt32, math.MaxInt32}).Draw(t, "number"),
	}
})

// oneIn returns true with a probability of about 1/n. It shrinks to false.
func oneIn(t *rapid.T, n int, label string) bool {
	return rapid.Uint64().Draw(t, label)*0x9e3779b97f4a7c15>>32%uint64(n) == 1
}

// drawKey returns a valid key at or below the given one, which may be empty.
func drawKey(t *rapid.T, key string) string {
	if key == "" {
		key = rapid.SampledFrom(roots).Draw(t, "root")
	}
	if oneIn(t, 10, "awkward") {
		return key + rapid.SampledFrom([]string{"", "/", "//1", "/" + strings.Repeat("\xff", 1023-len(key)),
			strings.Repeat("/1", 63-strings.Count(key, "/"))}).Draw(t, "rest")
	}
	for range rapid.IntRange(1, 2).Draw(t, "segments") {
		key += "/" + rapid.SampledFrom(segments).Draw(t, "segment")
	}
	return key
}

func drawQuery(t *rapid.T, callKey string) query {
	q := query{Key: callKey, Indexed: rapid.Bool().Draw(t, "indexed"), Reverse: rapid.Bool().Draw(t, "reverse")}
	if q.Key == "" && oneIn(t, 2, "below a root") {
		q.Key = rapid.SampledFrom(roots).Draw(t, "root")
	}
	if q.Key != "" && oneIn(t, 5, "below a segment") {
		q.Key += "/1"
	}
	drawParts := func(skip int) []any {
		if !oneIn(t, 4, "restricted") {
			return nil
		}
		key := ""
		if !oneIn(t, 4, "open") {
			key = drawKey(t, q.Key)
		}
		parts := q.sortKey(row{key: key, value: values.Draw(t, "bound")})[skip:]
		return parts[:rapid.IntRange(min(1, len(parts)), len(parts)).Draw(t, "parts")]
	}
	if q.Indexed {
		q.Equal = drawParts(0)
	}
	q.Computed = q.Indexed && rapid.Bool().Draw(t, "computed")
	q.PageSize = rapid.SampledFrom([]int32{0, 0, 1, 7}).Draw(t, "page size")
	q.After = drawParts(len(q.Equal))
	q.Before = drawParts(len(q.Equal))
	return q
}

// ops generates the operations of a call, or those within the given number of nested scans.
func ops(c call, scans int) *rapid.Generator[op] {
	kinds := []opKind{put, remove, scan, putTTL, put, remove, get, putKeepTTL, setTimer, cancelTimer, totals}
	if c.ReadOnly {
		kinds = []opKind{scan, get, scan, scan, get, scan, put, totals}
	}
	return rapid.Custom(func(t *rapid.T) op {
		o := op{Kind: rapid.SampledFrom(kinds).Draw(t, "kind")}
		if oneIn(t, 5, "second table") {
			o.Table = 1
		}
		if o.Kind == totals {
			o.Query.Key = drawQuery(t, c.Key).Key
			return o
		}
		if o.Kind == scan {
			o.Query = drawQuery(t, c.Key)
			o.Limit = rapid.SampledFrom([]int{1, 8, 2}).Draw(t, "limit")
			if scans == 0 && oneIn(t, 2, "unlimited") {
				o.Limit = math.MaxInt
			}
			if scans < 2 {
				o.Body = rapid.SliceOfN(ops(c, scans+1), 0, 3).Draw(t, "body")
			}
			return o
		}
		switch {
		case scans > 0 && oneIn(t, 2, "current row"):
		case oneIn(t, 100, "any key"):
			o.Key = drawKey(t, "")
		default:
			o.Key = drawKey(t, c.Key)
		}
		o.Value = values.Draw(t, "value")
		o.Seconds = rapid.IntRange(-1, 5).Draw(t, "seconds")
		return o
	})
}

// fill returns a call that writes enough rows for trees of several nodes.
func fill(rows int) (c call) {
	for i := range rows {
		c.Ops = append(c.Ops, op{Kind: put, Key: fmt.Sprint("a/", i), Value: value{"n", int32(i % 7)}})
	}
	return c
}

var calls = rapid.Custom(func(t *rapid.T) call {
	c := call{ReadOnly: oneIn(t, 8, "read-only"), Fails: oneIn(t, 5, "fails")}
	if rapid.Bool().Draw(t, "keyed") {
		c.Key = rapid.SampledFrom(roots).Draw(t, "key")
	}
	c.Ops = rapid.SliceOfN(ops(c, 0), 1, 30).Draw(t, "ops")
	c.Sleep = rapid.IntRange(0, 3).Draw(t, "sleep")
	return c
})

// A state is the rows and timers as one handler sees them.
type state interface {
	// perform performs an operation other than a scan. It returns the result of a get.
	perform(o op) (v value, found bool)
	scan(table int, q query, yield func(key string, v value) bool)
	// totals returns the totals of the rows below key, by name.
	totals(table int, key string) map[string]understudy.Total
}

// A trace lists what a program has observed.
type trace []string

func (tr *trace) add(format string, args ...any) { *tr = append(*tr, fmt.Sprintf(format, args...)) }

// addTimers adds the traces of the timers that have fired, in the order of their keys. Overdue
// timers with different keys run concurrently, so their own order is not defined.
func (tr *trace) addTimers(fired map[string]trace) {
	for _, key := range slices.Sorted(maps.Keys(fired)) {
		*tr = append(*tr, fired[key]...)
	}
}

// run performs ops on s. current is the key of the innermost scan's row.
func (tr *trace) run(s state, ops []op, current string) {
	for _, o := range ops {
		if o.Kind == scan {
			tr.runScan(s, o)
			continue
		}
		if o.Kind == totals {
			tr.add("totals %d %q: %#v", o.Table, o.Query.Key, s.totals(o.Table, o.Query.Key))
			continue
		}
		if o.Key == "" {
			o.Key = current
		}
		if v, found := s.perform(o); o.Kind == get {
			tr.add("get %d %q: %#v %v", o.Table, o.Key, v, found)
		}
	}
}

func (tr *trace) runScan(s state, o op) {
	rows := 0
	s.scan(o.Table, o.Query, func(key string, v value) bool {
		tr.add("row %d %q: %#v", o.Table, key, v)
		tr.run(s, o.Body, key)
		rows++
		return rows < o.Limit
	})
	tr.add("end of scan")
}

// timerOps is the handler of the timer. It observes and changes the row with the timer's key.
func timerOps(key string) []op {
	return []op{{Kind: get, Key: key}, {Kind: putKeepTTL, Key: key, Value: value{Name: "fired"}}}
}
