package member

import (
	"fmt"
	"iter"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/wal"
)

// A Prefix exists only for a recovered log that is too long to hold in memory. Its entries are
// stable, so the protocol treats them like a part of the checkpoint. The replica reads them from
// the journal a second time while it executes them.
type Prefix struct {
	m           *State
	seal        *wire.Seal
	after, last orderstate.OrderNum // the checkpoint's last entry, and the prefix's
	size        int                 // of the requests, in bytes

	batches chan []executor.Entry // from Feed
	dropped chan struct{}         // closed when a newer checkpoint has replaced the prefix

	// Guarded by mu:
	batch []executor.Entry    // received but not taken
	taken orderstate.OrderNum // the last entry that was passed to the executor
}

// prefixBatchBytes is the size of requests at which Feed passes on a batch.
const prefixBatchBytes = 256 << 10

// trimLog moves stable entries from the log in memory to the prefix. It keeps the newer half,
// because a takeover may have to supply a peer whose journal ends slightly earlier.
func (rec *Recovery) trimLog(stable orderstate.OrderNum) {
	h := rec.backup.History()
	upTo := min(stable, h.CompactedTo()+(h.Last()-h.CompactedTo())/2)
	before := h.Logged()
	if !rec.m.logExceeds(h, budget.LogGrowing) || upTo <= h.CompactedTo() {
		return
	}
	if rec.Prefix == nil {
		rec.Prefix = &Prefix{m: rec.m, seal: rec.m.seal, after: rec.past.Executed, taken: rec.past.Executed,
			batches: make(chan []executor.Entry, 1), dropped: make(chan struct{})}
	}
	rec.backup.SkipStable(upTo)
	rec.Prefix.last = upTo
	rec.Prefix.size += before - h.Logged()
}

// Feed reads the prefix from the journal, and passes its entries to the executor in batches. Those
// are the entries after p.after, up to p.last. records must be those from which the log was
// recovered.
//
// Feed returns nil after the last entry, or as soon as the prefix is no longer needed, because the
// incarnation has ended or a newer checkpoint has replaced (dropped) it.
func (p *Prefix) Feed(records iter.Seq2[wal.Record, error]) error {
	var batch []executor.Entry
	next := p.after + 1
	size := 0

	for record, err := range records {
		var entries wal.Entries
		if err == nil {
			entries, err = record.Reopen(p.seal)
		}
		if err != nil {
			return p.unlessDropped(err)
		}

		// A record stores the requests apart from their entries, and the executor needs them in
		// pairs.
		messages := make(map[orderstate.MessageID]orderstate.Message, len(entries.Messages))
		for _, m := range entries.Messages {
			messages[m.MessageID] = m
		}

		for _, o := range entries.Order {
			if o.OrderNum != next { // the checkpoint or an earlier record has it
				continue
			}

			e := executor.Entry{Ordered: o}
			if o.Kind.HasMessage() {
				e.Logged = messages[o.Message()]
				e.Logged.Digest = o.Digest
			}
			batch = append(batch, e)
			next++
			size += e.Logged.Size

			// Send a batch when it is full or ends the prefix. send blocks, which bounds the
			// memory.
			hasRoom := size < prefixBatchBytes && len(batch) < executor.MaxBatch
			if o.OrderNum < p.last && hasRoom {
				continue
			}
			if !p.send(batch) || o.OrderNum == p.last {
				return nil
			}
			batch = make([]executor.Entry, 0, len(batch))
			size = 0
		}
	}

	return p.unlessDropped(fmt.Errorf("entry %d has disappeared from the log", next))
}

// send waits until the executor has room for batch. It returns false if the prefix is no longer
// needed. It does not need mu.
func (p *Prefix) send(batch []executor.Entry) bool {
	select {
	case p.batches <- batch:
		signal(p.m.signals.work)
		return true
	case <-p.dropped:
	case <-p.m.ctx.Done():
	}
	return false
}

// unlessDropped returns err, or nil if a newer checkpoint has replaced the prefix, whose records
// then need not be readable any more.
func (p *Prefix) unlessDropped(err error) error {
	select {
	case <-p.dropped:
		return nil
	default:
		return err
	}
}

// remaining returns the number of entries that the executor has yet to take. p may be nil.
func (p *Prefix) remaining() int {
	if p == nil {
		return 0
	}
	return int(p.last - p.taken)
}

// next is like orderstate.Backup.Next. It returns false until Feed has read the entry.
func (p *Prefix) next() (orderstate.Ordered, orderstate.Message, bool) {
	if len(p.batch) == 0 {
		select {
		case p.batch = <-p.batches:
		default:
			return orderstate.Ordered{}, orderstate.Message{}, false
		}
	}
	e := p.batch[0]
	p.batch[0] = executor.Entry{}
	p.batch = p.batch[1:]
	p.taken = e.OrderNum
	return e.Ordered, e.Logged, true
}

// end returns the last entry of the prefix, or 0 if p is nil.
func (p *Prefix) end() orderstate.OrderNum {
	if p == nil {
		return 0
	}
	return p.last
}

// checkpointBefore returns the last entry of the checkpoint from which h was recovered.
func (p *Prefix) checkpointBefore(h *orderstate.History) orderstate.OrderNum {
	if p == nil {
		return h.CompactedTo()
	}
	return p.after
}

// dropPrefix discards the prefix of a passive backup that has adopted a newer checkpoint.
func (m *State) dropPrefix() {
	if m.prefix != nil {
		close(m.prefix.dropped)
		m.prefix = nil
	}
}
