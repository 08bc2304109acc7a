package simulation

import (
	"slices"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
)

const (
	callRolledBack = "a call was rolled back"
	timerFired     = "a keyed timer fired"
	timerRetried   = "a timer was retried"
	ranOnPrimary   = "a primary-only handler committed"
	readOutOfOrder = "a read saw a turn commit before an earlier one"
	outboxArrived  = "a call from the outbox was executed"
)

// Version identifies the state of one cell by the length and the last entry of its ledger.
type Version struct {
	Length int
	Last   Seen
}

// ledgerOf returns the cell's ledger or, without tables, the shared one.
func (v *verifier) ledgerOf(cell int) []Entry {
	if v.rec.Plan.Keys == nil {
		return v.order
	}
	return v.rec.Replicas[0].byCell[cell]
}

// indexIn returns a request's 1-based index in ledgerOf(cell), or 0.
func (v *verifier) indexIn(cell int, id string) int {
	if v.rec.Plan.Keys == nil {
		return v.index[id]
	}
	return 1 + slices.IndexFunc(v.ledgerOf(cell), func(e Entry) bool { return e.Request.ID == id })
}

// checkTables compares each replica's rows with a serial execution in log order.
func (v *verifier) checkTables() {
	var want [len(Cells{})][]Entry
	for _, e := range v.order {
		v.checkVariant(e)
		for _, cell := range e.Request.cells() {
			want[cell] = append(want[cell], e)
		}
	}
	for i, s := range v.rec.Replicas {
		if last := v.state[len(v.order)]; s.Cells != last {
			v.failf("serial replay: replica %d has cells %v, want %v", i, s.Cells, last)
		}
		if s.leftovers > 0 {
			v.failf("timers: replica %d has %d rows that a timer or a TTL should have deleted", i, s.leftovers)
		}
		for cell := range want {
			if !slices.Equal(s.byCell[cell], want[cell]) {
				v.failf("serial replay: on replica %d, the ledger of cell %d differs from the log order", i, cell)
			}
		}
	}
}

// checkVariant checks the rollback, the side effects and the timer of an executed request.
func (v *verifier) checkVariant(e Entry) {
	r := e.Request
	v.rec.Coverage.add(ranOnPrimary, boolToInt(r.Method == primaryOnly))
	v.checkFormatMarks(e)
	if r.Rollback {
		v.failf("rollback: %+v was committed although its handler failed", e)
	}
	if strings.Count(e.Effect, r.ID+" took ") != r.Effects {
		v.failf("side effects: %+v did not receive its own results", e)
	}
	if strings.Contains(e.Effect, badIndexMark) {
		v.failf("indexes: a scan and an index disagree: %+v", e)
	}
	if r.Timer == 0 {
		return
	}
	v.rec.Coverage.add(timerFired, 1)
	v.rec.Coverage.add(timerRetried, boolToInt(r.timerSucceedsAfter() > r.Timer))
	if at := v.index[r.timer().ID]; at == 0 || v.order[at-1].Now < e.Now+r.timerSucceedsAfter().Microseconds() {
		v.failf("timers: the timer of %+v fired early or never (entry %d)", e, at)
	}
}

// ranAtLostEntry reports whether Async disks lost the entry at which a read ran, and its client
// received DataLoss. The ledger hides the loss of a side effect's result, because the next primary
// completes the same turn again, but later. checkLostReply checks such a read.
func (v *verifier) ranAtLostEntry(read Call) bool {
	p := v.rec.Plan
	lostEntries := p.Disks == journal.Async && v.rec.Loss.Possible && v.rec.Loss.Damaged
	if !lostEntries || v.dataLossAt[read.Host] < read.Ended || p.Shards != nil { // a reply names no shard
		return false
	}

	return slices.ContainsFunc(v.rec.Failovers, func(f replica.Failover) bool {
		return f.ServingAt.Sub(v.rec.Began) > read.Ended && f.FirstOrderNum <= read.Reply.OrderNum
	})
}

// matchRows is matchLedger for a service with tables.
func (v *verifier) matchRows(c Call) bool {
	r := c.Request
	if !r.Read {
		at := v.index[r.ID]
		return at > 0 && *c.Reply == v.order[at-1].reply(v.indexIn(r.Cell, r.ID))
	}
	if v.ranAtLostEntry(c) {
		return false
	}

	state := v.state[0]
	for _, cell := range r.cells() {
		ledger := v.ledgerOf(cell)
		n := c.Reply.Versions[cell].Length
		if n > len(ledger) || n > 0 && ledger[n-1].seen() != c.Reply.Versions[cell].Last {
			return false
		}
		if n > 0 {
			state[cell] = v.state[v.index[ledger[n-1].Request.ID]][cell]
		}
		skipsEarlier := n < len(ledger) && v.orderNum(ledger[n].seen()) < v.orderNum(c.Reply.Saw)
		v.rec.Coverage.add(readOutOfOrder, boolToInt(skipsEarlier))
	}
	if _, result := state.Apply(r); result != c.Reply.Result {
		v.failf("inconsistent read: %v saw the ledgers but not the resulting state %v", c, state)
	}
	return true
}

// operation is a node of the conflict graph.
type operation struct {
	after         []*operation  // the operations that must take effect first
	earliest      time.Duration // lower bound of the time at which it takes effect
	visited, done bool
}

// resolve propagates earliest from o's predecessors. It returns false if they contain a cycle.
func (o *operation) resolve() bool {
	if o.visited {
		return o.done
	}
	o.visited = true
	for _, before := range o.after {
		if !before.resolve() {
			return false
		}
		o.earliest = max(o.earliest, before.earliest)
	}
	o.done = true
	return true
}

// checkConflictOrder checks linearizability with tables. Turns with different keys commit in any
// order, so log order is not a witness. The history is linearizable if the conflict graph is
// acyclic and no call returns before one of its predecessors begins.
func (v *verifier) checkConflictOrder(calls []Call) {
	ops := v.conflictGraph(calls)
	for _, c := range calls {
		switch o := ops[c.Request.ID]; {
		case c.Outcome != Accepted:
		case !o.resolve():
			v.failf("linearizability: %v depends on a read that matches no serial order", c)
			return
		case o.earliest > c.Ended:
			v.failf("real-time order: %v follows a call that began at %v", c, o.earliest)
		}
	}
}

// conflictGraph returns the operations by request ID.
func (v *verifier) conflictGraph(calls []Call) map[string]*operation {
	ops := map[string]*operation{}
	op := func(r Request) *operation {
		if ops[r.ID] == nil {
			ops[r.ID] = new(operation)
		}
		return ops[r.ID]
	}
	order := func(first, second Request) { op(second).after = append(op(second).after, op(first)) }
	for cell := range len(Cells{}) {
		for ledger := v.ledgerOf(cell); len(ledger) > 1; ledger = ledger[1:] {
			order(ledger[0].Request, ledger[1].Request)
		}
	}
	for _, c := range calls {
		o := op(c.Request)
		o.earliest = max(o.earliest, c.Began)
		if !c.Request.Read || c.Outcome != Accepted {
			continue
		}
		for _, cell := range c.Request.cells() {
			ledger := v.ledgerOf(cell)
			n := c.Reply.Versions[cell].Length
			if n > 0 {
				order(ledger[n-1].Request, c.Request)
			}
			if n < len(ledger) {
				order(c.Request, ledger[n].Request)
			}
		}
	}
	return ops
}
