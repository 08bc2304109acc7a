package member

import (
	"context"
	"errors"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// keeper writes to the replica's journal what it comes to hold, whatever its role: the order as it
// grows, with its messages, and where the epochs start. Whoever reads that, from the cut on, holds
// the same. Acknowledgements wait for what the journal has (D3).
//
// What has come is written in one record: when somebody waits for it, and else a little later.
// While the journal has one that isn't durable, more isn't written. So what waits for a slow disk
// is in the log, which is bounded, and has no copy here.
type journalWriter struct {
	*common
	journal journal.Journal // nil: nothing is kept
	due     chan struct{}   // capacity 1: there is something to write
	closed  bool            // the next incarnation may write by now

	written progress
	durable progress
	urgent  bool          // somebody waits for what isn't written
	since   time.Duration // when the last record was written; 0: it is durable
	held    int           // bytes of the log then

	number       uint64              // of the last record
	checkpointAt orderstate.OrderNum // the journal's cut is as of this turn, or a later one
	logged       int                 // bytes of the records after it

	checksummed orderstate.OrderNum // the journal has the known checksums up to this entry

	quarantine evidence // as last written
	generation int      // incremented when the state is replaced, which invalidates checkpoints in progress
}

// position returns the current end of the journal.
func (w *journalWriter) position() JournalPosition {
	return JournalPosition{Number: w.number, Last: w.written.last, logged: w.logged, generation: w.generation}
}

// progress is how far the order, and the starts of epochs, have come.
type progress struct {
	epoch orderstate.Epoch
	last  orderstate.OrderNum
}

func newJournalWriter(c *common) journalWriter {
	j := c.Journal
	if j == nil || j.Durability() == journal.InMemory {
		return journalWriter{}
	}
	return journalWriter{common: c, journal: j, due: make(chan struct{}, 1)}
}

// outlastsPower says whether what was acknowledged is there after a power cut.
func (w *journalWriter) survivesPowerLoss() bool {
	return w.journal != nil && w.journal.Durability() == journal.Sync
}

// begins: the journal begins with the state that a backup has.
func (w *journalWriter) initBackup(b *orderstate.Backup) {
	w.startAt(b.History())
	if w.journal != nil {
		b.SetDurable(0, b.Last())
		w.checksummed = w.Executor.Checksums.Last()
	}
}

// startAt notes that the journal already holds all of h.
func (w *journalWriter) startAt(h *orderstate.History) {
	w.written.last, w.durable.last, w.checkpointAt, w.logged = h.Last(), h.Last(), h.CompactedTo(), h.Logged()
}

// lacks says whether a history has more than was written, and may be.
func (w *journalWriter) hasUnwritten(h *orderstate.History) bool {
	return w.journal != nil && !w.closed && h != nil && (h.Last() > w.written.last || w.hasNewEpoch(h))
}

// begun says whether an epoch has started since.
func (w *journalWriter) hasNewEpoch(h *orderstate.History) bool {
	starts := h.Starts()
	return len(starts) > 0 && starts[len(starts)-1].Epoch > w.written.epoch
}

// keeps looks at what is held. For the start of an epoch the gate waits, here and at the others.
// What nobody else is to hold would die with this process.
func (w *journalWriter) schedule(h *orderstate.History, alone bool) {
	switch {
	case !w.hasUnwritten(h):
		if w.hasChecksums() {
			signal(w.due)
		}
	case w.urgent || alone || w.hasNewEpoch(h) || h.Logged() > w.held+maxUnackedBytes:
		w.flush(h)
	default:
		signal(w.due)
	}
}

// wants is called when somebody waits for what is held.
func (w *journalWriter) flush(h *orderstate.History) {
	if w.urgent = w.hasUnwritten(h); w.urgent && w.since == 0 {
		w.writeRecord(h)
	}
}

// writes writes what has come since it was called last, or as much of it as a record may have.
func (w *journalWriter) writeRecord(h *orderstate.History) {
	record := new(pb.JournalRecord)
	if w.hasNewEpoch(h) {
		if errors.As(context.Cause(w.ctx), new(*orderstate.DivergedError)) {
			// The new epoch supersedes entries of this journal. With its start recorded, they
			// could no longer be recovered.
			w.closed = true
			return
		}
		starts := h.Starts()
		for starts[0].Epoch <= w.written.epoch {
			starts = starts[1:]
		}
		record.Starts, record.StoreVersion = wire.StartsToProto(starts), w.storeVersion()
		w.written.epoch = starts[len(starts)-1].Epoch
	}
	grown := h.Above(w.written.last)
	w.written.last = h.Last()
	if fits := entriesPerRecord(h, grown); fits < len(grown) {
		grown = grown[:fits]
		w.written.last = grown[fits-1].OrderNum
	}
	w.urgent, w.held = w.hasUnwritten(h), h.Logged()
	var err error
	if record.Order, err = w.sealRuns(h, grown); err != nil {
		w.end(err)
		return
	}
	w.dropSuperseded(h)
	record.Checksums = w.nextChecksums(&w.checksummed, w.written.last)
	parts := encodeRecord(record, h, grown)
	for _, part := range parts {
		w.logged += len(part)
	}
	w.since = max(w.Clock(), 1)
	w.number = w.journal.Append(parts...)
	w.journal.RequestSync()
}

// fitting is how many entries fit in a record with their messages: one at least.
func entriesPerRecord(h *orderstate.History, entries []orderstate.Ordered) int {
	bytes := 0
	for i, o := range entries {
		msg, _ := h.Lookup(o.Message())
		if bytes += msg.Size; bytes > maxRecordBytes && i > 0 {
			return i
		}
	}
	return len(entries)
}

// encodeKept encodes a record with the messages of entries, in parts, so that a large message isn't
// copied.
func encodeRecord(record *pb.JournalRecord, h *orderstate.History, entries []orderstate.Ordered) [][]byte {
	size := proto.Size(record)
	for _, o := range entries {
		if msg, ok := h.Lookup(o.Message()); ok {
			size += max(0, min(msg.Size-entryOverhead, maxCopyBytes)) + recordOverhead
		}
	}
	options := proto.MarshalOptions{}
	b, _ := options.MarshalAppend(make([]byte, 0, size), record) // it has no text that could be malformed
	var parts [][]byte
	var p pb.LoggedMessage
	for _, o := range entries {
		msg, ok := h.Lookup(o.Message())
		if !ok || !o.Kind.HasMessage() {
			continue
		}
		fillLoggedMessage(&p, msg)
		body := p.Message
		p.Message = nil
		size := proto.Size(&p) + protowire.SizeTag(payloadField) + protowire.SizeBytes(len(body))
		b = protowire.AppendTag(b, messagesField, protowire.BytesType)
		b = protowire.AppendVarint(b, uint64(size))
		b, _ = options.MarshalAppend(b, &p) // a method's name has come as a string of protobuf, or of HTTP/2
		b = protowire.AppendTag(b, payloadField, protowire.BytesType)
		b = protowire.AppendVarint(b, uint64(len(body)))
		if len(body) <= maxCopyBytes {
			b = append(b, body...)
			continue
		}
		parts, b = append(parts, b, body), nil
	}
	return append(parts, b)
}

const (
	maxRecordBytes              = 1 << 20  // bytes of messages; one may have more
	messagesField, payloadField = 4, 5     // fields of pb.Kept and pb.LoggedMessage
	maxCopyBytes                = 16 << 10 // bytes of a message that are copied
	recordOverhead              = 64       // what a message takes there besides, about
)

// has says whether what a reply at Stable depends on is in the journal, if it must be.
func (w *journalWriter) isDurable(last orderstate.OrderNum) bool {
	return w.journal == nil || w.durable.last >= last
}

// settles takes the number up to which records are durable. It says how far that was before, and
// whether it is further now.
func (w *journalWriter) markDurable(upTo uint64) (before progress, advanced bool) {
	if before = w.durable; w.since == 0 || upTo < w.number {
		return before, false
	}
	w.since, w.durable = 0, w.written
	return before, true
}

// isSlow says whether the disk takes longer than it should.
func (w *journalWriter) isSlow() bool { return w.since != 0 && w.Clock()-w.since > HeartbeatInterval }

// hangs says whether the disk has taken nothing for too long.
func (w *journalWriter) isStalled() bool { return w.since != 0 && w.Clock()-w.since > stallTimeout }

// SetDurable takes the number up to which the journal's records are durable.
func (m *Member) SetDurable(upTo uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	before, advanced := m.writer.markDurable(upTo)
	if !advanced || m.ctx.Err() != nil {
		return
	}
	ch, now := orderstate.Changes{}, m.writer.durable
	if pr := m.primary(); pr != nil {
		ch = pr.state.SetDurable(now.epoch, now.last)
	} else if bk := m.role.asBackup(); bk != nil {
		bk.state.SetDurable(now.epoch, now.last)
		if now.epoch > before.epoch {
			m.upstream.scheduleAck()
		}
		bk.acknowledgeRange(before.last, now.last)
	}
	m.notify(changes{Changes: ch})
}

// JournalDue tells when there is something for the journal that nobody waits for. It may be written a
// little later, with what comes meanwhile.
func (m *Member) JournalDue() <-chan struct{} { return m.writer.due }

// FlushJournal writes it.
func (m *Member) FlushJournal() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.ctx.Err() == nil {
		m.writer.flush(m.role.history())
		m.writer.writeChecksums()
	}
}

