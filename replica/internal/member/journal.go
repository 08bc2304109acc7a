package member

import (
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// journalWriter appends order entries, their requests and epoch starts to the journal, in every
// role. Acknowledgements wait for these records (the durable acknowledgement rule).
//
// It batches new entries into one record, which it writes immediately if there is a waiter and
// shortly afterwards otherwise. At most one such record is in flight, so the backlog of a slow disk
// stays in the bounded log and is not copied.
type journalWriter struct {
	*common
	journal journal.Journal // nil without persistence
	due     chan struct{}   // capacity 1; signalled when there is data to write
	closed  bool            // the journal now belongs to the next incarnation

	written progress
	durable progress
	urgent  bool          // an acknowledgement is waiting for unwritten entries
	since   time.Duration // when the record in flight was written; 0 if there is none
	held    int           // size of the log in bytes at the last write

	number       uint64              // of the last record
	syncAt       uint64              // the record in flight if it must be synced even at journal.Async, or 0
	checkpointAt orderstate.OrderNum // the journal's checkpoint includes at least this entry
	logged       int                 // bytes written since that checkpoint

	starts      []orderstate.Start  // the known epoch starts at the last write
	checksummed orderstate.OrderNum // the journal has the known checksums up to this entry

	hasMethods bool     // the journal has this replica's method options
	quarantine evidence // as last written
	generation int      // incremented when the state is replaced, which invalidates checkpoints in progress
}

// position returns the current end of the journal.
func (w *journalWriter) position() JournalPosition {
	return JournalPosition{Number: w.number, Last: w.written.last, logged: w.logged, generation: w.generation}
}

// progress identifies the newest epoch start and the newest entry in the journal.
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

// survivesPowerLoss reports whether the journal syncs entries before they are acknowledged.
func (w *journalWriter) survivesPowerLoss() bool {
	return w.journal != nil && w.journal.Durability() == journal.Sync
}

// initBackup records that the journal already contains the backup's initial state.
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
	w.starts, w.hasMethods = slices.Clone(h.Starts()), false
}

// hasUnwritten reports whether the journal is writable and h has data that is not in it.
func (w *journalWriter) hasUnwritten(h *orderstate.History) bool {
	return w.journal != nil && !w.closed && h != nil && (h.Last() > w.written.last || w.hasNewEpoch(h))
}

// hasNewEpoch reports whether h has an epoch start that is not written yet.
func (w *journalWriter) hasNewEpoch(h *orderstate.History) bool {
	return slices.ContainsFunc(h.Starts(), func(s orderstate.Start) bool { return !w.hasStart(s) })
}

// hasStart reports whether s is in the journal. Epoch starts can arrive in any order.
func (w *journalWriter) hasStart(s orderstate.Start) bool {
	return s.Epoch <= w.written.epoch && slices.Contains(w.starts, s)
}

// schedule writes new entries now or later. An epoch start is urgent because the primary cannot
// serve without it, and so are the entries of a primary that has no backups.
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

// flush writes pending entries now, or as soon as the record in flight is durable.
func (w *journalWriter) flush(h *orderstate.History) {
	if w.urgent = w.hasUnwritten(h); w.urgent && w.since == 0 {
		w.writeRecord(h)
	}
}

// writeRecord appends as many pending entries as fit in one record.
func (w *journalWriter) writeRecord(h *orderstate.History) {
	record := new(pb.JournalRecord)
	if w.hasNewEpoch(h) {
		if errors.As(context.Cause(w.ctx), new(*orderstate.DivergedError)) {
			// Stop writing. The new epoch discards entries that this journal holds, and recording
			// its start would make them unrecoverable.
			w.closed = true
			return
		}
		starts := slices.DeleteFunc(slices.Clone(h.Starts()), w.hasStart)
		record.Starts, record.StoreVersion = wire.StartsToProto(starts), w.storeVersion()
		w.written.epoch, w.starts = max(w.written.epoch, starts[len(starts)-1].Epoch), slices.Clone(h.Starts())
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
	if !w.hasMethods {
		record.Methods, w.hasMethods = w.Methods.List(), true
	}
	parts := encodeRecord(record, h, grown)
	for _, part := range parts {
		w.logged += len(part)
	}
	w.since = max(w.Clock(), 1)
	w.number = w.journal.Append(parts...)
	if !w.survivesPowerLoss() && hasShardUpdate(h, grown) {
		w.syncAt = w.number
	}
	w.journal.RequestSync()
}

// entriesPerRecord returns how many entries fit in a record with their requests, at least one.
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

// encodeRecord encodes a record with the requests of entries. It returns several slices to avoid
// copying large payloads.
func encodeRecord(record *pb.JournalRecord, h *orderstate.History, entries []orderstate.Ordered) [][]byte {
	size := proto.Size(record)
	for _, o := range entries {
		if msg, ok := h.Lookup(o.Message()); ok {
			size += max(0, min(msg.Size-entryOverhead, maxCopyBytes)) + recordOverhead
		}
	}
	options := proto.MarshalOptions{}
	b, _ := options.MarshalAppend(make([]byte, 0, size), record) // cannot fail: no invalid UTF-8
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
		b, _ = options.MarshalAppend(b, &p) // cannot fail: the method name is valid UTF-8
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
	maxRecordBytes              = 1 << 20  // request bytes per record, unless one request is larger
	messagesField, payloadField = 4, 5     // field numbers in pb.JournalRecord and pb.LoggedMessage
	maxCopyBytes                = 16 << 10 // larger payloads are referenced instead of copied
	recordOverhead              = 64       // estimated encoding overhead per request, in bytes
)

// isDurable reports whether the entries up to last are durable. It is true without a journal.
func (w *journalWriter) isDurable(last orderstate.OrderNum) bool {
	return w.journal == nil || w.durable.last >= last
}

// markDurable records that the records up to upTo are durable, and returns the previous progress.
func (w *journalWriter) markDurable(upTo uint64) (before progress, advanced bool) {
	if before = w.durable; w.since == 0 || upTo < w.number {
		return before, false
	}
	w.since, w.durable = 0, w.written
	return before, true
}

// isSlow reports whether a write has been in flight for longer than PollInterval.
func (w *journalWriter) isSlow() bool { return w.since != 0 && w.Clock()-w.since > PollInterval }

func (w *journalWriter) isStalled(now time.Duration) bool {
	return w.since != 0 && now-w.since > w.Timeouts().Stall()
}

// SetDurable records that the journal is durable up to record upTo, and acknowledges its entries.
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
	m.notify(changes{Changes: ch, compactable: true})
}

