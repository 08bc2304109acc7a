// Package journaltest is a conformance suite for implementations of journal.Journal. Use [Run] for
// the contract and [Workload] for crash tests. No test sleeps.
//
//	func TestConformance(t *testing.T) {
//		journaltest.Run(t, func(t *testing.T) journaltest.Storage { … })
//	}
package journaltest

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/understudy-rpc/understudy/journal"
)

// Storage is the backing store of the journal under test.
type Storage struct {
	// Open opens the journal, or reopens it after Close.
	Open func() (journal.Journal, error)
	// Volatile is set if the journal stores nothing, so that it always loads as empty.
	Volatile bool
}

var owner = journal.Owner{Group: 7, Service: "greeter", Replica: "a", Secret: []byte("secret")}

// Run runs the conformance tests. It calls newStorage once per subtest for an empty Storage.
func Run(t *testing.T, newStorage func(t *testing.T) Storage) {
	for _, c := range []struct {
		claim string
		f     func(t *testing.T, h *harness)
	}{
		{"new journal is empty", testEmpty},
		{"records survive reopening", testReopen},
		{"records are in the order of their numbers", testOrder},
		{"WaitDurable returns the durable record number", testWaitDurable},
		{"WaitDurable ends on cancellation and on Close", testWaitDurableEnds},
		{"Synced covers the records of a closed journal", testSynced},
		{"Reset replaces the state", testReset},
		{"Commit discards the covered records", testCommit},
		{"reading records after Commit yields no gap", testReadAfterCommit},
		{"checkpoint is readable before Commit", testReadCheckpoint},
		{"uncommitted checkpoint changes nothing", testDiscardCheckpoint},
		{"checkpoint started before Reset cannot be committed", testStaleCheckpoint},
		{"AddIncarnation keeps the records", testAddIncarnation},
		{"SetAside leaves the journal unchanged", testSetAside},
		{"different owner is rejected", testOtherOwner},
		{"closed journal returns errors", testClosed},
		{"random workload survives reopening", testLongWorkload},
	} {
		t.Run(c.claim, func(t *testing.T) {
			h := &harness{T: t, Storage: newStorage(t)}
			h.open()
			defer func() { _ = h.j.Close() }()
			c.f(t, h)
		})
	}
}

type harness struct {
	*testing.T
	Storage
	j journal.Journal
}

func (h *harness) open() {
	h.Helper()
	j, err := h.Open()
	h.ok(err)
	h.j = j
}

// reopen closes and reopens the journal, and returns its contents.
func (h *harness) reopen() content {
	h.Helper()
	h.ok(h.j.Close())
	h.open()
	return h.load()
}

func (h *harness) load() content {
	h.Helper()
	p, err := h.j.Load()
	h.ok(err)
	c, err := read(p)
	h.ok(err)
	return c
}

func (h *harness) ok(err error) {
	h.Helper()
	if err != nil {
		h.Fatal(err)
	}
}

// expect checks the journal's contents. A volatile journal must be empty instead.
func (h *harness) expect(got content, incarnations []uint64, checkpoint string, records ...string) {
	h.Helper()
	if h.Volatile {
		incarnations = nil
		checkpoint = ""
		records = nil
	}
	if !slices.Equal(got.incarnations, incarnations) || string(got.checkpoint) != checkpoint ||
		!slices.Equal(got.records, records) {
		h.Errorf("got incarnations %v, checkpoint %q, records %q; want %v, %q, %q", got.incarnations, got.checkpoint,
			got.records, incarnations, checkpoint, records)
	}
}

func (h *harness) checkpoint(state string) journal.CheckpointWriter {
	h.Helper()
	c, err := writeCheckpoint(h.j, []byte(state))
	h.ok(err)
	return c
}

func testEmpty(t *testing.T, h *harness) {
	p, err := h.j.Load()
	h.ok(err)
	if !p.IsEmpty() || p.Owner.Group != 0 || p.Corrupt != nil {
		t.Errorf("Load = %+v, want empty contents", p)
	}
}

func testReopen(_ *testing.T, h *harness) {
	h.ok(h.j.Reset(owner, 1, nil))
	h.j.Append([]byte("x"))
	h.j.Append([]byte("in "), nil, []byte("parts"))
	h.expect(h.load(), []uint64{1}, "", "x", "in parts")
	h.expect(h.reopen(), []uint64{1}, "", "x", "in parts")
	h.j.Append([]byte("z"))
	h.expect(h.reopen(), []uint64{1}, "", "x", "in parts", "z")
}

