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
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
	"github.com/understudy-rpc/understudy/replica/internal/wal"
)

// The limits of package wal: for a payload that it copies, and for the requests in a record.
const maxCopyBytes, maxRecordBytes = 16 << 10, 1 << 20

// fakeJournal collects records in memory. They become durable when the test calls SetDurable.
type fakeJournal struct {
	journal.Memory
	records [][]byte
	syncs   int
}

func (*fakeJournal) Durability() journal.Durability { return journal.Sync }
func (w *fakeJournal) RequestSync()                 { w.syncs++ }

func (w *fakeJournal) Append(parts ...[]byte) uint64 {
	w.records = append(w.records, bytes.Join(parts, nil))
	return uint64(len(w.records))
}

// load rebuilds a backup's log from the records.
func (w *fakeJournal) load(t *testing.T, m *State) *orderstate.Backup {
	t.Helper()
	h, err := orderstate.NewHistory(0, 0, nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	var b *orderstate.Backup
	for _, record := range w.records {
		var kept pb.JournalRecord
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
		for _, r := range m.verifyRuns(announced) {
			if _, err := b.Receive(r); err != nil {
				t.Fatal(err)
			}
		}
		for _, p := range kept.GetMessages() {
			msg, err := m.seal.MessageFromProto(p)
			if err != nil {
				t.Fatal(err)
			}
			b.AddMessage(msg)
		}
	}
	return b
}

// addJournal gives m a fakeJournal and a key for authenticating order entries.
func addJournal(m *State) *fakeJournal {
	w := new(fakeJournal)
	m.Journal = wal.NewWriter(w, memory)
	m.seal = wire.NewSeal(make([]byte, secretSize))
	return w
}

// orderTestCalls opens a session at the primary and orders four calls, one of them large.
func orderTestCalls(t *testing.T, m *State) {
	t.Helper()
	m.mu.Lock()
	defer m.mu.Unlock()
	pr := m.primary()
	nonce := orderstate.Nonce{1}
	pr.state.Open(nonce, m.seal.DigestOpening(nonce), nil, 1)
	m.notify(changes{})
	for q, size := range []int{10, 3 * maxCopyBytes, 0, 20} {
		id := orderstate.MessageID{Session: 1, SeqNum: orderstate.SeqNum(q + 1)}
		_, v, ch := pr.state.Order(m.Message(id, 0, "/a.b/C", bytes.Repeat([]byte{byte(q)}, size)), 2)
		if v != orderstate.Fresh {
			t.Fatalf("Order(%v) = %v, want Fresh", id, v)
		}
		if q != 2 { // two of them share a record
			m.notify(changes{Changes: ch})
		}
	}
}

func TestJournalMatchesPrimaryLog(t *testing.T) {
	t.Parallel()
	m := newTestPrimary(t)
	w := addJournal(m)
	orderTestCalls(t, m)
	m.Close() // flushes the journal
	h := m.role.history()
	again := w.load(t, m).History()
	if !reflect.DeepEqual(again.Above(0), h.Above(0)) || h.Last() != 5 {
		t.Errorf("journal entries = %v, want %v", again.Above(0), h.Above(0))
	}
	for _, o := range h.Above(0) {
		a, _ := again.Lookup(o.Message())
		b, _ := h.Lookup(o.Message())
		want, _ := b.Body.(*wire.Body)
		got, _ := a.Body.(*wire.Body)
		hasSameBody := want == nil || (got.Method == want.Method && bytes.Equal(got.Payload, want.Payload))
		if !hasSameBody || a.Nonce != b.Nonce || a.Digest != b.Digest {
			t.Errorf("journaled request of entry %v differs from the primary's", o)
		}
	}
}

// Without a backup, unwritten entries would be lost with the process. Entries that arrive during a
// write go into the next record.
func TestPrimaryWithoutBackupsWritesJournalImmediately(t *testing.T) {
	t.Parallel()
	m := newTestPrimary(t)
	w := addJournal(m)
	orderTestCalls(t, m)
	if len(w.records) != 1 {
		t.Errorf("got %d records before the first is durable, want 1", len(w.records))
	}
	m.SetDurable(1)
	if last := w.load(t, m).Last(); last != 5 || len(w.records) != 2 {
		t.Errorf("got %d records up to entry %d, want 2 up to entry 5", len(w.records), last)
	}
}

// A record holds 1 MiB of requests or a single request, and the next is written only when it is
// durable. A slow disk therefore uses no memory beyond the log.
func TestSlowDiskHasOneBoundedRecordInFlight(t *testing.T) {
	t.Parallel()
	m := newTestPrimary(t)
	w := addJournal(m)
	orderTestCalls(t, m)
	pr := m.primary()
	for q := range orderstate.SeqNum(12) {
		m.mu.Lock()
		id := orderstate.MessageID{Session: 1, SeqNum: 5 + q}
		size := maxRecordBytes / 4
		if q == 6 {
			size = 3 * maxRecordBytes
		}
		if _, v, ch := pr.state.Order(m.Message(id, 0, "/a.b/C", make([]byte, size)), 2); v == orderstate.Fresh {
			m.notify(changes{Changes: ch})
		}
		m.mu.Unlock()
	}
	if len(w.records) != 1 {
		t.Errorf("got %d records before the first is durable, want 1", len(w.records))
	}
	for wrote := 0; len(w.records) > wrote; {
		if len(w.records) > wrote+1 {
			t.Fatalf("got %d records in flight, want 1", len(w.records)-wrote)
		}
		size := len(w.records[wrote])
		isLargeRequest := size >= 3*maxRecordBytes && size <= 4*maxRecordBytes
		if size > maxRecordBytes+maxRecordBytes/4 && !isLargeRequest {
			t.Errorf("record has %d bytes, want at most maxRecordBytes or a single large request", size)
		}
		wrote = len(w.records)
		m.SetDurable(uint64(wrote))
		m.FlushJournal()
	}
	h := pr.history()
	again := w.load(t, m).History()
	if !reflect.DeepEqual(again.Above(0), h.Above(0)) || h.Last() != 17 || len(w.records) < 5 {
		t.Errorf("after %d records: journal entries = %v, want %v", len(w.records), again.Above(0),
			h.Above(0))
	}
}

// SendNull or a request may still be running when the next incarnation takes over the journal.
func TestClosedMemberDoesNotWriteJournal(t *testing.T) {
	t.Parallel()
	m := newTestPrimary(t)
	w := addJournal(m)
	pr := m.primary()
	m.Close()
	wrote := len(w.records)
	m.mu.Lock()
	m.Journal.SetDurable(uint64(wrote))
	pr.state.Open(orderstate.Nonce{1}, m.seal.DigestOpening(orderstate.Nonce{1}), nil, 1)
	pr.Backups.flushPending = true
	m.mu.Unlock()
	pr.SendNull()
	m.FlushJournal()
	if len(w.records) > wrote {
		t.Errorf("got %d new records after Close, want 0", len(w.records)-wrote)
	}
}

func TestMemberRejectsPeersWhileLoadingJournal(t *testing.T) {
	t.Parallel()
	m, _ := newTestMember(t, "a", clock.System())
	h, err := NewRecovery(m, 7, make([]byte, secretSize), executor.ProtocolState{},
		election.State{Epoch: 1, Group: election.Group{ID: 7}})
	if err != nil {
		t.Fatal(err)
	}
	err = m.CheckGroup(7)
	wantCode(t, err, codes.Unavailable)
	h.Start(nil)
	a := m
	err = m.CheckGroup(7)
	if err != nil {
		t.Fatal(err)
	}
	if parts := a.FetchMessage(&pb.MessageID{Session: 1, SeqNum: 1}); parts != nil {
		t.Errorf("FetchMessage = %v, want nil", parts)
	}
}

// A recovering replica's PreVote response must report its incomplete log for any requested epoch.
// Otherwise two such replicas would wait for each other if a new primary added them to the in-sync
// set and failed before it sent Prepare.
func TestRecoveringReplicaReportsIncompleteLogInAnyEpoch(t *testing.T) {
	t.Parallel()
	m, _ := newTestMember(t, "a", clock.System())
	h, err := NewRecovery(m, 7, make([]byte, secretSize), executor.ProtocolState{},
		election.State{Epoch: 1, Group: election.Group{ID: 7}})
	if err != nil {
		t.Fatal(err)
	}
	h.Start(nil)
	for epoch := range uint64(3) {
		if resp := m.PreVote(&pb.PreVoteRequest{Group: 7, Epoch: epoch}); !isIncomplete(resp) ||
			resp.GetPrimaryConnected() {
			t.Errorf("PreVote(epoch %d) = %v, want an incomplete log and no primary", epoch, resp)
		}
	}
}

func TestStableReplyWaitsForPrimaryDiskSync(t *testing.T) {
	t.Parallel()
	m := newTestPrimary(t)
	w := addJournal(m)
	pr := m.primary()
	pr.state.SetDurable(0, 0)
	settle := func() { m.SetDurable(uint64(len(w.records))) }
	m.FlushJournal()
	settle()
	opening := uint64(len(w.records)) + 1
	orderTestCalls(t, m)
	if _, err := pr.state.Acknowledge("backup", 1, 5); err != nil {
		t.Fatal(err)
	}
	m.SetDurable(opening) // a client can call only once its session is stable
	if (pendingOutput{Primary: pr, session: 1, k: 5, stable: true}).isSafe() || pr.state.Stable() != 1 {
		t.Errorf("before the sync: want the reply blocked and stable point 1, got stable point %d", pr.state.Stable())
	}
	if !(pendingOutput{Primary: pr, session: 1, k: 5}).isSafe() {
		t.Error("reply at a level below Stable is blocked, want it released without a disk sync")
	}
	settle()
	settle() // the entries that arrived during the first write
	if !(pendingOutput{Primary: pr, session: 1, k: 5, stable: true}).isSafe() || pr.state.Stable() != 5 {
		t.Errorf("after the sync: want the reply released and stable point 5, got stable point %d", pr.state.Stable())
	}
	if m.writeBegan != 0 || m.Journal.HasUnwritten(pr.history()) {
		t.Error("journal writer still has pending data after the last sync")
	}
}

// A backup can receive the start of an epoch without entries after the start of a later epoch.
func TestJournalRecordsLateEpochStart(t *testing.T) {
	t.Parallel()
	m := newTestBackup(t)
	w := addJournal(m)
	late := orderstate.Start{Epoch: 2, First: 2}
	for _, s := range []orderstate.Start{{Epoch: 3, First: 5}, late} {
		if err := m.backup().state.Replay([]orderstate.Start{s}, nil, nil); err != nil {
			t.Fatal(err)
		}
		m.FlushJournal()
		m.SetDurable(uint64(len(w.records)))
	}
	var record pb.JournalRecord
	if err := proto.Unmarshal(w.records[len(w.records)-1], &record); err != nil {
		t.Fatal(err)
	}
	got := wire.StartsFromProto(record.GetStarts())
	if len(got) != 1 || got[0] != late || m.Journal.Durable().Epoch != 3 {
		t.Errorf("last record has starts %v, durable epoch %d; want %v, 3", got, m.Journal.Durable().Epoch, late)
	}
}

func isIncomplete(resp *pb.PreVoteResponse) bool {
	return membership.Standing(resp.GetStanding()).Has(membership.LogIncomplete)
}
