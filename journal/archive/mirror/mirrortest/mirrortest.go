// Package mirrortest checks that a mirror.Sink keeps its contract.
package mirrortest

import (
	"fmt"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/journal/archive/mirror"
)

// Contents reads what a sink has stored of the table "notes".
type Contents struct {
	// Rows returns each row's string field "value" by key. The number of that field varies: it is
	// the one in the row type that mirror.Batch.Tables had last.
	Rows func() map[string]string
	// History returns the key of each change in the history, oldest first. It is nil if the sink
	// keeps no history.
	History func() []string
}

// Run runs the contract tests as subtests of t, one at a time. For each it calls open, which must
// return an empty sink, and the functions that read it.
//
// The tests compare only keys and values in ASCII. They also commit other keys and values, which a
// sink may store in any way but must not refuse.
func Run(t *testing.T, open func(*testing.T) (mirror.Sink, Contents)) {
	for _, test := range []struct {
		name string
		run  func(*harness)
	}{
		{"AppliesChangesInOrder", testChanges},
		{"KeepsThePositionExactly", testPosition},
		{"ContinuesInAnotherTimeline", testOtherTimeline},
		{"RefusesABatchFromAnotherPosition", testOtherPosition},
		{"ResetReplacesAllRows", testReset},
		{"RewriteFollowsARelease", testRewrite},
		{"HistoryHasEachChangeOnce", testHistoryAfterReset},
		{"ExclusionsKeepTheHistory", testExclusions},
		{"InterruptedCommitIsAtomic", testInterruption},
		{"AcceptsAnyKeyAndRow", testUnusualValues},
	} {
		t.Run(test.name, func(t *testing.T) {
			h := &harness{t: t, tables: newTables(t, "value")}
			h.sink, h.contents = open(t)
			h.check() // the sink must start empty

			// Every test starts with these two rows.
			h.commit(h.reset(put("a", "1"), put("b", "2")))
			test.run(h)
		})
	}
}

// testChanges checks that a sink applies changes in order, even several changes of one row in one
// batch.
func testChanges(h *harness) {
	h.commit(h.batch(put("a", "3"), put("c", "4"), remove("b")))
	h.commit(h.batch(put("d", "5"), remove("d"), remove("a"), put("a", "6"), put("a", "7")))
	h.commit(h.batch(put("empty", ""))) // an empty encoding is not a deletion
}

// testPosition checks that a sink returns exactly the position that was committed.
func testPosition(h *harness) {
	h.commit(h.batch()) // an entry need not change a row

	b := h.batch()
	b.To.Entry = 1<<53 + 1 // a float64 would round it
	h.commit(b)

	// The initial state of a new group has no time.
	b = h.reset()
	b.To = mirror.Position{Timeline: "20260301T140000Z-4f1c06d4b8a3e57a-2-9", Schema: h.at.Schema}
	h.commit(b)
	h.commit(h.batch(put("a", "1")))
}

// testOtherTimeline checks that an ordinary batch can change only the timeline, as after a move of
// the archive. The rows and the history must stay.
func testOtherTimeline(h *harness) {
	h.commit(h.batch(put("a", "3")))
	stale := h.batch(put("a", "wrong"))

	move := h.batch()
	move.To = h.at
	move.To.Timeline = "20260301T160000Z-4f1c06d4b8a3e57a-1-9"
	h.commit(move)

	h.refuse(stale)
	h.commit(h.batch(put("a", "4")))
}

// testOtherPosition checks that a sink refuses a repeated batch, and a batch whose From differs
// from the sink's position in any field.
func testOtherPosition(h *harness) {
	first := h.batch(put("a", "3"))
	h.commit(first)
	h.commit(h.batch(put("a", "4")))
	h.refuse(first)

	for _, alter := range []func(*mirror.Position){
		func(p *mirror.Position) { *p = mirror.Position{} },
		func(p *mirror.Position) { p.Timeline += "0" },
		func(p *mirror.Position) { p.Entry++ },
		func(p *mirror.Position) { p.UnixMicro++ },
		func(p *mirror.Position) { p.Schema += "0" },
	} {
		for _, b := range []mirror.Batch{h.batch(put("a", "wrong")), h.reset(put("c", "wrong"))} {
			alter(&b.From)
			h.refuse(b)
		}
	}
	h.commit(h.batch(put("a", "5")))
}

// testReset checks that a reset removes the rows that it does not contain, and that a reset may
// move the position back.
func testReset(h *harness) {
	earlier := h.at
	h.commit(h.batch(put("c", "3")))
	h.commit(h.reset(put("b", "4"), put("d", "5")))

	back := h.reset()
	back.To = earlier
	h.commit(back)
}

