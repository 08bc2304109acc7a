package postgres

import (
	"bytes"
	"encoding/hex"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"
	"google.golang.org/protobuf/types/known/anypb"
	_ "google.golang.org/protobuf/types/known/durationpb"
	_ "google.golang.org/protobuf/types/known/structpb"
	_ "google.golang.org/protobuf/types/known/timestamppb"
	_ "google.golang.org/protobuf/types/known/typepb"
	_ "google.golang.org/protobuf/types/known/wrapperspb"
)

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

var allFields = []string{
	"cents int64", "key string", "time .google.protobuf.Timestamp", "ttl .google.protobuf.Duration", "data bytes",
	"ratio double", "on bool", "kind .google.protobuf.Field.Kind", "tags []string",
	"limit .google.protobuf.UInt32Value", "detail .google.protobuf.Any", "child .Row", "children [].Row",
	"extra .google.protobuf.Struct",
}

// newRowType returns a message whose fields are given as "name type", and numbered from 1.
func newRowType(t testing.TB, fields ...string) protoreflect.MessageType {
	text := `name: "row.proto" syntax: "proto3" `
	for _, file := range []string{"any", "duration", "struct", "timestamp", "type", "wrappers"} {
		text += `dependency: "google/protobuf/` + file + `.proto" `
	}

	text += `message_type { name: "Row" `
	for i, field := range fields {
		name, kind, _ := strings.Cut(field, " ")
		label := "LABEL_OPTIONAL"
		kind, isList := strings.CutPrefix(kind, "[]")
		if isList {
			label = "LABEL_REPEATED"
		}
		typeText := "type: TYPE_" + strings.ToUpper(kind)
		if kind[0] == '.' {
			typeText = fmt.Sprintf("type_name: %q", kind)
		}
		text += fmt.Sprintf(`field { name: %q number: %d label: %s %s } `, name, i+1, label, typeText)
	}

	file := new(descriptorpb.FileDescriptorProto)
	check(t, prototext.Unmarshal([]byte(text+"}"), file))
	described, err := protodesc.NewFile(file, protoregistry.GlobalFiles)
	check(t, err)
	return dynamicpb.NewMessageType(described.Messages().Get(0))
}

func parseRow(t testing.TB, rowType protoreflect.MessageType, text string) []byte {
	m := rowType.New().Interface()
	check(t, prototext.Unmarshal([]byte(text), m))
	row, err := proto.Marshal(m)
	check(t, err)
	return row
}

func appendField(row []byte, rowType protoreflect.MessageType, name protoreflect.Name, value []byte) []byte {
	number := rowType.Descriptor().Fields().ByName(name).Number()
	return protowire.AppendBytes(protowire.AppendTag(row, number, protowire.BytesType), value)
}

// unusualRows returns rows that protojson or jsonb cannot hold.
func unusualRows(t testing.TB, rowType protoreflect.MessageType) (rows [][]byte) {
	for _, text := range []string{
		`key: "a\x00\\u0000"`, `time {seconds: -99999999999}`, `ttl {seconds: 1 nanos: -1}`,
		`detail {type_url: "unknown" value: "x"}`, `extra {fields {key: "a" value {}}}`,
		`extra {fields {key: "\x00" value {number_value: 1e308}}}`,
	} {
		rows = append(rows, parseRow(t, rowType, text))
	}

	var deep []byte
	for range 12_000 {
		deep = appendField(nil, rowType, "child", deep)
	}

	nested := new(anypb.Any)
	for range 1000 {
		var err error
		nested, err = anypb.New(nested)
		check(t, err)
	}
	encoded, err := proto.Marshal(nested)
	check(t, err)

	wide := bytes.Repeat(appendField(nil, rowType, "children", nil), 170_000)
	unknown := protowire.AppendVarint(protowire.AppendTag(nil, 99, protowire.VarintType), 1)
	return append(rows, deep, appendField(nil, rowType, "detail", encoded), wide, unknown,
		appendField(nil, rowType, "key", []byte{0xff}), []byte{0xff})
}

