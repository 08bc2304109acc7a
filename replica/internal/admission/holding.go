package admission

import (
	"container/list"
	"sync"

	"github.com/understudy-rpc/understudy/internal/budget"
)

// A Holding is the memory of one stream at one replica. Every buffer of the stream is charged to
// it, so the ledger knows what an abort will free. It is safe for concurrent use.
//
//	h := account.Open(abort)
//	defer h.Close()
//	err := h.Admit(overhead) // until Close
//	h.Add(len(message))      // a send begins
//	h.Add(-len(message))     // it returns, possibly after Close
type Holding struct {
	ledger  *Ledger     // constant
	abort   func() bool // constant
	ordered bool        // constant; see OpenOrdered

	// Guarded by Ledger.mu.
	listed      *list.Element // in account.holdings; nil after Close
	id          StreamID
	markedUntil uint64 // the period in which the mark of a victim expires; see markPeriods

	mu        sync.Mutex     // guards the fields below; it follows Ledger.mu
	account   *Account       // changes only while Ledger.mu is held too
	bytes     budget.Account // a sub-account of account.Streams
	kept      int            // the part of bytes from Admit and Keep
	inputs    int            // the part of bytes from AdmitInput
	closed    bool
	blocked   int    // the calls of Block that Unblock has not undone
	blockedAt uint64 // the value of Ledger.blocks when blocked became positive
	displaced uint64 // the bytes of the user's streams that Reclaim has aborted since then
}

// Open returns an empty holding. Its owner must call Close.
//
// Reclaim calls abort, possibly just after Close. abort must begin to end the stream without
// blocking, or else return false if this replica cannot end it now.
func (a *Account) Open(abort func() bool) *Holding { return a.open(&Holding{abort: abort}) }

// OpenOrdered is like Open for a stream that only an entry of the log can end. Such a stream grows
// under the executor's locks, so its Add does not reclaim, but signals Ledger.ReclaimDue.
func (a *Account) OpenOrdered(abort func() bool) *Holding {
	return a.open(&Holding{abort: abort, ordered: true})
}

func (a *Account) open(h *Holding) *Holding {
	h.ledger = a.ledger
	h.account = a
	h.bytes = budget.SubAccount(&a.Streams)

	a.ledger.mu.Lock()
	defer a.ledger.mu.Unlock()
	h.listed = a.holdings.PushBack(h)
	return h
}

// Account returns the account of the stream's user.
func (h *Holding) Account() *Account {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.account
}

// Bytes returns the size of h.
func (h *Holding) Bytes() int { return h.bytes.Bytes() }

// Admit charges a new stream's bytes until Close, or returns the error of Account.AdmitOpen.
func (h *Holding) Admit(bytes int) error {
	if err := h.Account().AdmitOpen(bytes); err != nil {
		return err
	}
	h.Keep(bytes)
	return nil
}

// Keep is like Admit for bytes that cannot be refused. Negative bytes reduce the charge. The caller
// may hold any lock.
func (h *Holding) Keep(bytes int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.closed {
		return
	}

	h.kept += bytes
	h.bytes.Add(bytes)
	if h.ledger.recordGrowth(bytes) {
		h.ledger.signal()
	}
}

// AdmitInput charges the bytes of a client's message until FreeInputs or Close, or returns the
// error of Account.AdmitInput.
func (h *Holding) AdmitInput(bytes int) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	if err := h.account.AdmitInput(bytes); err != nil {
		return err
	}

	if !h.closed { // otherwise nothing would free them
		h.inputs += bytes
		h.bytes.Add(bytes)
	}
	return nil
}

// FreeInputs frees what AdmitInput has charged.
func (h *Holding) FreeInputs() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.bytes.Add(-h.inputs)
	h.inputs = 0
}

// Add charges bytes without checking the share, or frees them if negative. The caller must free
// them even after Close. Add does nothing on a nil Holding.
//
// If streams have outgrown the memory limit, Add calls Ledger.OnGrowth, unless h is ordered.
func (h *Holding) Add(bytes int) {
	if h == nil || bytes == 0 {
		return
	}
	h.mu.Lock()
	h.bytes.Add(bytes)
	h.mu.Unlock()

	switch {
	case !h.ledger.recordGrowth(bytes):
	case h.ordered:
		h.ledger.signal()
	default:
		h.ledger.OnGrowth()
	}
}

// AddWaiting is like Add for the message of an ordered stream that waits for the window. The caller
// must call free once.
//
// One large message at a time is not charged. It waits beside two copies of the previous one, so
// its charge would abort the stream before the client had a chance to read.
func (h *Holding) AddWaiting(bytes int) (free func()) {
	l := h.ledger
	if bytes > l.Memory.LargeMessageSize() && l.exempted.CompareAndSwap(false, true) {
		return func() { l.exempted.Store(false) }
	}

	h.Add(bytes)
	return func() { h.Add(-bytes) }
}

// Block records that the stream waits for a receiver to read, until a matching call of Unblock.
// Both do nothing on a nil Holding.
func (h *Holding) Block() {
	if h == nil {
		return
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.blocked++
	if h.blocked == 1 {
		h.blockedAt = h.ledger.blocks.Add(1)
		h.displaced = 0
	}
}

// Unblock undoes one call of Block.
func (h *Holding) Unblock() {
	if h == nil {
		return
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.blocked--
}

// MoveTo charges h to another user, whom the server has now verified.
func (h *Holding) MoveTo(a *Account) {
	h.ledger.mu.Lock()
	defer h.ledger.mu.Unlock()
	if !h.unlist() {
		return
	}
	h.listed = a.holdings.PushBack(h)

	h.mu.Lock()
	defer h.mu.Unlock()
	h.account = a
	h.bytes.SetParent(&a.Streams)
}

// A StreamID identifies a streaming call within a group. The zero value means none.
type StreamID struct {
	Session uint64
	Call    uint64 // see wire.Header.CallID
}

// Identify names the call to which h belongs. One replica can hold up to three parts of a call,
// which begin and end at different times: a stock client's RPC, the RPC to the primary, and an
// ordered handler. Ending one ends them all, so Reclaim treats the holdings of one user with the
// same ID as one stream.
func (h *Holding) Identify(id StreamID) {
	h.ledger.mu.Lock()
	defer h.ledger.mu.Unlock()
	h.id = id
}

// Close frees the charges of Admit, Keep and AdmitInput. Those of Add remain, because gRPC unblocks
// a send only after the RPC's handler has returned. Reclaim counts them as being freed. Close is
// idempotent.
func (h *Holding) Close() {
	h.ledger.mu.Lock()
	defer h.ledger.mu.Unlock()
	h.unlist()

	h.mu.Lock()
	defer h.mu.Unlock()
	h.bytes.Add(-h.kept - h.inputs)
	h.kept = 0
	h.inputs = 0
	h.closed = true
}

// unlist hides h from Reclaim, and reports whether it was listed. It requires Ledger.mu.
func (h *Holding) unlist() bool {
	if h.listed == nil {
		return false
	}
	h.account.holdings.Remove(h.listed)
	h.listed = nil
	return true
}
