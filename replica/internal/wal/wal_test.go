package wal

import (
	"bytes"
	"io"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// fakeJournal collects records in memory.
type fakeJournal struct {
	journal.Memory
	records [][]byte
}

func (*fakeJournal) Durability() journal.Durability { return journal.Sync }

func (j *fakeJournal) Append(parts ...[]byte) uint64 {
	j.records = append(j.records, bytes.Join(parts, nil))
	return uint64(len(j.records))
}

func (j *fakeJournal) contents() journal.Contents {
	return journal.Contents{Incarnations: []uint64{1}, Records: func(yield func([]byte, error) bool) {
		for _, r := range j.records {
			if !yield(r, nil) {
				return
			}
		}
	}}
}

var (
	seal       = wire.NewSeal(make([]byte, 32))
	quarantine = &pb.Quarantine{Build: 1, State: &pb.Mismatch{First: 2}}
)

// writeEntries writes n entries of epoch 3, each in its own record.
func writeEntries(t *testing.T, w *Writer, n int) {
	t.Helper()
	h, err := orderstate.NewHistory(0, 0, nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	p, err := orderstate.NewPrimary(h, 3, 0, []orderstate.Replica{"backup"}, 0)
	if err != nil {
		t.Fatal(err)
	}
	for i := range n {
		nonce := orderstate.Nonce{byte(i + 1)}
		p.Open(nonce, seal.DigestOpening(nonce), nil, 1)
		if !w.Flush(h) {
			t.Fatal("Flush = false without a record in flight")
		}
		if err := w.Write(h, w.Next(h), seal); err != nil {
			t.Fatal(err)
		}
		if w.IsDurable(h.Last()) || w.SetDurable(w.End().Number-1) || !w.SetDurable(w.End().Number) ||
			!w.IsDurable(h.Last()) {
			t.Fatalf("entry %d must become durable exactly with its record", h.Last())
		}
	}
}

func TestReadSummarizesWrittenRecords(t *testing.T) {
	t.Parallel()
	j := new(fakeJournal)
	w := NewWriter(j, 1<<20)
	w.WriteQuarantine(&pb.Quarantine{State: &pb.Mismatch{First: 1}}, false)
	writeEntries(t, w, 3)
	w.WriteQuarantine(quarantine, false)
	l := Read(j.contents(), func() {})
	if l.Err != nil || l.Last != 3 || !slices.Equal(l.Starts, []orderstate.Start{{Epoch: 3, First: 1}}) ||
		!proto.Equal(l.Quarantine, quarantine) {
		t.Errorf("Read = %+v, want entries 1 to 3 of epoch 3 and the last quarantine", l)
	}
	messages := 0
	for r, err := range l.All() {
		if err != nil {
			t.Fatal(err)
		}
		entries, err := r.Open(seal)
		messages += len(entries.Messages)
		if err != nil {
			t.Error(err)
		}
	}
	if messages != 3 {
		t.Errorf("the records hold %d messages, want 3", messages)
	}
}

func TestReadFindsQuarantineInDamagedJournal(t *testing.T) {
	t.Parallel()
	for _, damaged := range []string{"checkpoint", "record"} {
		j := new(fakeJournal)
		c := j.contents()
		if damaged == "record" {
			j.Append([]byte{0xff})
		} else {
			c.Checkpoint = func() (journal.File, error) { return nil, io.ErrUnexpectedEOF }
		}
		NewWriter(j, 1<<20).WriteQuarantine(quarantine, false)
		if l := Read(c, func() {}); l.Err == nil || !proto.Equal(l.Quarantine, quarantine) {
			t.Errorf("damaged %s: Read = %+v, want an error and the quarantine", damaged, l)
		}
	}
}

func TestTailOmitsEarlierEntriesAndQuarantine(t *testing.T) {
	t.Parallel()
	j := new(fakeJournal)
	w := NewWriter(j, 1<<20)
	writeEntries(t, w, 3)
	w.WriteQuarantine(quarantine, false)
	w.WriteChecksums(&pb.Checksums{First: 1, Values: []uint64{1}})
	w.WriteChecksums(&pb.Checksums{First: 2, Values: []uint64{1, 1}})
	w.WriteStoreVersion(&pb.StoreVersion{Revision: 1})
	var got []orderstate.OrderNum
	for r, err := range Tail(j.contents(), 2) {
		if err != nil {
			t.Fatal(err)
		}
		got = append(got, r.last())
	}
	if want := []orderstate.OrderNum{2, 3, 3, 0}; !slices.Equal(got, want) {
		t.Errorf("Tail has records up to the entries %v, want %v", got, want)
	}
}

func TestQuarantineIsWrittenIfChangedOrRepeated(t *testing.T) {
	t.Parallel()
	w := NewWriter(new(fakeJournal), 1<<20)
	none := &pb.Quarantine{Build: 1}
	for i, c := range []struct {
		q               *pb.Quarantine
		repeat, written bool
	}{
		{none, false, false}, {none, true, false}, {quarantine, false, true}, {quarantine, false, false},
		{quarantine, true, true}, {none, false, true}, {none, true, false},
	} {
		if written := w.WriteQuarantine(c.q, c.repeat) != 0; written != c.written {
			t.Errorf("step %d: written = %v, want %v", i, written, c.written)
		}
	}
}

func TestPositionIsSupersededByCheckpointOrInvalidate(t *testing.T) {
	t.Parallel()
	w := NewWriter(new(fakeJournal), 4)
	empty := w.End()
	writeEntries(t, w, 1)
	end := w.End()
	if !w.CheckpointDue(true) || w.IsSuperseded(empty) {
		t.Error("before a checkpoint: want one due, and no position superseded")
	}
	w.SetCheckpoint(end)
	if w.CheckpointDue(false) || !w.IsSuperseded(empty) || w.IsSuperseded(end) {
		t.Error("after a checkpoint: want none due, and only the earlier position superseded")
	}
	w.Invalidate()
	if !w.IsSuperseded(end) {
		t.Error("Invalidate did not supersede the position")
	}
}

func TestReadFindsTheEpochThatOrderedAnInheritedEntry(t *testing.T) {
	t.Parallel()
	b, err := proto.Marshal(&pb.JournalRecord{Stable: 3,
		Starts: wire.StartsToProto([]orderstate.Start{{Epoch: 16, First: 3}, {Epoch: 22, First: 4}}),
		Order: []*pb.Run{{Epoch: 3, EpochFirst: 1, First: 1, Count: 2},
			{Epoch: 22, EpochFirst: 4, First: 3, Count: 1}},
	})
	if err != nil {
		t.Fatal(err)
	}
	own := &fakeJournal{records: [][]byte{b}}
	l := Read(own.contents(), func() {})
	if got := orderstate.EpochAt(l.Starts, l.Stable); l.Stable != 3 || got != 16 {
		t.Errorf("the stable entry is %d of epoch %d, want 3 of epoch 16", l.Stable, got)
	}

	copied := new(fakeJournal)
	for r, err := range l.All() {
		if err != nil {
			t.Fatal(err)
		}
		NewWriter(copied, 1<<20).Copy(r)
	}
	if l := Read(copied.contents(), func() {}); l.Err != nil || l.Stable != 0 || l.Last != 3 {
		t.Errorf("the copy has %d entries, %d stable ones and error %v; want 3, 0 and none", l.Last, l.Stable, l.Err)
	}
}