// withCents returns a row whose field cents is 7, unless fields replaces that.
func withCents(fields []byte) []byte { return append([]byte{1 << 3, 7}, fields...) }

func fromText(t testing.TB, stored string) string {
	digits, isEncoded := strings.CutPrefix(stored, `\x`)
	if !isEncoded {
		return stored
	}
	decoded, err := hex.DecodeString(digits)
	check(t, err)
	return string(decoded)
}

func TestUnusualFieldIsOmittedAlone(t *testing.T) {
	t.Parallel()
	rowType := newRowType(t, allFields...)
	format := newPlan(newTable("bank", "rows"), rowType, true).format
	for i, fields := range unusualRows(t, rowType) {
		row := withCents(fields)
		values := format.appendValues(nil, row, pageSpace)

		raw, _ := values[len(values)-1].([]byte)
		text := fmt.Sprint(values[:len(values)-1])
		if values[0] != int64(7) || !bytes.Equal(raw, row) || len(text) > 1000 {
			t.Errorf("row %d has the values %.300s and %d raw bytes", i, text, len(raw))
		}
	}
}

func TestColumnNamesFollowTheLastRelease(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("n", 58)
	for _, c := range []struct {
		releases []string // the fields of each
		want     string   // the columns, by field number and type
	}{
		{[]string{"a bool,b bool", "b bool,a bool"}, "b a"},
		{[]string{"a bool,b bool", "b bool"}, "b b_2"},
		{[]string{"a bool,b bool", "b bool", "a bool,b bool"}, "a b"},
		{[]string{"a .google.protobuf.Field.Kind", "a int32"}, "a a_1"},
		{[]string{"xmin bool,xmin_1 bool,_key bool,raw bool,_raw bool"}, "xmin_1_2 xmin_1 _key_3 raw _raw_5"},
		{[]string{"a bool,_old_a bool"}, "a _old_a_2"},
		{[]string{long + "a bool," + long + "b bool"}, long + "a " + long[:56] + "_2"},
	} {
		table := newTable("bank", "rows")
		for _, release := range c.releases {
			fields := fieldsOf(newRowType(t, strings.Split(release, ",")...))
			table.columns = nameColumns(table, fields)
			again, kept := nameColumns(table, fields), nameColumns(table, nil)
			if !maps.Equal(again, table.columns) || !maps.Equal(kept, table.columns) {
				t.Errorf("%q: the names %v are not stable", c.releases, table.columns)
			}
		}

		var names []string
		for _, id := range slices.SortedFunc(maps.Keys(table.columns), columnID.compare) {
			names = append(names, table.columns[id])
		}
		if got := strings.Join(names, " "); got != c.want {
			t.Errorf("%q: got the columns %q, want %q", c.releases, got, c.want)
		}
	}
}

func TestOnlyTheCharacterZeroIsReplaced(t *testing.T) {
	t.Parallel()
	value := []byte(`"\u0000 \\u0000 \\\u0000"`)
	if want := `"\ufffd \\u0000 \\\ufffd"`; !replaceZeros(value) || string(value) != want {
		t.Errorf("got %s, want %s", value, want)
	}
}

func TestDifferentKeysStayDifferent(t *testing.T) {
	t.Parallel()
	for _, key := range []string{"ada", "\x00", "\xff", `\xff`, `\x`} {
		if got := fromText(t, toText(key)); got != key {
			t.Errorf("%q is read back as %q", key, got)
		}
	}
}

func TestOpenDoesNotRevealThePassword(t *testing.T) {
	t.Parallel()
	if _, err := Open("postgres://ada:se@cret%zz@host:x/db", "bank", ""); err == nil ||
		strings.Contains(err.Error(), "cret") {
		t.Errorf("got %v", err)
	}
}