// errDiskHangs is why a replica leaves whose disk takes nothing.
var errDiskStalled = errors.New("replica: the journal's disk has taken nothing for too long")

// CheckDiskStall ends this life if the disk has taken nothing for so long that the others are better off
// without it (R6).
func (m *Member) CheckDiskStall() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if pr := m.primary(); m.writer.isStalled() && (pr == nil || !pr.Tracker.isLast()) {
		m.end(errDiskStalled)
	}
}

// Mark is how far the journal has come: a cut as of the turn Last, or a later one, replaces the
// records up to Number.
type JournalPosition struct {
	Number uint64
	Last   orderstate.OrderNum
	logged int // bytes since the cut before

	generation int // of the state; see keeper
}

// CutDue says whether the journal has enough behind its cut for another one.
func (m *Member) CheckpointDue() (JournalPosition, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	k, minimum := &m.writer, 1
	if m.primary() != nil { // a Snapshot holds up calls there
		minimum = 2
	}
	due := k.logged >= minimum*m.Memory.Limit()/4 || k.written.last >= k.checkpointAt+orderstate.OrderNum(minimum*journalCheckpointTurns)
	return k.position(), due && m.role.stable() > k.checkpointAt
}

// JournalHas says whether the journal has the entry of a turn behind its cut, with all that came then.
func (m *Member) JournalHas(k orderstate.OrderNum) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.writer.journal != nil && m.writer.checkpointAt < k && k <= m.writer.written.last
}

