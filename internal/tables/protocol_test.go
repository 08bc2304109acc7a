package tables

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/format"
)

func TestCostOfATTLFollowsItsLastWrite(t *testing.T) {
	const earlier, short = format.ShortTTLProtocol - 1, format.ShortTTLProtocol
	key := strings.Repeat("k", 30)
	now := time.Unix(1e9, 0)
	db := New(indexedCatalog(t))

	for i, step := range []struct {
		protocol uint32
		want     int
	}{{earlier, 508}, {earlier, 508}, {short, 195}, {earlier, 195}} {
		tx := db.Begin(step.protocol, []string{key})
		tx.Put("plain", key, text(""))
		tx.SetTTL("plain", key, NewTimer(now, now.Add(time.Duration(i)*time.Hour)))
		must(t, db.Apply(tx.TakeWrites()))
		if got := db.Footprint(); got != step.want {
			t.Errorf("after write %d, with protocol %d, the footprint is %d, want %d", i, step.protocol, got, step.want)
		}

		row := Row{TTLTable, ttlKey("plain", key), db.Get(TTLTable, ttlKey("plain", key))}
		if keys := KeysOf(row, DecodeTimer(row.Value)); len(keys) != 1 || string(keys[0]) != key {
			t.Errorf("after write %d, the TTL holds %q, want the key of its row", i, keys)
		}
	}
}

func TestRowThatCannotBeReadIsRefusedOrCanBeDeleted(t *testing.T) {
	deep := new(structpb.Value)
	for range format.MaxRowDepth / 2 {
		deep = structpb.NewListValue(&structpb.ListValue{Values: []*structpb.Value{deep}})
	}
	catalog, err := Declare(DeclareFunc(func(c *Catalog) error { return c.AddTable("t", deep.ProtoReflect().Type()) }))
	must(t, err)
	db := New(catalog)

	tx := db.Begin(format.RowDepthProtocol, nil)
	tx.Put("t", "a", deep)
	if status.Code(tx.Err()) != codes.InvalidArgument {
		t.Errorf("Put has failed with %v, want InvalidArgument", tx.Err())
	}

	// The entries of an earlier protocol keep their effect.
	tx = db.Begin(format.RowDepthProtocol-1, nil)
	tx.Put("t", "a", deep)
	must(t, tx.Err())
	must(t, db.Apply(tx.TakeWrites()))

	tx = db.Begin(format.RowDepthProtocol, nil)
	tx.Get("t", "a", new(structpb.Value))
	if !strings.Contains(status.Convert(tx.Err()).Message(), "delete the row") {
		t.Errorf("Get has failed with %v, want the remedy", tx.Err())
	}

	tx = db.Begin(format.RowDepthProtocol, nil)
	tx.Delete("t", "a")
	must(t, db.Apply(tx.TakeWrites()))
	if db.Footprint() != 0 {
		t.Errorf("the footprint is %d after the deletion", db.Footprint())
	}
}

// An idempotency record stores the text of the error, so protocol 2 must keep it. A row of another
// type must never get the advice to delete it, because a rollback makes it readable again.
func TestOnlyADeepRowIsReportedAsOne(t *testing.T) {
	deep := new(structpb.Value)
	for range format.MaxRowDepth / 2 {
		deep = structpb.NewListValue(&structpb.ListValue{Values: []*structpb.Value{deep}})
	}

	// Field 1 of a Struct is a message, and this text is no valid encoding of one.
	text := wrapperspb.String(strings.Repeat("o", 4*format.MaxRowDepth))

	for name, tt := range map[string]struct {
		stored, read proto.Message
		protocol     uint32
	}{
		"deep row, earlier protocol":     {deep, new(structpb.Value), format.RowDepthProtocol - 1},
		"another type, earlier protocol": {text, new(structpb.Struct), format.RowDepthProtocol - 1},
		"another type":                   {text, new(structpb.Struct), format.RowDepthProtocol},
	} {
		rowType := tt.read.ProtoReflect().Type()
		catalog, err := Declare(DeclareFunc(func(c *Catalog) error { return c.AddTable("t", rowType) }))
		must(t, err)
		db := New(catalog)
		value, err := proto.Marshal(tt.stored)
		must(t, err)
		must(t, db.Apply(Row{"t", "a", value}.Writes()))

		tx := db.Begin(tt.protocol, nil)
		tx.Get("t", "a", tt.read)
		if !strings.Contains(status.Convert(tx.Err()).Message(), "roll back the release") {
			t.Errorf("%s: Get has failed with %v, want the advice to roll back", name, tx.Err())
		}
	}
}