func testOrder(t *testing.T, h *harness) {
	h.ok(h.j.Reset(owner, 1, nil))
	var mu sync.Mutex
	numbers := map[string]uint64{}
	var wg sync.WaitGroup
	for _, writer := range []string{"a", "b", "c", "d"} {
		wg.Go(func() {
			for i := range 100 {
				record := writer + strings.Repeat("x", i)
				n := h.j.Append([]byte(record))
				if i%2 == 0 {
					h.j.RequestSync()
				}
				mu.Lock()
				numbers[record] = n
				mu.Unlock()
			}
		})
	}
	wg.Wait()
	got := h.reopen()
	if len(got.records) != 400 && !h.Volatile {
		t.Errorf("got %d records, want 400", len(got.records))
	}
	for last := uint64(0); len(got.records) > 0; got.records = got.records[1:] {
		n := numbers[got.records[0]]
		if n <= last {
			t.Fatalf("record %d comes after record %d", n, last)
		}
		last = n
	}
}

func testWaitDurable(t *testing.T, h *harness) {
	h.ok(h.j.Reset(owner, 1, nil))
	n := h.j.Append([]byte("x"))
	h.j.RequestSync()
	upTo, err := h.j.WaitDurable(t.Context(), n-1)
	h.ok(err)
	if upTo != n {
		t.Errorf("durable up to %d, want %d", upTo, n)
	}
	later := make(chan uint64)
	go func() {
		upTo, _ := h.j.WaitDurable(t.Context(), n)
		later <- upTo
	}()
	next := h.j.Append([]byte("y")) // becomes durable without RequestSync
	if upTo := <-later; upTo != next {
		t.Errorf("durable up to %d, want %d", upTo, next)
	}
}

func testWaitDurableEnds(t *testing.T, h *harness) {
	h.ok(h.j.Reset(owner, 1, nil))
	n := h.j.Append([]byte("x"))
	cause := errors.New("canceled by the test")
	ctx, cancel := context.WithCancelCause(t.Context())
	cancel(cause)
	if _, err := h.j.WaitDurable(ctx, n+1); !errors.Is(err, cause) {
		t.Errorf("WaitDurable = %v, want %v", err, cause)
	}
	done := make(chan error)
	go func() {
		_, err := h.j.WaitDurable(t.Context(), n+1)
		done <- err
	}()
	h.ok(h.j.Close())
	if err := <-done; err == nil {
		t.Error("WaitDurable succeeded after Close, want an error")
	}
	h.open()
}

func testReset(_ *testing.T, h *harness) {
	h.ok(h.j.Reset(owner, 1, nil))
	h.j.Append([]byte("x"))
	c := h.checkpoint("state")
	h.ok(h.j.Reset(owner, 2, c))
	h.ok(c.Close())
	h.j.Append([]byte("y"))
	h.expect(h.load(), []uint64{2}, "state", "y")
	h.expect(h.reopen(), []uint64{2}, "state", "y")
	h.ok(h.j.Reset(owner, 3, nil))
	h.expect(h.reopen(), []uint64{3}, "")
}

func testCommit(_ *testing.T, h *harness) {
	h.ok(h.j.Reset(owner, 1, nil))
	h.j.Append([]byte("x"))
	n := h.j.Append([]byte("y"))
	h.j.Append([]byte("z"))
	c := h.checkpoint("state")
	h.ok(c.Commit(n))
	h.ok(c.Close())
	h.expect(h.load(), []uint64{1}, "state", "z")
	h.expect(h.reopen(), []uint64{1}, "state", "z")
	last := h.j.Append([]byte("w"))
	c = h.checkpoint("next")
	h.ok(c.Commit(last))
	h.ok(c.Close())
	h.expect(h.reopen(), []uint64{1}, "next")
}

func testReadAfterCommit(_ *testing.T, h *harness) {
	h.ok(h.j.Reset(owner, 1, nil))
	all := []string{"one", "two", "three"}
	h.j.Append([]byte(all[0]))
	upTo := h.j.Append([]byte(all[1]))
	h.j.Append([]byte(all[2]))
	p, err := h.j.Load()
	h.ok(err)
	c := h.checkpoint("after two")
	h.ok(c.Commit(upTo))
	h.ok(c.Close())
	if got, err := read(p); err == nil && !h.Volatile && !slices.Equal(got.records, all) &&
		!slices.Equal(got.records, all[2:]) {
		h.Errorf("records = %q, want all of them or those after the checkpoint", got.records)
	}
}

func testReadCheckpoint(t *testing.T, h *harness) {
	h.ok(h.j.Reset(owner, 1, nil))
	c := h.checkpoint("some")
	f, err := c.Read()
	h.ok(err)
	got, err := readFile(f)
	h.ok(err)
	if string(got) != "some" {
		t.Errorf("read %q, want %q", got, "some")
	}
	_, err = c.Write([]byte("thing"))
	h.ok(err)
	f, err = c.Read()
	h.ok(err)
	h.ok(c.Close())
	got, err = readFile(f)
	h.ok(err)
	if string(got) != "something" {
		t.Errorf("read %q, want %q", got, "something")
	}
}