// JournalSnapshot gives the state after the turn least, or a later one, for a cut. A passive backup has
// none but those that it takes from others. While a streaming call is open whose handler can't be
// entered again, it gives none, unless the log is at its bound: then the primary breaks such calls
// (S15).
func (m *Member) JournalSnapshot(ctx context.Context, minimum orderstate.OrderNum) (*executor.Snapshot, error) {
	m.mu.Lock()
	k := &m.writer
	epoch, full := m.role.epoch(), k.logged >= m.Memory.Limit()/4*3 || k.written.last >= k.checkpointAt+4*journalCheckpointTurns
	idle := m.backup() != nil && m.standby.isIdle()
	m.mu.Unlock()
	if idle || m.Quarantine.evidence().state != nil {
		return nil, nil
	}
	if !full {
		if err := m.Executor.AcquireTurn(ctx); err != nil {
			return nil, err
		}
		method, _ := m.Executor.NonResumableStreams()
		m.Executor.ReleaseTurn()
		if method != "" {
			return nil, nil
		}
	}
	return m.Snapshot(ctx, &pb.FetchCheckpointRequest{Epoch: uint64(epoch), ExecutedAtLeast: uint64(minimum)},
		func(string) error { return nil })
}

// IsStable says whether the order is known to be stable up to a turn: only then may a cut as of
// that be used (D1).
func (m *Member) IsStable(k orderstate.OrderNum) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.role.stable() >= k
}

// NeedsCheckpoint says whether the journal begins with an earlier cut than one that replaces all up to a
// mark.
func (m *Member) NeedsCheckpoint(at JournalPosition) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return at.Last >= m.writer.checkpointAt && at.generation == m.writer.generation
}

// RecordCheckpoint notes that the journal begins with a cut that replaces all up to a mark.
func (m *Member) RecordCheckpoint(at JournalPosition) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.writer.checkpointAt = at.Last
	m.writer.logged -= at.logged
}
