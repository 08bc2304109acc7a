package mirrortest

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal/archive/mirror"
)

const table = "notes"

// newTables returns the tables of a release whose row type has the named string fields, numbered
// from 1.
func newTables(t *testing.T, fields ...string) map[string]protoreflect.MessageType {
	note := &descriptorpb.DescriptorProto{Name: new("Note")}
	for i, name := range fields {
		note.Field = append(note.Field, &descriptorpb.FieldDescriptorProto{
			Name: new(name), Number: new(int32(i + 1)), Type: descriptorpb.FieldDescriptorProto_TYPE_STRING.Enum(),
		})
	}

	file, err := protodesc.NewFile(&descriptorpb.FileDescriptorProto{
		Name: new("note.proto"), Syntax: new("proto3"), MessageType: []*descriptorpb.DescriptorProto{note},
	}, nil)
	if err != nil {
		t.Fatal(err)
	}
	return map[string]protoreflect.MessageType{table: dynamicpb.NewMessageType(file.Messages().Get(0))}
}

// encode returns the encoding of a string field. Unlike proto.Marshal, it accepts invalid UTF-8.
func encode(number protowire.Number, value string) []byte {
	if value == "" {
		return []byte{}
	}
	return protowire.AppendString(protowire.AppendTag(nil, number, protowire.BytesType), value)
}

func put(key, value string) mirror.Change {
	return mirror.Change{Table: table, Key: understudy.Path(key), After: encode(1, value)}
}

func remove(key string) mirror.Change { return mirror.Change{Table: table, Key: understudy.Path(key)} }

// harness holds a sink, and the position, the rows and the history that the sink must have.
type harness struct {
	t        *testing.T
	sink     mirror.Sink
	contents Contents

	// The next batch gets these fields.
	tables    map[string]protoreflect.MessageType
	noHistory map[string]bool

	at      mirror.Position
	rows    map[understudy.Path][]byte
	history []pastChange
}

type pastChange struct {
	key string
	at  mirror.Position
}

// next returns the position of the next entry.
func (h *harness) next() mirror.Position {
	if h.at == (mirror.Position{}) {
		return mirror.Position{
			Timeline: "20260301T140000Z-4f1c06d4b8a3e57a-1-3", Entry: 7, UnixMicro: 1772373600123457, Schema: "first",
		}
	}

	next := h.at
	next.Entry++
	next.UnixMicro++
	return next
}

// batch returns the next batch without committing it. It fills in the fields of the changes that
// put and remove leave empty.
func (h *harness) batch(changes ...mirror.Change) mirror.Batch {
	// rows follows the changes, and so supplies the Before of each.
	rows := maps.Clone(h.rows)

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
	return mirror.Batch{From: h.at, To: to, Changes: slices.Values(changes), Tables: h.tables, NoHistory: h.noHistory}
}

// reset returns the next batch as a reset.
func (h *harness) reset(rows ...mirror.Change) mirror.Batch {
	b := h.replacement(h.next(), rows)
	b.Reset = "a test"
	return b
}

// rewrite returns a batch that writes h.rows again under another schema.
func (h *harness) rewrite(schema string) mirror.Batch {
	var rows []mirror.Change
	for key, row := range h.rows {
		rows = append(rows, mirror.Change{Table: table, Key: key, After: row})
	}

	b := h.replacement(h.at, rows)
	b.To.Schema = schema
	b.Rewrite = true
	return b
}

// replacement returns the fields that a reset and a rewrite have in common.
func (h *harness) replacement(to mirror.Position, rows []mirror.Change) mirror.Batch {
	var changes []mirror.Change
	for _, c := range rows {
		changes = append(changes, mirror.Change{Entry: to.Entry, Time: time.UnixMicro(to.UnixMicro).UTC(),
			Table: c.Table, Key: c.Key, After: c.After})
	}
	return mirror.Batch{From: h.at, To: to, Changes: slices.Values(changes), Tables: h.tables, NoHistory: h.noHistory}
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
	if b.ReplacesRows() {
		h.rows = map[understudy.Path][]byte{}
	}
	h.history = slices.DeleteFunc(h.history, func(c pastChange) bool { return b.Discards(table, c.at) })

	for c := range b.Changes {
		if c.After == nil {
			delete(h.rows, c.Key)
		} else {
			h.rows[c.Key] = c.After
		}
		if !b.ReplacesRows() && !b.NoHistory[table] {
			h.history = append(h.history, pastChange{key: string(c.Key), at: b.To})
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

// check fails the test unless the sink has the expected position, rows and history.
func (h *harness) check() {
	h.t.Helper()
	if at := h.position(); at != h.at {
		h.t.Fatalf("the position is %+v, want %+v", at, h.at)
	}

	values := map[string]string{}
	for key, row := range h.rows {
		note := h.tables[table].New()
		if err := proto.Unmarshal(row, note.Interface()); err != nil {
			h.t.Fatal(err)
		}
		values[string(key)] = note.Get(note.Descriptor().Fields().ByName("value")).String()
	}
	if got := h.contents.Rows(); !maps.Equal(got, values) {
		h.t.Fatalf("the rows are %.500s, want %.500s", fmt.Sprint(got), fmt.Sprint(values))
	}

	if h.contents.History == nil {
		return
	}
	var keys []string
	for _, c := range h.history {
		keys = append(keys, c.key)
	}
	if got := h.contents.History(); !slices.Equal(got, keys) {
		h.t.Fatalf("the history has the keys %.500s, want %.500s", fmt.Sprint(got), fmt.Sprint(keys))
	}
}

// interrupt commits a batch, and cancels the first attempt once the sink has read n changes.
func (h *harness) interrupt(whole mirror.Batch, n int) {
	ctx, cancel := context.WithCancel(h.t.Context())
	defer cancel()

	interrupted := whole
	interrupted.Changes = func(yield func(mirror.Change) bool) {
		for c := range whole.Changes {
			if !yield(c) {
				return
			}
			n--
			if n == 0 {
				cancel()
			}
		}
	}

	// A commit can return an error although the sink has stored the batch.
	err := h.sink.Commit(ctx, interrupted)
	isStored := err == nil || h.position() == whole.To
	if isStored {
		h.expect(whole)
		return
	}

	// Otherwise the sink must be unchanged, and must accept a retry.
	h.check()
	h.commit(whole)
}
