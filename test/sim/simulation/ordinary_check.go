package simulation

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
)

// An ordinary handler runs before it is ordered, so its ledger entry has the order number 0. The
// run is instead identified by its random value, which it also writes to a row. Whenever a replica
// commits that row, the runLog notes the number of the log entry that has carried it.
//
// The checks look that number up, so they compare a run with the log order as strictly as they do a
// deterministic turn. A reply or a read matches the ledger only if it has the values of the very
// run that has committed, because each run draws other ones. Only the check of Now is weaker, as
// the guarantee is: the time of a run follows the earlier entries only for its own keys.

const (
	runCommitted      = "the run of an ordinary call committed"
	timerRunCommitted = "the run of an ordinary timer committed"
	doneRunCommitted  = "the run of an ordinary done committed"
	runRepeated       = "a run committed after an earlier one was discarded"
	optionLacked      = "a release without ordinary handlers executed a call"
)

// ordinaryEvents lists the events that a long run of plans with ordinary handlers must cover.
var ordinaryEvents = []string{runCommitted, timerRunCommitted, doneRunCommitted, runRepeated, optionLacked,
	callDeclined, bugMasked, runRetried, duplicateDeclined, fetchEnded, fetchDiscarded, runSpread}

// lastRuns has, for each cell, the markOf its last run.
var lastRuns = understudy.NewTable[*wrapperspb.StringValue]("last runs")

const runMark = "written by run "

func markOf(e Entry) string { return fmt.Sprint(runMark, e.Rand, ";") }

// A runLog records the runs of a service's ordinary handlers, outside all replicas. The zero value
// has none. It is safe for concurrent use.
type runLog struct {
	mu         sync.Mutex
	begun      int
	requests   map[int64]string // the request of each run, by its random value
	orderNums  map[int64]uint64 // of the runs that a replica has committed, likewise
	failures   map[string]int   // how many runs failRun has failed, by request
	violations []string
}

func (l *runLog) failf(format string, args ...any) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.violations = append(l.violations, fmt.Sprintf(format, args...))
}

// begin records the run that has produced e, and returns a number that no other run has.
func (l *runLog) begin(e Entry) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.requests == nil {
		l.requests = map[int64]string{}
		l.orderNums = map[int64]uint64{}
		l.failures = map[string]int{}
	}

	if other, ok := l.requests[e.Rand]; ok {
		l.violations = append(l.violations,
			fmt.Sprintf("runs of %s and %s have drawn the same random value", other, e.Request.ID))
	}
	l.requests[e.Rand] = e.Request.ID
	l.begun++
	return l.begun
}

// commit is the argument of understudytest.OnCommit.
func (l *runLog) commit(orderNum uint64, writes []byte) {
	_, rest, ok := bytes.Cut(writes, []byte(runMark))
	if !ok {
		return
	}
	digits, _, _ := bytes.Cut(rest, []byte(";"))
	run, _ := strconv.ParseInt(string(digits), 10, 64) // no run has the value 0 of a failure

	l.mu.Lock()
	defer l.mu.Unlock()
	request, hasBegun := l.requests[run]
	earlier, hasCommitted := l.orderNums[run]
	switch {
	case !hasBegun:
		l.violations = append(l.violations, fmt.Sprintf("entry %d has the writes of an unknown run", orderNum))
	case hasCommitted && earlier != orderNum:
		l.violations = append(l.violations,
			fmt.Sprintf("entries %d and %d have the writes of one run of %s", earlier, orderNum, request))
	default:
		l.orderNums[run] = orderNum
	}
}

// orderNum returns the order number of a ledger entry, or 0 for a run that has not committed.
func (l *runLog) orderNum(e Seen) uint64 {
	if e.OrderNum != 0 {
		return e.OrderNum
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	return l.orderNums[e.Rand]
}

// countByRequest returns how often the handler of each request has run.
func (l *runLog) countByRequest() map[string]int {
	l.mu.Lock()
	defer l.mu.Unlock()
	counts := map[string]int{}
	for _, request := range l.requests {
		counts[request]++
	}
	return counts
}

func (l *runLog) copyViolations() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.violations)
}

