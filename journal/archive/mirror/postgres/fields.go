package postgres

import (
	"cmp"
	"slices"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"
)

const (
	timestampName = "google.protobuf.Timestamp"
	durationName  = "google.protobuf.Duration"
)

// columnID identifies a column of a table across releases, which may rename its field.
type columnID struct {
	number  protoreflect.FieldNumber
	sqlType string
}

// wholeRow is the number of the only column of a row type such as Timestamp. No field can have it.
const wholeRow protoreflect.FieldNumber = 0

func (id columnID) compare(other columnID) int {
	return cmp.Or(cmp.Compare(id.number, other.number), cmp.Compare(id.sqlType, other.sqlType))
}

// field is a part of a release's row type that needs a column.
type field struct {
	columnID
	name       string
	descriptor protoreflect.FieldDescriptor // nil for wholeRow
}

// fieldsOf returns the fields of a row type, which may be nil, in the order of their declaration. A
// type whose JSON form has no fields, such as Timestamp, has the single field "value".
func fieldsOf(rowType protoreflect.MessageType) []field {
	if rowType == nil {
		return nil
	}

	row := rowType.Descriptor()
	if hasOwnJSON(row) && !isWrapper(row) { // a wrapper has such a field anyway
		return []field{{columnID: columnID{wholeRow, messageType(row)}, name: "value"}}
	}

	var fields []field
	for i := range row.Fields().Len() {
		d := row.Fields().Get(i)
		id := columnID{d.Number(), fieldType(d)}
		fields = append(fields, field{columnID: id, name: string(d.Name()), descriptor: d})
	}
	return fields
}

// fieldType returns the SQL type of a field's column. PostgreSQL has no unsigned integers, so an
// unsigned field gets the next larger type.
func fieldType(field protoreflect.FieldDescriptor) string {
	if field.IsList() || field.IsMap() {
		return "jsonb"
	}

	switch field.Kind() {
	case protoreflect.BoolKind:
		return "boolean"
	case protoreflect.Int32Kind, protoreflect.Sint32Kind, protoreflect.Sfixed32Kind:
		return "integer"
	case protoreflect.Int64Kind, protoreflect.Sint64Kind, protoreflect.Sfixed64Kind,
		protoreflect.Uint32Kind, protoreflect.Fixed32Kind:
		return "bigint"
	case protoreflect.Uint64Kind, protoreflect.Fixed64Kind:
		return "numeric"
	case protoreflect.FloatKind, protoreflect.DoubleKind:
		return "float8"
	case protoreflect.BytesKind:
		return "bytea"
	case protoreflect.MessageKind, protoreflect.GroupKind:
		return messageType(field.Message())
	default: // a string, or the name of an enum's value
		return "text"
	}
}

// messageType returns the SQL type of a column that holds a message. A wrapper such as Int64Value
// has the type of the value that it wraps.
func messageType(m protoreflect.MessageDescriptor) string {
	switch {
	case m.FullName() == timestampName:
		return "timestamptz"
	case m.FullName() == durationName:
		return "interval"
	case isWrapper(m):
		return fieldType(m.Fields().Get(0))
	default:
		return "jsonb"
	}
}

// hasOwnJSON reports whether m is a well-known type with a special JSON form, in place of an object
// with its fields. For example, a Timestamp is a string.
func hasOwnJSON(m protoreflect.MessageDescriptor) bool {
	name, isWellKnown := strings.CutPrefix(m.ParentFile().Path(), "google/protobuf/")
	return isWellKnown && slices.Contains([]string{
		"any.proto", "duration.proto", "field_mask.proto", "struct.proto", "timestamp.proto", "wrappers.proto",
	}, name)
}

func isWrapper(m protoreflect.MessageDescriptor) bool {
	return m.ParentFile().Path() == "google/protobuf/wrappers.proto"
}
