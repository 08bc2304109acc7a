package tables

import (
	"cmp"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// The goroutines of a handler share its transaction, and may outlive the handler. Lock keeps their
// operations apart, and Close decides which of those the commit includes.

var errEnded = status.Error(codes.FailedPrecondition, "understudy: a table was used after its handler had returned")

// Lock begins an operation that has several steps, such as a Put with its TTL. Other operations and
// the commit then observe all of it or none. The operation must not block.
//
// A read of a single row needs no lock if the operations write that row in one step, and change
// nothing else that such reads observe.
func (tx *Tx) Lock() { tx.operation.Lock() }

// Unlock ends the operation.
func (tx *Tx) Unlock() { tx.operation.Unlock() }

// A LateUseReporter learns that a goroutine has used the transaction of a handler after Close. It
// is called on that goroutine.
type LateUseReporter interface{ ReportLateUse(handler string) }

// A lateUse is the report that the first use after Close makes. The zero value makes none.
type lateUse struct {
	reporter LateUseReporter
	handler  string
}

// Close is called when the handler has returned. It waits for the operation in progress, and
// refuses all later ones: reads find nothing, and writes are dropped. Err, Growth and TakeWrites
// still describe the earlier operations.
//
// The first later use is reported with the handler's name, unless reporter is nil or the
// transaction has failed.
func (tx *Tx) Close(reporter LateUseReporter, handler string) {
	// Lock waits for an operation of several steps. tx.mu guards the fields below.
	tx.Lock()
	defer tx.Unlock()
	tx.mu.Lock()
	defer tx.mu.Unlock()

	tx.isClosed = true
	if tx.err == nil {
		tx.lateUse = lateUse{reporter, handler}
	}
}

// CheckOpen returns an error if the transaction has failed or is closed. Unlike Err, it counts as a
// use by the handler, so after Close it may be reported as a late one.
func (tx *Tx) CheckOpen() error {
	if err := tx.lockIfOpen(); err != nil {
		return err
	}
	tx.mu.Unlock()
	return nil
}

// lockIfOpen is like CheckOpen, but holds tx.mu if it returns nil.
func (tx *Tx) lockIfOpen() error {
	tx.mu.Lock()
	if tx.err == nil && !tx.isClosed {
		return nil
	}

	// Report only the first late use. Do so without the mutex, because the reporter is the caller's
	// code. tx.err is the transaction's first failure, or nil if it is only closed.
	err := cmp.Or(tx.err, errEnded)
	late := tx.lateUse
	tx.lateUse = lateUse{}
	tx.mu.Unlock()

	if late.reporter != nil {
		late.reporter.ReportLateUse(late.handler)
	}
	return err
}

// End fails the transaction, without waiting for the operation in progress. Call it before you free
// the keys (the row locks) of a handler that may still be running, so that it cannot read rows that
// the next holder is changing.
//
// For a transaction from BeginRead, End is optional, but saves the next write from preserving the
// transaction's rows.
func (tx *Tx) End() {
	tx.mu.Lock()
	defer tx.mu.Unlock()

	// Only a read-only transaction has a view, its snapshot of the rows. suspend releases it, so
	// that writes need not preserve those rows.
	if tx.view != nil {
		tx.suspend()

		// A long read, such as that of a stream, replaces its snapshot (a pin) as it goes on. A
		// scan that was never finished still holds the one that it began with, so expire them all.
		// tx.scans counts such scans, and viewMu guards the DB's list of pins.
		if tx.view.pin != nil && tx.scans > 0 {
			tx.db.viewMu.Lock()
			tx.db.expireIf(func(p *pin) bool { return p.tx == tx })
			tx.db.viewMu.Unlock()
		}
		tx.view = nil
	}
	tx.err = cmp.Or(tx.err, errEnded)
}
