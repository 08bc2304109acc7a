package format

// The costs of rows in the state quota, in bytes. They are part of the protocol: each replica
// compares the cost of a call's writes with the allowance in its log entry, so a replica with other
// values would refuse other calls, and could not replay an existing journal.
//
// They were chosen to cover the heap, but they do not follow it. A release that stores rows more
// compactly keeps them, and changes only the heap estimates of package pages.
const (
	rowOverhead    = 16  // the lengths and the offset of a row, and its part of a page
	timerOverhead  = 160 // an item in the primary's queue of timers
	outboxOverhead = 208 // a message, a list element and a map entry in its queue of one-way calls

	// smallRowSize is how much of a row may be in a page, which has unused space, and from which a
	// queue must copy it.
	smallRowSize = 512
)

// RowCost returns the cost of a row or an index entry whose ID and value have n bytes. It never
// falls as n grows, so a full group admits every write that shortens a row.
func RowCost(n int) int { return rowOverhead + n + n/8 + min(n, smallRowSize)/8 }

// TimerCost is like RowCost for a timer.
func TimerCost(n int) int { return timerOverhead + queuedRowCost(n) }

// OutboxCost is like RowCost for a one-way call.
func OutboxCost(n int) int { return outboxOverhead + queuedRowCost(n) }

func queuedRowCost(n int) int { return RowCost(n) + min(n, smallRowSize) }
