package member

import (
	"bytes"
	"reflect"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// written is a journal whose records are durable when the test says so.
type written struct {
	journal.Memory
	records [][]byte
	hurries int
}

func (*written) Durability() journal.Durability { return journal.Sync }
func (w *written) Sync()                        { w.hurries++ }

func (w *written) Append(parts ...[]byte) uint64 {
	w.records = append(w.records, bytes.Join(parts, nil))
	return uint64(len(w.records))
}

// recalls reads what a journal has, as a backup's input.
func (w *written) recalls(t *testing.T, m *Member) *orderstate.Backup {
	t.Helper()
	h, err := orderstate.NewHistory(0, 0, nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	var b *orderstate.Backup
	for _, record := range w.records {
		var kept pb.Kept
		if err := proto.Unmarshal(record, &kept); err != nil {
			t.Fatal(err)
		}
		for _, s := range wire.StartsFromProto(kept.GetStarts()) {
			b, err = orderstate.NewBackup(h, s.Epoch, s.First)
			if err != nil {
				t.Fatal(err)
			}
		}
		announced, err := wire.RunsFromProto(kept.GetOrder())
		if err != nil {
			t.Fatal(err)
		}
		for _, r := range m.open(announced) {
			if _, err := b.Receive(r); err != nil {
				t.Fatal(err)
			}
		}
		for _, p := range kept.GetMessages() {
			msg, err := m.messageOf(p)
			if err != nil {
				t.Fatal(err)
			}
			b.Message(msg)
		}
	}
	return b
}

// keepsJournal gives a member a journal, and a seal to read it by.
func keepsJournal(m *Member) *written {
	w := new(written)
	m.Journal, m.seal = w, wire.NewSeal(make([]byte, secretSize))
	m.keeper = newKeeper(m.common)
	return w
}

// orders orders an opening and some calls at a primary, one of which is large.
func orders(t *testing.T, m *Member) {
	t.Helper()
	m.mu.Lock()
	defer m.mu.Unlock()
	l := m.leading()
	nonce := orderstate.Nonce{1}
	l.primary.Open(nonce, m.seal.DigestOpening(nonce), nil, 1)
	m.after(moved{})
	for q, size := range []int{10, 3 * inPlace, 0, 20} {
		id := orderstate.MessageID{Session: 1, SeqNum: orderstate.SeqNum(q + 1)}
		_, v, what := l.primary.Order(m.Message(id, 0, "/a.b/C", bytes.Repeat([]byte{byte(q)}, size)), 2)
		if v != orderstate.Fresh {
			t.Fatalf("%v is %v", id, v)
		}
		if q != 2 { // two of them share a record
			m.after(moved{Moved: what})
		}
	}
}

func TestAJournalHasWhatThePrimaryHolds(t *testing.T) {
	t.Parallel()
	m := leadingAlone(t)
	w := keepsJournal(m)
	orders(t, m)
	m.Close() // whatever wasn't written is then
	h, again := m.role.history(), w.recalls(t, m).History()
	if !reflect.DeepEqual(again.Above(0), h.Above(0)) || h.Last() != 5 {
		t.Errorf("the journal has the order %v, and the primary %v", again.Above(0), h.Above(0))
	}
	for _, o := range h.Above(0) {
		a, _ := again.Has(o.Message())
		b, _ := h.Has(o.Message())
		want, _ := b.Body.(*executor.Body)
		got, _ := a.Body.(*executor.Body)
		if want != nil && (got.Method != want.Method || !bytes.Equal(got.Payload, want.Payload)) ||
			a.Nonce != b.Nonce || a.Digest != b.Digest {
			t.Errorf("the journal has another message for %v", o)
		}
	}
}

// What nobody else holds would die with the process: it is written at once, and what comes while
// the disk is at work with the next record.
func TestWhatAPrimaryHoldsAloneIsWrittenAtOnce(t *testing.T) {
	t.Parallel()
	m := leadingAlone(t)
	w := keepsJournal(m)
	orders(t, m)
	if len(w.records) != 1 {
		t.Errorf("%d records are written, and none is durable", len(w.records))
	}
	m.SetDurable(1)
	if last := w.recalls(t, m).Last(); last != 5 || len(w.records) != 2 {
		t.Errorf("then %d records have the order up to %d", len(w.records), last)
	}
}

// Whatever the log has, a record has 1 MiB of messages, or one message, and the next one comes once
// it is durable: so a slow disk costs no memory but the log's.
func TestWhatWaitsForASlowDiskIsInTheLogAlone(t *testing.T) {
	t.Parallel()
	m := leadingAlone(t)
	w := keepsJournal(m)
	orders(t, m)
	l := m.leading()
	for q := range orderstate.SeqNum(12) {
		m.mu.Lock()
		id := orderstate.MessageID{Session: 1, SeqNum: 5 + q}
		size := mostInRecord / 4
		if q == 6 {
			size = 3 * mostInRecord
		}
		if _, v, what := l.primary.Order(m.Message(id, 0, "/a.b/C", make([]byte, size)), 2); v == orderstate.Fresh {
			m.after(moved{Moved: what})
		}
		m.mu.Unlock()
	}
	if len(w.records) != 1 {
		t.Errorf("%d records are written, and none is durable", len(w.records))
	}
	for wrote := 0; len(w.records) > wrote; {
		if len(w.records) > wrote+1 {
			t.Fatalf("%d records are written at once", len(w.records)-wrote)
		}
		size := len(w.records[wrote])
		if size > 4*mostInRecord || size > mostInRecord+mostInRecord/4 && size < 3*mostInRecord {
			t.Errorf("a record has %d bytes", size)
		}
		wrote = len(w.records)
		m.SetDurable(uint64(wrote))
		m.FlushJournal()
	}
	h, again := l.history(), w.recalls(t, m).History()
	if !reflect.DeepEqual(again.Above(0), h.Above(0)) || h.Last() != 17 || len(w.records) < 5 {
		t.Errorf("after %d records, the journal has the order %v, and the primary %v", len(w.records), again.Above(0),
			h.Above(0))
	}
}

// A null message, or a request, may still be on its way when an incarnation ends. The next one
// reads the journal then, and writes to it.
func TestWhoHasEndedWritesNothing(t *testing.T) {
	t.Parallel()
	m := leadingAlone(t)
	w := keepsJournal(m)
	l := m.leading()
	m.Close()
	wrote := len(w.records)
	m.mu.Lock()
	m.keeper.settles(uint64(wrote))
	l.primary.Open(orderstate.Nonce{1}, m.seal.DigestOpening(orderstate.Nonce{1}), nil, 1)
	l.Roster.awaited = true
	m.mu.Unlock()
	l.Null()
	m.FlushJournal()
	if len(w.records) > wrote {
		t.Errorf("it has written %d records more", len(w.records)-wrote)
	}
}

// Who reads its journal has no state yet, and no messages for others.
func TestWhoReadsItsJournalAnswersNobody(t *testing.T) {
	t.Parallel()
	m, _ := joins(t, "a", clock.System())
	of := journal.Owner{Group: 7, Service: "s", Replica: "a", Secret: make([]byte, secretSize)}
	h, err := NewHeir(m, of, executor.Past{}, election.State{Epoch: 1, Group: election.Group{ID: 7}})
	if err != nil {
		t.Fatal(err)
	}
	err = m.CheckGroup(7)
	wantCode(t, err, codes.Unavailable)
	h.Begins(nil)
	a, err := m, m.CheckGroup(7)
	if err != nil {
		t.Fatal(err)
	}
	if parts := a.Logged(&pb.MessageID{Session: 1, SeqNum: 1}); parts != nil {
		t.Errorf("it has %v", parts)
	}
}

// Two heirs that one has written to in-sync who died before it asked them let each other lead: one
// that has acknowledged an older epoch than it is asked for may lack something all the same.
func TestAnHeirSaysThatItMayLackSomethingInAnyEpoch(t *testing.T) {
	t.Parallel()
	m, _ := joins(t, "a", clock.System())
	of := journal.Owner{Group: 7, Service: "s", Replica: "a", Secret: make([]byte, secretSize)}
	h, err := NewHeir(m, of, executor.Past{}, election.State{Epoch: 1, Group: election.Group{ID: 7}})
	if err != nil {
		t.Fatal(err)
	}
	h.Begins(nil)
	for epoch := range uint64(3) {
		if resp := m.Hears(&pb.HearsRequest{Group: 7, Epoch: epoch}); !resp.GetMayLack() || resp.GetHears() {
			t.Errorf("epoch %d: %v", epoch, resp)
		}
	}
}

func TestAtSyncAReplyWaitsForThePrimarysOwnDisk(t *testing.T) {
	t.Parallel()
	m := leadingAlone(t)
	w := keepsJournal(m)
	l := m.leading()
	l.primary.Durable(0, 0)
	settle := func() { m.SetDurable(uint64(len(w.records))) }
	m.FlushJournal()
	settle()
	orders(t, m)
	if _, err := l.primary.Acknowledge("backup", 1, 5); err != nil {
		t.Fatal(err)
	}
	if (leaving{l, 1, 5, true, false}).may() || l.primary.Stable() != 0 {
		t.Errorf("a reply may leave, and %d is stable, though nothing is durable here", l.primary.Stable())
	}
	if !(leaving{l, 1, 5, false, false}).may() {
		t.Error("a reply below Stable waits for the disk")
	}
	settle()
	settle() // what came while the disk was at work
	if !(leaving{l, 1, 5, true, false}).may() || l.primary.Stable() != 5 {
		t.Errorf("5 can't leave, or isn't stable, but %d, though all is durable", l.primary.Stable())
	}
	if m.keeper.since != 0 || m.keeper.lacks(l.history()) {
		t.Error("something waits for the disk, and all is durable")
	}
}