// JournalDue returns a channel that is signalled when there is non-urgent data to write. The caller
// may delay FlushJournal to batch it.
func (m *Member) JournalDue() <-chan struct{} { return m.writer.due }

// FlushJournal writes pending entries and checksums.
func (m *Member) FlushJournal() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.ctx.Err() == nil {
		m.writer.flush(m.role.history())
		m.writer.writeChecksums()
	}
}

var errDiskStalled = errors.New("replica: journal write timed out: the disk is stalled")

// CheckDiskStall ends the incarnation if a journal write has stalled, so that the group can
// continue without it. A primary with no backup keeps waiting.
func (m *Member) CheckDiskStall() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if pr := m.primary(); m.writer.isStalled(m.detectorTime()) && (pr == nil || !pr.Tracker.isLast()) {
		m.end(errDiskStalled)
	}
}

// JournalPosition is a point in the journal. A checkpoint that includes entry Last replaces the
// records up to Number.
type JournalPosition struct {
	Number uint64
	Last   orderstate.OrderNum
	logged int // bytes since the previous checkpoint

	generation int // see journalWriter.generation
}

// CheckpointDue returns the end of the journal, and whether the journal needs a new checkpoint.
func (m *Member) CheckpointDue() (JournalPosition, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	w, minimum := &m.writer, 1
	if m.primary() != nil { // checkpoint half as often, because a snapshot blocks calls
		minimum = 2
	}
	due := w.logged >= minimum*m.Memory.Limit()/4 ||
		w.written.last >= w.checkpointAt+orderstate.OrderNum(minimum*journalCheckpointTurns)
	return w.position(), due && m.role.stable() > w.checkpointAt
}

// JournalHas reports whether the journal's log contains entry k.
func (m *Member) JournalHas(k orderstate.OrderNum) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.writer.journal != nil && m.writer.checkpointAt < k && k <= m.writer.written.last
}

// JournalSnapshot returns a snapshot that includes entry minimum, for a checkpoint. It returns nil
// on a passive backup or for a quarantined state. It also returns nil while a non-resumable
// streaming call is open, unless the journal is at its limit; the primary then aborts such calls.
func (m *Member) JournalSnapshot(ctx context.Context, minimum orderstate.OrderNum) (*executor.Snapshot, error) {
	m.mu.Lock()
	w := &m.writer
	epoch, full := m.role.epoch(), w.logged >= m.Memory.Limit()/4*3 ||
		w.written.last >= w.checkpointAt+4*journalCheckpointTurns
	idle := m.backup() != nil && m.standby.isIdle()
	m.mu.Unlock()
	if idle || m.Quarantine.evidence().state != nil {
		return nil, nil
	}
	if !full {
		if err := m.Executor.LockState(ctx); err != nil {
			return nil, err
		}
		method, _ := m.Executor.NonResumableStreams()
		m.Executor.UnlockState()
		if method != "" {
			return nil, nil
		}
	}
	return m.Snapshot(ctx, &pb.FetchCheckpointRequest{Epoch: uint64(epoch), ExecutedAtLeast: uint64(minimum)},
		func(string) error { return nil })
}

// IsStable reports whether entry k is known to be stable (committed). A checkpoint may contain only
// stable entries, because a later epoch can replace the others.
func (m *Member) IsStable(k orderstate.OrderNum) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.role.stable() >= k
}

// NeedsCheckpoint returns false if a newer checkpoint or a resync has superseded position at.
func (m *Member) NeedsCheckpoint(at JournalPosition) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return at.Last >= m.writer.checkpointAt && at.generation == m.writer.generation
}

// RecordCheckpoint records that a checkpoint has replaced the journal up to the given position.
func (m *Member) RecordCheckpoint(at JournalPosition) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.writer.checkpointAt = at.Last
	m.writer.logged -= at.logged
}
