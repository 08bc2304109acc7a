package postgres

import (
	"bytes"
	"encoding/json"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

// The limits of the JSON in one row. They are far below those of jsonb.
const (
	maxDepth    = 200 // in messages
	maxJSONSize = 16 << 20
)

var (
	// Without the default values, a query for a balance of 0 would find nothing.
	jsonFormat = protojson.MarshalOptions{UseProtoNames: true, EmitDefaultValues: true, AllowPartial: true}
	wireFormat = proto.UnmarshalOptions{AllowPartial: true, RecursionLimit: maxDepth}
)

// messageJSON returns the value of a jsonb column that holds m.
func (c *converter) messageJSON(m protoreflect.Message) any {
	value, ok := c.marshal(m)
	if !ok {
		return c.omit()
	}
	c.remaining -= len(value)
	return value
}

// collectionJSON returns the value of a jsonb column that holds a list or a map of the row m.
func (c *converter) collectionJSON(m protoreflect.Message, field protoreflect.FieldDescriptor) any {
	if !m.Has(field) {
		if field.IsMap() {
			return json.RawMessage("{}")
		}
		return json.RawMessage("[]")
	}

	// protojson converts only whole messages, so convert a row that has no other field.
	alone := m.New()
	alone.Set(field, m.Get(field))
	row, ok := c.marshal(alone)
	if !ok {
		return c.omit()
	}

	var object map[string]json.RawMessage
	if err := json.Unmarshal(row, &object); err != nil {
		return c.omit()
	}
	value := object[field.TextName()]
	c.remaining -= len(value)
	return value
}

// marshal returns m as JSON. ok is false if m exceeds the limits, or has a value that JSON cannot
// hold, such as an Any of an unknown type or a timestamp that is out of range.
func (c *converter) marshal(m protoreflect.Message) (value json.RawMessage, ok bool) {
	s := jsonSizer{remaining: c.remaining}
	if !s.fitsMessage(m, 0) {
		return nil, false
	}

	value, err := jsonFormat.Marshal(m.Interface())
	if err != nil {
		return nil, false
	}

	hadZero := replaceZeros(value)
	c.isLossy = c.isLossy || hadZero || s.hasUnknown
	return value, true
}

// jsonSizer measures a message before its conversion to JSON, because a small row could otherwise
// exhaust the memory: a few bytes can become many field names, and each nested Any is decoded from
// a copy.
//
// Each fits method subtracts the estimated JSON size of its argument from remaining, and reports
// whether the message is still within the limits. depth is the number of enclosing messages.
type jsonSizer struct {
	remaining  int  // in bytes
	hasUnknown bool // the message has unknown fields, which JSON omits
}

// valueSize is about the size of a number in JSON, and of the punctuation around a field.
const valueSize = 8

// fitsMessage measures the field names and the values of m, and records whether m has unknown
// fields.
func (s *jsonSizer) fitsMessage(m protoreflect.Message, depth int) bool {
	if depth > maxDepth {
		return false
	}
	s.hasUnknown = s.hasUnknown || len(m.GetUnknown()) > 0

	// Count the names. A field without presence appears in JSON even if it has its default value.
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		field := fields.Get(i)
		appearsInJSON := !field.HasPresence() || m.Has(field)
		if appearsInJSON {
			s.remaining -= len(field.Name()) + valueSize
		}
	}

	// Count the values of the fields that are set.
	fits := true
	m.Range(func(field protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		fits = s.fitsField(field, v, depth)
		return fits
	})
	if !fits {
		return false
	}

	// JSON expands the message inside an Any, which has so far been counted only as bytes.
	if m.Descriptor().FullName() == "google.protobuf.Any" {
		url := m.Get(fields.ByName("type_url")).String()
		encoded := m.Get(fields.ByName("value")).Bytes()
		return s.fitsAny(url, encoded, depth)
	}
	return s.remaining >= 0
}

// fitsAny measures the message inside an Any. It also returns false if the message is malformed or
// has an unknown type, because JSON cannot hold such a message.
func (s *jsonSizer) fitsAny(url string, encoded []byte, depth int) bool {
	if url == "" {
		return true // an empty Any has no message to measure
	}

	t, err := protoregistry.GlobalTypes.FindMessageByURL(url)
	if err != nil {
		return false
	}

	m := t.New()
	if err := wireFormat.Unmarshal(encoded, m.Interface()); err != nil {
		return false
	}
	return s.fitsMessage(m, depth+1)
}

// fitsField measures the value of a field, which may be a list or a map. It stops at the first
// element that does not fit.
func (s *jsonSizer) fitsField(field protoreflect.FieldDescriptor, v protoreflect.Value, depth int) bool {
	fits := true
	switch {
	case field.IsList():
		for i := 0; fits && i < v.List().Len(); i++ {
			fits = s.fitsValue(field, v.List().Get(i), depth)
		}
	case field.IsMap():
		v.Map().Range(func(key protoreflect.MapKey, v protoreflect.Value) bool {
			fits = s.fitsValue(field.MapKey(), key.Value(), depth) && s.fitsValue(field.MapValue(), v, depth)
			return fits
		})
	default:
		fits = s.fitsValue(field, v, depth)
	}
	return fits
}

// fitsValue measures a single value: a scalar, a message, or one element of a list or a map.
func (s *jsonSizer) fitsValue(field protoreflect.FieldDescriptor, v protoreflect.Value, depth int) bool {
	s.remaining -= valueSize
	switch field.Kind() {
	case protoreflect.MessageKind, protoreflect.GroupKind:
		return s.fitsMessage(v.Message(), depth+1)
	case protoreflect.StringKind:
		s.remaining -= len(v.String())
	case protoreflect.BytesKind:
		s.remaining -= len(v.Bytes())
	case protoreflect.EnumKind:
		if name := field.Enum().Values().ByNumber(v.Enum()); name != nil {
			s.remaining -= len(name.Name())
		}
	default: // valueSize covers a number or a boolean
	}
	return s.remaining >= 0
}

// replaceZeros replaces each U+0000 in a JSON text with U+FFFD, because jsonb cannot store U+0000.
// It modifies value in place, and reports whether it has replaced anything.
func replaceZeros(value []byte) (replaced bool) {
	for {
		_, escaped, ok := bytes.Cut(value, []byte{'\\'})
		if !ok {
			return replaced
		}
		if bytes.HasPrefix(escaped, []byte("u0000")) {
			copy(escaped, "ufffd")
			replaced = true
		}

		// Skip the escaped character, so that the second backslash of \\u0000 starts no escape.
		value = escaped[1:]
	}
}
