//go:build postgres

package postgres

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"
)

// The model of the random test computes the expected columns without the sink's conversions.

// modelKinds has the declaration and the SQL type of each kind of field.
var modelKinds = map[string]struct{ declaration, sqlType string }{
	"int64":  {"type: TYPE_INT64", "bigint"},
	"int32":  {"type: TYPE_INT32", "integer"},
	"bool":   {"type: TYPE_BOOL", "boolean"},
	"string": {"type: TYPE_STRING", "text"},
	"enum":   {`type_name: ".State"`, "text"},
	"list":   {`type_name: ".State" label: LABEL_REPEATED`, "jsonb"},
	"nested": {`type_name: ".Nested"`, "jsonb"},
}

// kindOf returns the kind with which a field number is first declared. The group would refuse a
// release that changes it, except between enum and int32.
func kindOf(number int) string {
	kinds := []string{"string", "int64", "enum", "nested", "list", "bool", "int32"}
	return kinds[number%len(kinds)]
}

const maxModelNumber = 10

type modelField struct {
	number     int
	name, kind string
}

// column identifies the field's column, as the catalog does.
func (f modelField) column() string { return fmt.Sprint(f.number, ":", modelKinds[f.kind].sqlType) }

// modelRelease is a row type.
type modelRelease struct {
	fields []modelField // sorted by number
	state  string       // the name of the enum's value 1
	inner  string       // the name of the nested message's field
}

// bridgeRelease declares every number under a name that no other release has. A group refuses a
// release that swaps names or reuses a number, but accepts it as two renamings by way of this one.
// The mirror skips the bridge, and so still meets those changes in one step.
func bridgeRelease() modelRelease {
	r := modelRelease{state: "BRIDGE", inner: "bridge"}
	for number := 1; number <= maxModelNumber; number++ {
		// An int32 may have been an enum, whose values need the bridge's names too.
		kind := kindOf(number)
		if kind == "int32" {
			kind = "enum"
		}
		r.fields = append(r.fields, modelField{number, fmt.Sprint("bridge", number), kind})
	}
	return r
}

// draw returns r with one random change. The few names are often reused.
func (r modelRelease) draw(random *rand.Rand) modelRelease {
	r.fields = slices.Clone(r.fields)
	i := random.IntN(len(r.fields))
	number := 1 + random.IntN(maxModelNumber)
	name := []string{"a", "b", "c", "d", "e", "a_1", "b_2", "select"}[random.IntN(8)]
	owner := slices.IndexFunc(r.fields, func(f modelField) bool { return f.name == name })

	switch random.IntN(7) {
	case 0, 1: // add a field, which replaces those with its name or its number
		r.fields = slices.DeleteFunc(r.fields, func(f modelField) bool { return f.name == name || f.number == number })
		r.fields = append(r.fields, modelField{number, name, kindOf(number)})
		slices.SortFunc(r.fields, func(a, b modelField) int { return a.number - b.number })
	case 2: // rename a field, or swap two names
		if owner >= 0 {
			r.fields[owner].name = r.fields[i].name
		}
		r.fields[i].name = name
	case 3:
		if len(r.fields) > 1 {
			r.fields = slices.Delete(r.fields, i, i+1)
		}
	case 4:
		for i, f := range r.fields {
			if other, ok := map[string]string{"enum": "int32", "int32": "enum"}[f.kind]; ok {
				r.fields[i].kind = other
			}
		}
	case 5:
		r.state = strings.ToUpper(name)
	case 6:
		r.inner = name
	}
	return r
}

func (r modelRelease) rowType(t testing.TB) protoreflect.MessageType {
	var fields strings.Builder
	for _, f := range r.fields {
		fmt.Fprintf(&fields, "field {number: %d name: %q %s}", f.number, f.name, modelKinds[f.kind].declaration)
	}

	file := new(descriptorpb.FileDescriptorProto)
	check(t, prototext.Unmarshal(fmt.Appendf(nil, `name: "row.proto" syntax: "proto3"
		message_type {name: "Row" %s}
		message_type {name: "Nested" field {number: 1 name: %q type: TYPE_INT32}}
		enum_type {name: "State" value {name: "NEW" number: 0} value {name: %q number: 1}}`,
		&fields, r.inner, r.state), file))
	described, err := protodesc.NewFile(file, nil)
	check(t, err)
	return dynamicpb.NewMessageType(described.Messages().Get(0))
}

// modelRow has a positive integer for each field number that is set. A missing row is nil.
type modelRow map[int]int

func (row modelRow) encode() (encoded []byte) {
	for number := range maxModelNumber + 1 {
		n, isSet := row[number]
		if !isSet {
			continue
		}

		wireType, value := protowire.BytesType, []byte(nil)
		switch kindOf(number) {
		case "string":
			value = protowire.AppendString(nil, strings.Repeat("x", n))
		case "nested":
			value = protowire.AppendBytes(nil, []byte{1 << 3, byte(n)})
		default:
			wireType = protowire.VarintType
			value = []byte{byte(n)}
		}
		encoded = append(protowire.AppendTag(encoded, protowire.Number(number), wireType), value...)
	}
	return encoded
}

// columns returns the text of the columns that are not NULL if r has stored the row.
func (r modelRelease) columns(row modelRow) map[string]string {
	if row == nil {
		return nil
	}

	columns := map[string]string{}
	known := 0
	for _, f := range r.fields {
		n := row[f.number] // at most 2, which the enum lacks
		known += min(n, 1)

		switch f.kind {
		case "bool":
			columns[f.column()] = fmt.Sprint(n != 0)
		case "string":
			columns[f.column()] = strings.Repeat("x", n)
		case "enum":
			columns[f.column()] = []string{"NEW", r.state, "2"}[n]
		case "list":
			columns[f.column()] = []string{"[]", `["` + r.state + `"]`, "[2]"}[n]
		case "nested":
			if n != 0 {
				columns[f.column()] = fmt.Sprintf("{%q: %d}", r.inner, n)
			}
		default:
			columns[f.column()] = fmt.Sprint(n)
		}
	}

	if known < len(row) {
		columns["_raw"] = fmt.Sprintf(`\x%x`, row.encode())
	}
	return columns
}
