package executor

import (
	"slices"
	"sync"

	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/nested"
)

// MayHaveRunEntries describes the last entries of a log, whose handlers another primary may have
// run with other results. It has then sent their work with other tickets and other keys. The zero
// value describes no entry.
type MayHaveRunEntries struct {
	turns   map[orderstate.OrderNum]bool // that the entries begin or continue
	from    orderstate.OrderNum          // unless it is 0, the turns from this one on count too
	tickets []*pb.CallID                 // that the entries issue

	// firesUnknownTimer is set if an entry fires a timer that this replica lacks. The replica may
	// have that timer under another key, and with a later time.
	firesUnknownTimer bool
}

// hasTurn reports whether the entries begin or continue the turn that began at entry k.
func (e MayHaveRunEntries) hasTurn(k orderstate.OrderNum) bool {
	isInRange := e.from != 0 && k >= e.from
	return e.turns[k] || isInRange
}

// UnstableAfter describes the entries of h that follow stable, the last entry that all in-sync
// replicas are known to have. The lost replicas may have had other entries in their place.
func UnstableAfter(h *orderstate.History, stable orderstate.OrderNum) MayHaveRunEntries {
	e := MayHaveRunEntries{turns: map[orderstate.OrderNum]bool{}}
	for _, o := range h.Above(stable) {
		e.turns[o.OrderNum] = true

		// Only a command, an entry of the primary's own, can continue a turn or issue a ticket.
		// Without its message there is nothing to decode.
		msg, ok := h.Lookup(o.Message())
		if !ok || o.Kind != orderstate.Command {
			continue
		}

		// The result of a side effect continues a turn that began in an earlier entry, and may
		// differ in the lost history. Include that turn, because a task records only the first
		// entry of the turn that has started it.
		c := decodeCommand(msg.Body.(*wire.Body).Payload)
		if result := c.GetResult(); result != nil {
			e.turns[orderstate.OrderNum(result.GetTurn())] = true
		}

		// A ticket is the sequence number by which another group recognizes a repeated call.
		for _, t := range c.GetCaller().GetIssued() {
			e.tickets = append(e.tickets, t.GetCall())
		}
	}
	return e
}

// ticketsToClose returns the calls to other groups that still wait for a result, and whose sequence
// numbers (tickets) were issued in e's entries. Resending one is not safe. For example, the lost
// primary may have sent the same payment with ticket 8, so the callee would not recognize it under
// ticket 7, and would execute it again.
//
// A call to the own service is exempt, because its callee is this group, and has lost the same
// entries. That does not hold for a shard, whose call may have gone to another shard.
func (m *Machine) ticketsToClose(e MayHaveRunEntries) (calls []*pb.CallID) {
	isShard := m.app.owned() != nil // only a shard owns slots
	for _, call := range e.tickets {
		target, isOpen := m.caller.TicketTarget(call)
		isForeign := isShard || !m.app.IsOwnService(target)
		if isOpen && isForeign {
			calls = append(calls, call)
		}
	}
	return calls
}

// DivergedAfter describes the entries that follow agreed, which this replica may have executed
// differently than their primary. They need not be in memory any longer. The result has no tickets,
// because those are the same in every execution of one log.
func (m *Machine) DivergedAfter(agreed orderstate.OrderNum) MayHaveRunEntries {
	e := m.continuations.after(agreed)

	// unknownTimer is a recent entry that has fired a timer which this replica lacks, or 0.
	e.firesUnknownTimer = m.unknownTimer.Load() > uint64(agreed)
	return e
}

// mayHaveOtherKey reports whether the call or the task in row was created by one of e's entries, so
// that another execution of that entry may have sent it under another idempotency key. A ticket or
// a failed attempt in the log rules that out: it shows that the work was sent with this key.
//
// A row that has moved here from another shard names an entry of that shard. It may be reported
// needlessly, but no entry of e has created it.
func (m *Machine) mayHaveOtherKey(row tables.Row, e MayHaveRunEntries) bool {
	// A row of the outbox is a one-way call. Its key identifies the call, and contains its entry.
	if tables.IsOutboxTable(row.Table) {
		_, hasTicket := m.caller.TicketTarget(&pb.CallID{Row: []byte(row.Key)})
		return !hasTicket && e.hasTurn(nested.EntryOf(row.Key))
	}

	// Any other row is a timer, which is also how a task is stored. SetBy is the turn that set it.
	timer := tables.DecodeTimer(row.Value)
	return timer.GetAttempts() == 0 && e.hasTurn(orderstate.OrderNum(timer.GetSetBy()))
}

// hasOpenTurn reports whether a handler that e's entries begin or continue has yet to return here.
// It may have returned in another execution, for example in a release that makes one side effect
// fewer.
func (m *Machine) hasOpenTurn(e MayHaveRunEntries) bool {
	m.steps.mu.Lock()
	defer m.steps.mu.Unlock()
	for began := range m.steps.open { // the unfinished turns, by their first entries
		if e.hasTurn(began) {
			return true
		}
	}
	return false
}

// maxContinuations is how many continuations a replica remembers.
const maxContinuations = 4096

// A continuation is an entry with the result of a side effect or a call, and the turn that it
// continues.
type continuation struct{ entry, turn orderstate.OrderNum }

// continuations holds the latest continuations that this replica has replayed. Work names only the
// first entry of its turn. If entry 7 makes a call, and the handler starts a task after the result
// in entry 9, a mismatch at 9 concerns a task that names 7.
//
// The zero value is ready to use, and it is safe for concurrent use.
type continuations struct {
	mu     sync.Mutex
	recent []continuation // in log order

	// These summarize the continuations that recent has dropped.
	lastDropped orderstate.OrderNum // the entry of the newest
	maxDistance orderstate.OrderNum // between an entry and its turn
}

// add records the continuation of turn in entry, which must follow those that were added before.
func (cs *continuations) add(entry, turn orderstate.OrderNum) {
	cs.mu.Lock()
	defer cs.mu.Unlock()

	// Bound the memory by dropping the older half. The summary lets after still cover those turns.
	if len(cs.recent) == maxContinuations {
		const half = maxContinuations / 2
		for _, c := range cs.recent[:half] {
			cs.lastDropped = c.entry
			cs.maxDistance = max(cs.maxDistance, c.entry-c.turn)
		}
		cs.recent = slices.Delete(cs.recent, 0, half)
	}
	cs.recent = append(cs.recent, continuation{entry, turn})
}

// after returns the turns that begin or continue after entry k. If it has forgotten some, it
// returns every turn that may be among them.
func (cs *continuations) after(k orderstate.OrderNum) MayHaveRunEntries {
	cs.mu.Lock()
	defer cs.mu.Unlock()

	e := MayHaveRunEntries{turns: map[orderstate.OrderNum]bool{}, from: k + 1}

	// A dropped continuation may follow k. Its turn began at most maxDistance entries earlier.
	if cs.lastDropped > k {
		e.from -= min(cs.maxDistance, k) // e.from must stay above 0, which means no range
	}
	for _, c := range cs.recent {
		if c.entry > k {
			e.turns[c.turn] = true
		}
	}
	return e
}
