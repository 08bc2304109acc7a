package tables_test

import (
	"bytes"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/understudy-rpc/understudy/internal/schema"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func TestPutReplacesAnUnknownMemberOfAOneof(t *testing.T) {
	c := tables.NewCatalog()
	_ = c.AddTable("lists", new(structpb.ListValue).ProtoReflect().Type())
	release := schema.Describe(c.Tables)
	later := schema.Describe(c.Tables)
	later.Tables[0].Fields = append(later.Tables[0].Fields,
		&pb.FieldSchema{Path: "1.20", Type: "bool", Oneof: "google.protobuf.Value.kind"})
	db := tables.New(c)
	db.SetUnknownMembers(schema.UnknownMembers(schema.Merge(later, release), release))
	field := func(n protowire.Number) []byte { return append(protowire.AppendTag(nil, n, protowire.VarintType), 1) }
	both := append(field(20), field(21)...)
	list := &structpb.ListValue{Values: []*structpb.Value{structpb.NewBoolValue(true), {}}}
	for _, v := range list.Values {
		v.ProtoReflect().SetUnknown(both)
	}
	tx := db.Begin(wire.Protocol, nil)
	tx.Put("lists", "a", list)
	tx.Get("lists", "a", list)
	for i, want := range [][]byte{field(21), both} {
		if got := list.Values[i].ProtoReflect().GetUnknown(); !bytes.Equal(got, want) {
			t.Errorf("value %d has the unknown fields %x, want %x", i, got, want)
		}
	}
}