// isRun reports whether an ordinary handler has produced e.
func (e Entry) isRun() bool { return e.OrderNum == 0 }

// isBackground reports whether a timer or a function done executes r.
func (r Request) isBackground() bool {
	return strings.HasPrefix(r.ID, timerPrefix) || strings.HasPrefix(r.ID, taskPrefix)
}

// beginRun checks that the right kind of handler executes e. If that is ordinary, it gives e values
// that no other run or replica could compute.
func (s *Service) beginRun(ctx context.Context, e *Entry) {
	r := e.Request
	runs := &s.coverage.runs
	isExempt := r.Method == primaryOnly || r.Method == deterministicDo
	switch {
	case e.isRun() && isExempt:
		runs.failf("%s has run before it was ordered, although its method is exempt", r.ID)
	case e.isRun() && !r.isBackground() && ctx.Value(interceptedKey{}) == nil:
		runs.failf("the handler of %s lacks the context of its interceptors", r.ID)
	case e.isRun(), isExempt:
	case s.mayLackOption:
		s.coverage.add(optionLacked, 1)
	default:
		runs.failf("%s was executed deterministically", r.ID)
	}
	if !e.isRun() {
		return
	}

	e.Effect = fmt.Sprintf("run %d of process %d at %d;", runs.begin(*e), s.process, time.Now().UnixNano())
	lastRuns.Put(ctx, understudy.Path(keyOf(r.Cell)), wrapperspb.String(markOf(*e)))
}

// orderNum returns the order number of a ledger entry, or 0 for a run that has not committed.
func (v *verifier) orderNum(e Seen) uint64 { return v.rec.Coverage.runs.orderNum(e) }

// checkRuns checks that only committed runs have reached the ledger or a client.
func (v *verifier) checkRuns() {
	if v.rec.Plan.Ordinary == nil {
		return
	}
	for _, violation := range v.rec.Coverage.runs.copyViolations() {
		v.failf("runs: %s", violation)
	}

	// checkLostReply may excuse the loss of an entry, but not a reply that never had one.
	for _, c := range v.rec.Calls {
		if c.Outcome == Accepted && !c.Request.Read && v.orderNum(c.Reply.seen()) == 0 {
			v.failf("runs: %v has the reply of a run that no entry has committed", c)
		}
	}
	for _, e := range v.order {
		if v.orderNum(e.seen()) == 0 {
			v.failf("runs: no entry has committed %+v", e)
		}
	}
	v.countRuns()
}

func (v *verifier) countRuns() {
	attempts := v.rec.Coverage.runs.countByRequest()
	for _, e := range v.order {
		r := e.Request
		switch {
		case !e.isRun():
		case strings.HasPrefix(r.ID, timerPrefix):
			v.rec.Coverage.add(timerRunCommitted, 1)
		case strings.HasPrefix(r.ID, taskPrefix):
			v.rec.Coverage.add(doneRunCommitted, 1)
		default:
			v.rec.Coverage.add(runCommitted, 1)
			v.rec.Coverage.add(runRepeated, boolToInt(attempts[r.ID] > 1))
		}
	}
}

// ledgerClock has, for each cell, the latest Now of the entries so far.
type ledgerClock [len(Cells{})]int64

// earliest returns the earliest Now that e may have. A run takes its time under its keys, and
// entries with other keys may be ordered before it ends.
func (c *ledgerClock) earliest(e Entry) (now int64) {
	if !e.isRun() {
		return slices.Max(c[:])
	}
	for _, cell := range e.Request.cells() {
		now = max(now, c[cell])
	}
	return now
}

func (c *ledgerClock) advance(e Entry) {
	for _, cell := range e.Request.cells() {
		c[cell] = e.Now
	}
}