// testRewrite checks a release that gives a field's name to another field, and its rollback. The
// rows must follow, and the history must stay as it is.
func testRewrite(h *harness) {
	// The group has written the new field before the mirror knew it.
	both := mirror.Change{Table: table, Key: "a", After: append(encode(1, "old"), encode(2, "new")...)}
	h.commit(h.batch(both))

	h.tables = newTables(h.t, "previous", "value")
	h.commit(h.rewrite("second"))
	h.commit(h.batch(mirror.Change{Table: table, Key: "c", After: encode(2, "3")}))

	h.tables = newTables(h.t, "value")
	h.commit(h.rewrite("first"))
	h.commit(h.batch(put("b", "4")))
}

// testHistoryAfterReset checks that a reset deletes exactly the changes that would be repeated.
func testHistoryAfterReset(h *harness) {
	h.commit(h.batch(put("kept", "1")))
	base := h.at

	for _, timeline := range []string{
		base.Timeline,                           // after a forced reset
		"20260301T150000Z-4f1c06d4b8a3e57a-2-9", // the same after an accepted loss
		"20260301T160000Z-4f1c06d4b8a3e57a-1-9", // the same in a moved archive
		"20260301T170000Z-0000000000000777-1-1", // after a restore, which deletes nothing
	} {
		h.commit(h.batch(put("later", "1")))
		b := h.reset(put("kept", "1"))
		b.To = base
		b.To.Timeline = timeline
		h.commit(b)
	}

	if want := 2; len(h.history) != want {
		h.t.Fatalf("Batch.Discards has left %d changes, want %d", len(h.history), want)
	}
}

// testExclusions leaves out a table's history, then the table, and then includes both again.
func testExclusions(h *harness) {
	base := h.at
	h.commit(h.batch(put("a", "3")))

	h.noHistory = map[string]bool{table: true}
	h.commit(h.rewrite("no history"))
	h.commit(h.batch(put("c", "4"), remove("b")))

	// The mirror will not deliver the history again, so even a reset must keep it.
	back := h.reset(put("a", "1"))
	back.To.Entry = base.Entry
	back.To.UnixMicro = base.UnixMicro
	h.commit(back)
	h.commit(h.batch(put("a", "3")))

	tables, rows := h.tables, h.rows
	h.tables = nil
	h.rows = nil
	h.commit(h.rewrite("no table"))

	h.tables = tables
	h.rows = rows
	h.noHistory = nil
	h.commit(h.rewrite("first"))
	h.commit(h.batch(put("d", "5")))
}

// testInterruption cancels a commit between two changes. The sink may store the whole batch or
// nothing, but not a part.
func testInterruption(h *harness) {
	const count = 2000
	for _, newBatch := range []func(...mirror.Change) mirror.Batch{h.batch, h.reset} {
		// A sink may inspect the changes in one pass, and store them in the next.
		for _, cancelAfter := range []int{count / 2, count + count/2} {
			var changes []mirror.Change
			for i := range count {
				changes = append(changes, put(fmt.Sprint("key", i), fmt.Sprint(h.at.Entry)))
			}
			h.interrupt(newBatch(changes...), cancelAfter)
		}
	}
}

// testUnusualValues checks that no key, row or principal that a client can choose makes a commit
// fail.
func testUnusualValues(h *harness) {
	var changes []mirror.Change
	for _, s := range []string{"\x00", "\xff\xfe", `'"\`, `\x00`, "\U0010ffff", strings.Repeat("\x80", 1024)} {
		changes = append(changes, put(s, s))
	}
	changes = append(changes, put("large", strings.Repeat("\x01", 4<<20)),
		mirror.Change{Table: table, Key: "malformed", After: []byte{0xff}},
		mirror.Change{Table: "undeclared", Key: "a", After: []byte{8, 1}})
	for i := range changes {
		changes[i].Principal = "\x00\xff"
	}

	for _, newBatch := range []func(...mirror.Change) mirror.Batch{h.batch, h.reset} {
		// A sink may store these values in any form, so do not compare the rows.
		b := newBatch(changes...)
		if err := h.sink.Commit(h.t.Context(), b); err != nil {
			h.t.Fatalf("a client's value has stopped the sink: %v", err)
		}
		h.at = b.To
	}

	// The sink must also be able to remove those rows. Its history keeps their keys in any form.
	h.contents.History = nil
	h.commit(h.reset(put("a", "1")))
}