func testDiscardCheckpoint(_ *testing.T, h *harness) {
	h.ok(h.j.Reset(owner, 1, nil))
	c := h.checkpoint("state")
	h.ok(c.Commit(0))
	h.ok(c.Close())
	h.j.Append([]byte("x"))
	h.ok(h.checkpoint("other").Close())
	h.expect(h.reopen(), []uint64{1}, "state", "x")
}

func testStaleCheckpoint(t *testing.T, h *harness) {
	if h.Volatile {
		t.Skip("a volatile journal has no state")
	}
	h.ok(h.j.Reset(owner, 1, nil))
	late := h.checkpoint("late")
	h.ok(h.j.Reset(owner, 2, nil))
	if err := late.Commit(0); err == nil {
		t.Error("Commit succeeded after Reset, want an error")
	}
	h.ok(late.Close())
	h.expect(h.reopen(), []uint64{2}, "")
}

func testSynced(t *testing.T, h *harness) {
	h.ok(h.j.Reset(owner, 1, nil))
	before := h.j.Synced()
	number := h.j.Append([]byte("x"))
	if before >= number {
		t.Errorf("Synced = %d before record %d was appended", before, number)
	}

	h.ok(h.j.Close())
	if got := h.j.Synced(); got < number && !h.Volatile {
		t.Errorf("Synced = %d after Close, want at least %d", got, number)
	}
}

func testAddIncarnation(t *testing.T, h *harness) {
	if err := h.j.AddIncarnation(1); err == nil && !h.Volatile {
		t.Error("AddIncarnation succeeded on an empty journal, want an error")
	}
	h.ok(h.j.Reset(owner, 1, nil))
	h.j.Append([]byte("x"))
	h.ok(h.j.AddIncarnation(2))
	h.ok(h.j.AddIncarnation(2)) // not listed twice
	h.j.Append([]byte("y"))
	h.expect(h.reopen(), []uint64{1, 2}, "", "x", "y")
}

func testOtherOwner(t *testing.T, h *harness) {
	if h.Volatile {
		t.Skip("a volatile journal has no owner")
	}
	h.ok(h.j.Reset(owner, 1, nil))
	h.j.Append([]byte("x"))
	h.expect(h.reopen(), []uint64{1}, "", "x")
	for _, other := range []journal.Owner{
		{Group: 8, Service: owner.Service, Replica: owner.Replica},
		{Group: owner.Group, Service: owner.Service, Replica: "b"},
	} {
		err := h.j.Reset(other, 2, nil)
		if e := (*journal.OwnerError)(nil); !errors.As(err, &e) || e.Has.String() != owner.String() ||
			e.Wants.String() != other.String() {
			t.Errorf("Reset by %v on the journal of %v = %v, want an OwnerError", other, owner, err)
		}
	}
	h.expect(h.reopen(), []uint64{1}, "", "x")
	p, err := h.j.Load()
	h.ok(err)
	if p.Owner.String() != owner.String() || string(p.Owner.Secret) != string(owner.Secret) {
		t.Errorf("Owner = %v, want %v", p.Owner, owner)
	}
}

func testClosed(t *testing.T, h *harness) {
	h.ok(h.j.Reset(owner, 1, nil))
	h.ok(h.j.Close())
	h.ok(h.j.Close())
	h.j.Append([]byte("x"))
	h.j.RequestSync()
	if err := h.j.Reset(owner, 2, nil); err == nil {
		t.Error("Reset succeeded after Close")
	}
	if err := h.j.AddIncarnation(2); err == nil {
		t.Error("AddIncarnation succeeded after Close")
	}
	if _, err := h.j.NewCheckpoint(); err == nil {
		t.Error("NewCheckpoint succeeded after Close")
	}
	h.open()
	h.expect(h.load(), []uint64{1}, "")
}

func testLongWorkload(_ *testing.T, h *harness) {
	workload := NewWorkload(owner, 1)
	for range 5 {
		h.ok(workload.Play(h.j, 40))
		h.ok(h.j.Close())
		h.open()
		if h.Volatile {
			workload = NewWorkload(owner, 1)
			continue
		}
		p, err := h.j.Load()
		h.ok(err)
		h.ok(workload.Check(p, len(workload.states)-1))
	}
}

func testSetAside(_ *testing.T, h *harness) {
	h.ok(h.j.Reset(owner, 1, nil))
	h.j.Append([]byte("before"))
	_, err := h.j.SetAside(1)
	h.ok(err)
	h.j.Append([]byte("after"))
	h.expect(h.reopen(), []uint64{1}, "", "before", "after")
}
