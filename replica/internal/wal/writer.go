package wal

import (
	"context"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Writer appends records to a journal, in every role of one incarnation. Acknowledgements wait for
// these records (the durable acknowledgement rule).
//
// It batches new entries into one record. At most one such record is in flight, so the backlog of a
// slow disk stays in the bounded log and is not copied.
//
// The zero Writer has no journal: it writes nothing, and every entry counts as durable. Only Await
// is safe for concurrent use, and only Await blocks.
type Writer struct {
	journal journal.Journal
	limit   int  // the replica's memory limit in bytes
	closed  bool // the journal now belongs to the next incarnation

	written  Progress
	durable  Progress
	inFlight bool
	urgent   bool // an acknowledgement is waiting for unwritten entries
	held     int  // size of the log in bytes at the last write

	number         uint64              // of the last record of entries
	syncAt         uint64              // the record in flight if it must be synced even at journal.Async, or 0
	checkpointAt   orderstate.OrderNum // the journal's checkpoint includes at least this entry
	logged         int                 // bytes written since that checkpoint
	checkpointSize int64               // in bytes
	generation     int                 // counts the calls of Invalidate

	ownSynced orderstate.OrderNum // the result of PollSynced
	awaited   Position            // the end of the journal at an earlier PollSynced, whose sync is outstanding

	starts      []orderstate.Start  // the known epoch starts at the last write
	checksummed orderstate.OrderNum // the journal has the known checksums up to this entry
	stable      orderstate.OrderNum // the stable point as last written
	synced      orderstate.OrderNum // Batch.Synced as last written
	quarantine  *pb.Quarantine      // as last written
}

// Progress identifies the newest epoch start and the newest entry in a journal.
type Progress struct {
	Epoch orderstate.Epoch
	Last  orderstate.OrderNum
}

// NewWriter returns a Writer for j. The replica's memory limit, in bytes, determines when a
// small checkpoint is due.
func NewWriter(j journal.Journal, memoryLimit int) *Writer {
	if j.Durability() == journal.InMemory {
		return new(Writer)
	}
	return &Writer{journal: j, limit: memoryLimit}
}

// Enabled reports whether there is a journal.
func (w *Writer) Enabled() bool { return w.journal != nil }

// SurvivesPowerLoss reports whether the journal syncs entries before they are acknowledged.
func (w *Writer) SurvivesPowerLoss() bool {
	return w.Enabled() && w.journal.Durability() == journal.Sync
}

// Close stops all writing.
func (w *Writer) Close() { w.closed = true }

func (w *Writer) isOpen() bool { return w.Enabled() && !w.closed }

// StartAt records that the journal already holds all of h, and the checksums up to checksummed.
func (w *Writer) StartAt(h *orderstate.History, checksummed orderstate.OrderNum) {
	w.written.Last = h.Last()
	w.durable.Last = h.Last()
	w.checkpointAt = h.CompactedTo()
	w.logged = h.Logged()
	w.starts = slices.Clone(h.Starts())
	w.checksummed = checksummed
}

// AddPrefix records that the log starts earlier than the history passed to StartAt: after entry
// checkpointAt, and with size further bytes.
func (w *Writer) AddPrefix(checkpointAt orderstate.OrderNum, size int) {
	w.checkpointAt = checkpointAt
	w.logged += size
}

// Written returns the last entry that is in a record.
func (w *Writer) Written() orderstate.OrderNum { return w.written.Last }

// Has reports whether a record after the journal's checkpoint holds entry k.
func (w *Writer) Has(k orderstate.OrderNum) bool {
	return w.Enabled() && w.checkpointAt < k && k <= w.written.Last
}

// HasUnwritten reports whether the journal is writable and lacks a part of h, which may be nil.
func (w *Writer) HasUnwritten(h *orderstate.History) bool {
	return w.isOpen() && h != nil && (h.Last() > w.written.Last || w.HasNewEpoch(h))
}

// HasNewEpoch reports whether h has an epoch start that is not written yet.
func (w *Writer) HasNewEpoch(h *orderstate.History) bool {
	return slices.ContainsFunc(h.Starts(), func(s orderstate.Start) bool { return !w.hasStart(s) })
}

// hasStart reports whether s is in the journal. Epoch starts can arrive in any order.
func (w *Writer) hasStart(s orderstate.Start) bool {
	return s.Epoch <= w.written.Epoch && slices.Contains(w.starts, s)
}

// IsUrgent reports whether the unwritten part of h must not wait for a larger batch. An epoch start
// is urgent because the primary cannot serve without it.
func (w *Writer) IsUrgent(h *orderstate.History) bool {
	return w.urgent || w.HasNewEpoch(h) || h.Logged() > w.held+maxRecordBytes
}

// Flush makes the unwritten part of h urgent. It reports whether the caller must call Write now,
// which is the case unless a record is in flight.
func (w *Writer) Flush(h *orderstate.History) (write bool) {
	w.urgent = w.HasUnwritten(h)
	return w.urgent && !w.inFlight
}

// Batch is the content of a record of entries. The caller of Next fills in the remaining fields.
type Batch struct {
	Entries []orderstate.Ordered
	Last    orderstate.OrderNum // the journal's last entry after the write

	Protocol  uint32              // the active protocol version
	Version   string              // the replica's declared version
	Stable    orderstate.OrderNum // the replica's stable point
	Synced    orderstate.OrderNum // the last stable entry that every in-sync journal has synced
	Store     *pb.StoreVersion    // needed if the log has a new epoch
	Checksums *pb.Checksums       // of entries after Checksummed, up to Last
	Sync      bool                // the record must survive a power failure even at journal.Async
}

// Next returns as many unwritten entries of h as fit in one record.
func (w *Writer) Next(h *orderstate.History) Batch {
	entries := h.Above(w.written.Last)
	if fits := entriesPerRecord(h, entries); fits < len(entries) {
		return Batch{Entries: entries[:fits], Last: entries[fits-1].OrderNum}
	}
	return Batch{Entries: entries, Last: h.Last()}
}

// Write appends b, with the requests and the new epoch starts from h.
func (w *Writer) Write(h *orderstate.History, b Batch, seal *wire.Seal) error {
	order, err := seal.CloseAll(h, b.Entries)
	if err != nil {
		return err
	}

	record := &pb.JournalRecord{Order: order, StoreVersion: b.Store, Checksums: b.Checksums, Version: b.Version,
		Stable: uint64(b.Stable), Synced: uint64(b.Synced), Protocol: b.Protocol}
	if w.HasNewEpoch(h) {
		starts := slices.DeleteFunc(slices.Clone(h.Starts()), w.hasStart)
		record.Starts = wire.StartsToProto(starts)
		w.written.Epoch = max(w.written.Epoch, starts[len(starts)-1].Epoch)
		w.starts = slices.Clone(h.Starts())
	}

	w.written.Last = b.Last
	w.stable = b.Stable
	w.synced = b.Synced
	w.urgent = w.HasUnwritten(h) // what did not fit in this record must not wait for another batch
	w.held = h.Logged()

	w.inFlight = true
	w.number = w.appendToLog(record, h, b.Entries)
	if b.Sync {
		w.syncAt = w.number
	}
	w.journal.RequestSync()
	return nil
}

// appendToLog appends a record that counts toward the next checkpoint.
func (w *Writer) appendToLog(record *pb.JournalRecord, h *orderstate.History, entries []orderstate.Ordered) uint64 {
	if c := record.GetChecksums(); c != nil {
		w.checksummed = orderstate.OrderNum(c.GetFirst()+uint64(len(c.GetValues()))) - 1
	}
	parts := encode(record, h, entries)
	for _, part := range parts {
		w.logged += len(part)
	}
	return w.journal.Append(parts...)
}

// Checksummed returns the entry up to which the journal has the known checksums.
func (w *Writer) Checksummed() orderstate.OrderNum { return w.checksummed }

// LacksChecksums reports whether the journal is writable and holds entries without checksums.
func (w *Writer) LacksChecksums() bool { return w.isOpen() && w.checksummed < w.written.Last }

// WriteChecksums appends checksums of written entries in a record of their own. Nothing waits for
// that record, and it does not delay the next one.
func (w *Writer) WriteChecksums(c *pb.Checksums) {
	w.appendToLog(&pb.JournalRecord{Checksums: c}, nil, nil)
}

// LacksStable reports whether all of h is written and has become stable, or synced in every in-sync
// journal, but the journal does not show that. The epoch starts must be written first, because they
// identify the stable entry.
func (w *Writer) LacksStable(h *orderstate.History, stable, synced orderstate.OrderNum) bool {
	last := w.written.Last
	becameStable := w.stable < last && last <= stable
	becameSynced := w.synced < last && last <= synced
	if !becameStable && !becameSynced {
		return false
	}
	return w.isOpen() && !w.HasUnwritten(h)
}

// WriteStable appends both points in a record of their own, if LacksStable. A record of entries
// has only earlier ones, so the journal could not prove the last writes before a pause. Nothing
// waits for that record.
func (w *Writer) WriteStable(h *orderstate.History, stable, synced orderstate.OrderNum) {
	if w.LacksStable(h, stable, synced) {
		w.synced = synced
		w.stable = stable
		w.appendToLog(&pb.JournalRecord{Stable: uint64(stable), Synced: uint64(synced)}, nil, nil)
	}
}

// Copy appends a record from a peer's journal. It must precede StartAt. It clears the record's
// stable point, because this journal may not have the epoch starts that identify that entry yet.
func (w *Writer) Copy(r Record) {
	switch {
	case !w.isOpen():
	case r.GetStable() == 0:
		w.journal.Append(r.Bytes)
	default:
		// In protobuf the last value of a field counts, so appending zeros clears both points
		// without encoding the requests again.
		var zeros []byte
		for _, field := range []protowire.Number{stableField, syncedField} {
			zeros = protowire.AppendTag(zeros, field, protowire.VarintType)
			zeros = protowire.AppendVarint(zeros, 0)
		}
		w.journal.Append(r.Bytes, zeros)
	}
}

// WriteStoreVersion appends v. Like the other methods that return a record number for Await, it
// returns 0 if it appends nothing.
func (w *Writer) WriteStoreVersion(v *pb.StoreVersion) uint64 {
	return w.appendNow(&pb.JournalRecord{StoreVersion: v})
}

// SetQuarantine records that the journal's newest quarantine is q, which may be nil.
func (w *Writer) SetQuarantine(q *pb.Quarantine) { w.quarantine = q }

// WriteQuarantine appends q if its mismatches differ from the journal's, or if it has any and
// repeat is set. A checkpoint drops the earlier records, so the caller repeats q before it commits
// one. A restart would otherwise forget the quarantine.
func (w *Writer) WriteQuarantine(q *pb.Quarantine, repeat bool) uint64 {
	same := proto.Equal(q.GetState(), w.quarantine.GetState()) && proto.Equal(q.GetRelease(), w.quarantine.GetRelease())
	hasMismatch := q.GetState() != nil || q.GetRelease() != nil
	mustRepeat := repeat && hasMismatch
	if same && !mustRepeat {
		return 0
	}

	w.quarantine = q
	return w.appendNow(&pb.JournalRecord{Quarantine: q})
}

func (w *Writer) appendNow(record *pb.JournalRecord) uint64 {
	if !w.isOpen() {
		return 0
	}
	defer w.journal.RequestSync()
	return w.journal.Append(encode(record, nil, nil)...)
}

// Await waits until the record with the given number is durable. It returns at once for 0.
func (w *Writer) Await(ctx context.Context, number uint64) (err error) {
	if number > 0 {
		_, err = w.journal.WaitDurable(ctx, number-1)
	}
	return err
}

// Durable returns what the journal has confirmed.
func (w *Writer) Durable() Progress { return w.durable }

// PollSynced returns an entry up to which the journal survives a power failure. The result never
// decreases. Without a journal it is 0.
func (w *Writer) PollSynced() orderstate.OrderNum {
	if !w.Enabled() {
		return 0
	}

	// Under load the newest record is never synced, so also follow one earlier record at a time.
	switch upTo := w.journal.Synced(); {
	case upTo >= w.number:
		w.ownSynced = w.written.Last
	case upTo >= w.awaited.Number:
		w.ownSynced = max(w.ownSynced, w.awaited.Last)
		w.awaited = w.End()
	}
	return w.ownSynced
}

// IsDurable reports whether the entries up to last are durable.
func (w *Writer) IsDurable(last orderstate.OrderNum) bool {
	return !w.Enabled() || w.durable.Last >= last
}

// TakeSync reports, once, whether the journal must be synced before SetDurable(upTo). See
// Batch.Sync.
func (w *Writer) TakeSync(upTo uint64) bool {
	needed := w.syncAt != 0 && w.syncAt <= upTo
	if needed {
		w.syncAt = 0
	}
	return needed
}

// SetDurable records that the journal has confirmed the records up to upTo. It reports whether
// those include the record in flight.
func (w *Writer) SetDurable(upTo uint64) (advanced bool) {
	if !w.inFlight || upTo < w.number {
		return false
	}
	w.inFlight = false
	w.durable = w.written
	return true
}
