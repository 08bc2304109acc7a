package node

import (
	"fmt"
	"time"
)

// flushDelay is the batching delay for journal writes that no call is waiting for.
const flushDelay = 25 * time.Millisecond

// flushLoop writes buffered entries to the journal after flushDelay.
func (in *incarnation) flushLoop() {
	for ; ; in.m.FlushJournal() {
		select {
		case <-in.m.JournalDue():
		case <-in.ctx.Done():
			return
		}
		if in.flushWhileLogGrows() != nil {
			return
		}
	}
}

// flushWhileLogGrows writes only entries, until none has arrived for flushDelay. Their records also
// carry the checksums and the stable point, which would otherwise cost a sync of their own.
func (in *incarnation) flushWhileLogGrows() error {
	for {
		before := in.m.LastEntry()
		if err := in.pause(flushDelay); err != nil {
			return err
		}
		if in.m.LastEntry() == before {
			return nil
		}
		in.m.FlushEntries()
	}
}

// slowWriteLoop reports the journal writes that are overdue.
func (in *incarnation) slowWriteLoop() {
	for {
		select {
		case <-in.m.WriteOverdue():
			in.m.ReportSlowWrite()
		case <-in.ctx.Done():
			return
		}
	}
}

// durabilityLoop reports the journal's durable index to the member.
func (in *incarnation) durabilityLoop() {
	for upTo := uint64(0); ; {
		var err error
		if upTo, err = in.n.config.Journal.WaitDurable(in.ctx, upTo); err == nil && in.m.NeedsSync(upTo) {
			err = in.n.config.Journal.AddIncarnation(in.self.Incarnation) // changes nothing, but syncs
		}
		if err != nil {
			if in.ctx.Err() == nil {
				in.outliveJournal(journalError{fmt.Errorf("replica: journal: %w", err)})
			}
			return
		}
		in.m.SetDurable(upTo)
	}
}
