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
// returns their values by key. The tests compare only keys and values in ASCII. They also commit
// others, which a sink may store in any way but must not refuse.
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
			h.check()
			h.commit(h.reset(put("a", "1"), put("b", "2")))
			test.run(h)
		})
	}
}

func testChanges(h *harness) {
	h.commit(h.batch(put("a", "3"), put("c", "4"), remove("b")))
	h.commit(h.batch(put("d", "5"), remove("d"), remove("a"), put("a", "6"), put("a", "7")))
	h.commit(h.batch(put("empty", ""))) // its encoding is empty, but it is no deletion
}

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

func testReset(h *harness) {
	earlier := h.at
	h.commit(h.batch(put("c", "3")))
	h.commit(h.reset(put("b", "4"), put("d", "5")))

	back := h.reset()
	back.To = earlier
	h.commit(back)
}

// testInterruption cancels a commit between two changes. The sink may complete it or not.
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
		if err == nil || h.position() == whole.To {
			h.expect(whole)
			continue
		}
		h.check()
		h.commit(whole)
	}
}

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
		b := newBatch(changes...)
		if err := h.sink.Commit(h.t.Context(), b); err != nil {
			h.t.Fatalf("a client's value has stopped the sink: %v", err)
		}
		h.at = b.To
	}
	h.commit(h.reset(put("a", "1")))
}

const table = "notes"

var tables = map[string]protoreflect.MessageType{table: new(wrapperspb.StringValue).ProtoReflect().Type()}

// encode returns a wrapperspb.StringValue. Unlike proto.Marshal, it accepts invalid UTF-8.
func encode(value string) []byte {
	if value == "" {
		return []byte{}
	}
	return protowire.AppendString(protowire.AppendTag(nil, 1, protowire.BytesType), value)
}

func decode(row []byte) string {
	if len(row) == 0 {
		return ""
	}
	value, _ := protowire.ConsumeString(row[1:])
	return value
}

func put(key, value string) mirror.Change {
	return mirror.Change{Table: table, Key: understudy.Path(key), After: encode(value)}
}

func remove(key string) mirror.Change { return mirror.Change{Table: table, Key: understudy.Path(key)} }

// harness holds a sink, and the state that it must have.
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

// batch returns the next batch, and fills in the other fields of its changes.
func (h *harness) batch(changes ...mirror.Change) mirror.Batch {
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

func (h *harness) commit(b mirror.Batch) {
	h.t.Helper()
	if err := h.sink.Commit(h.t.Context(), b); err != nil {
		h.t.Fatalf("commit from %+v to %+v: %v", b.From, b.To, err)
	}
	h.expect(b)
}

// expect checks that the sink has stored b.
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

func (h *harness) check() {
	h.t.Helper()
	if at := h.position(); at != h.at {
		h.t.Fatalf("the position is %+v, want %+v", at, h.at)
	}
	if got := h.rows(); !maps.Equal(got, h.want) {
		h.t.Fatalf("the rows are %.500s, want %.500s", fmt.Sprint(got), fmt.Sprint(h.want))
	}
}
