package executor

import (
	"log/slog"
	"maps"
	"sync"

	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/replica/internal/state/replies"
)

// A late use is that of a transaction by a goroutine that has outlived its handler. It must not
// panic: in a bare goroutine that would end the primary, and the retry would end each successor.

// lateUses counts the calls with a late use, by handler. The zero value is empty, and safe for
// concurrent use.
type lateUses struct {
	mu     sync.Mutex
	counts map[string]int64
}

// add counts a call of the named handler that had a late use.
func (l *lateUses) add(handler string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.counts == nil {
		l.counts = map[string]int64{}
	}
	l.counts[handler]++
}

// all returns a copy of the counts.
func (l *lateUses) all() map[string]int64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return maps.Clone(l.counts)
}

// ReportLateUse implements tables.LateUseReporter. It counts and logs a late use by a goroutine of
// the named handler.
func (a *App) ReportLateUse(handler string) {
	a.lateUses.add(handler)

	// A client may be able to repeat the fault, so the log has a rate limit for each handler. The
	// arguments after that name are attributes. The stack is that of the late goroutine.
	a.logThrottled(slog.LevelError, "a goroutine has used the state after its handler had returned; it reads "+
		"nothing, and its writes are lost; wait for it in the handler, or use a Task", handler,
		"method", handler, "stack", currentStack())
}

// putCall adds the outbox row of a one-way call to a transaction that goroutines share. It returns
// an error unless the call will commit with the handler's other writes. A goroutine that has
// outlived its handler would otherwise believe that its call will be sent.
func putCall(tx *tables.Tx, call tables.Row) error {
	tx.Lock() // or the commit could come between the write and the check
	defer tx.Unlock()
	tx.PutRow(call)
	return tx.CheckOpen() // PutRow does nothing if tx has failed or is closed
}

// closeTx closes the transaction of a handler that has returned reply.
//
// A late use after a failure is not reported. The caller expects no writes then, and goroutines
// routinely outlive the error of a sibling.
func (a *App) closeTx(tx *tables.Tx, handler string, reply *replies.Reply) {
	// Close takes the receiver of the report of a late use, or nil for no report.
	if reply.Status != nil {
		tx.Close(nil, handler)
		return
	}
	tx.Close(a, handler)
}
