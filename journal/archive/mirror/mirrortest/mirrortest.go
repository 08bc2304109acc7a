// Package mirrortest checks that a mirror.Sink keeps its contract.
package mirrortest

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal/archive/mirror"
)

// Run runs the contract tests as subtests of t, one at a time. For each it calls open, which must
// return an empty sink, and a function that reads that sink's rows.
//
// The rows are those of the table "notes", and have the type wrapperspb.StringValue. The function
// rows returns their values by key. The tests compare only keys and values in ASCII. The tests also
// commit other keys and values, which a sink may store in any way but must not refuse.
func Run(t *testing.T, open func(*testing.T) (sink mirror.Sink, rows func() map[string]string)) {
	for _, test := range []struct {
		name string
		run  func(*harness)
	}{
		{"AppliesChangesInOrder", testChanges},
		{"KeepsThePositionExactly", testPosition},
		{"RefusesABatchFromAnotherPosition", testOtherPosition},
		{"ResetReplacesAllRows", testReset},
		{"InterruptedCommitIsAtomic", testInterruption},
		{"AcceptsAnyKeyAndRow", testUnusualValues},
	} {
		t.Run(test.name, func(t *testing.T) {
			h := &harness{t: t, want: map[string]string{}}
			h.sink, h.rows = open(t)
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
	b.To = mirror.Position{Timeline: "20260301T140000Z-4f1c06d4b8a3e57a-2-9"}
	h.commit(b)
	h.commit(h.batch(put("a", "1")))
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

// testInterruption cancels a commit between two changes. The sink may store the whole batch or
// nothing, but not a part.
func testInterruption(h *harness) {
	const count = 2000
	for _, newBatch := range []func(...mirror.Change) mirror.Batch{h.batch, h.reset} {
		var changes []mirror.Change
		for i := range count {
			changes = append(changes, put(fmt.Sprint("key", i), fmt.Sprint(h.at.Entry)))
		}

		whole := newBatch(changes...)
		interrupted := whole
		ctx, cancel := context.WithCancel(h.t.Context())
		interrupted.Changes = func(yield func(mirror.Change) bool) {
			for c := range whole.Changes {
				if !yield(c) {
					return
				}
				cancel()
			}
		}

		err := h.sink.Commit(ctx, interrupted)
		cancel()

		// A commit can return an error although the sink has stored the batch.
		isStored := err == nil || h.position() == whole.To
		if isStored {
			h.expect(whole)
			continue
		}

		// Otherwise the sink must be unchanged, and must accept a retry.
		h.check()
		h.commit(whole)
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

	// The sink must also be able to remove those rows.
	h.commit(h.reset(put("a", "1")))
}

const table = "notes"

var tables = map[string]protoreflect.MessageType{table: new(wrapperspb.StringValue).ProtoReflect().Type()}

// encode returns the encoding of a wrapperspb.StringValue. Unlike proto.Marshal, it accepts invalid
// UTF-8.
func encode(value string) []byte {
	if value == "" {
		return []byte{}
	}
	return protowire.AppendString(protowire.AppendTag(nil, 1, protowire.BytesType), value)
}

// decode is the inverse of encode.
func decode(row []byte) string {
	if len(row) == 0 {
		return ""
	}
	value, _ := protowire.ConsumeString(row[1:]) // the first byte is the field's tag
	return value
}

func put(key, value string) mirror.Change {
	return mirror.Change{Table: table, Key: understudy.Path(key), After: encode(value)}
}

func remove(key string) mirror.Change { return mirror.Change{Table: table, Key: understudy.Path(key)} }

// harness holds a sink, and the position and the rows that the sink must have.
type harness struct {
	t    *testing.T
	sink mirror.Sink
	rows func() map[string]string

	at   mirror.Position
	want map[string]string
}

// next returns the position of the next entry.
func (h *harness) next() mirror.Position {
	if h.at == (mirror.Position{}) {
		return mirror.Position{Timeline: "20260301T140000Z-4f1c06d4b8a3e57a-1-3", Entry: 7, UnixMicro: 1772373600123457}
	}
	return mirror.Position{Timeline: h.at.Timeline, Entry: h.at.Entry + 1, UnixMicro: h.at.UnixMicro + 1}
}

// batch returns the next batch without committing it. It fills in the fields of the changes that
// put and remove leave empty.
func (h *harness) batch(changes ...mirror.Change) mirror.Batch {
	// rows follows the changes, and so supplies the Before of each.
	rows := map[understudy.Path][]byte{}
	for key, value := range h.want {
		rows[understudy.Path(key)] = encode(value)
	}

	to := h.next()
	changes = slices.Clone(changes)
	for i := range changes {
		c := &changes[i]
		c.Entry = to.Entry
		c.Call = to.Entry
		c.Time = time.UnixMicro(to.UnixMicro).UTC()
		c.Method = "/notes.Notes/Edit"
		if c.Table == table {
			c.Before = rows[c.Key]
			rows[c.Key] = c.After
		}
	}
	return mirror.Batch{From: h.at, To: to, Changes: slices.Values(changes), Tables: tables}
}

// reset returns the next batch as a reset.
func (h *harness) reset(rows ...mirror.Change) mirror.Batch {
	to := h.next()
	var changes []mirror.Change
	for _, c := range rows {
		changes = append(changes, mirror.Change{Entry: to.Entry, Time: time.UnixMicro(to.UnixMicro).UTC(),
			Table: c.Table, Key: c.Key, After: c.After})
	}
	return mirror.Batch{From: h.at, To: to, Reset: "a test", Changes: slices.Values(changes), Tables: tables}
}

// commit commits b, and checks that the sink has stored it.
func (h *harness) commit(b mirror.Batch) {
	h.t.Helper()
	if err := h.sink.Commit(h.t.Context(), b); err != nil {
		h.t.Fatalf("commit from %+v to %+v: %v", b.From, b.To, err)
	}
	h.expect(b)
}

// expect applies b to the expected state, and checks that the sink has that state.
func (h *harness) expect(b mirror.Batch) {
	h.t.Helper()
	if b.Reset != "" {
		clear(h.want)
	}
	for c := range b.Changes {
		if c.After == nil {
			delete(h.want, string(c.Key))
		} else {
			h.want[string(c.Key)] = decode(c.After)
		}
	}
	h.at = b.To
	h.check()
}

// refuse checks that committing b fails, and leaves the sink unchanged.
func (h *harness) refuse(b mirror.Batch) {
	h.t.Helper()
	if err := h.sink.Commit(h.t.Context(), b); err == nil {
		h.t.Fatalf("the sink is at %+v, but has accepted a batch from %+v", h.at, b.From)
	}
	h.check()
}

func (h *harness) position() mirror.Position {
	h.t.Helper()
	at, err := h.sink.Position(h.t.Context())
	if err != nil {
		h.t.Fatalf("read the position: %v", err)
	}
	return at
}

// check fails the test unless the sink has the expected position and rows.
func (h *harness) check() {
	h.t.Helper()
	if at := h.position(); at != h.at {
		h.t.Fatalf("the position is %+v, want %+v", at, h.at)
	}
	if got := h.rows(); !maps.Equal(got, h.want) {
		h.t.Fatalf("the rows are %.500s, want %.500s", fmt.Sprint(got), fmt.Sprint(h.want))
	}
}
