package postgres

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"strings"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal/archive/mirror"
)

// Clients choose the keys and the rows, so no function in this file can fail. Otherwise one call
// could stop the mirror permanently.

// toText returns s if a text column accepts it, and otherwise \x followed by s in hexadecimal.
// Different strings have different results.
func toText(s string) string {
	isStorable := utf8.ValidString(s) && !strings.Contains(s, "\x00")
	// A string that begins with \x is encoded too, or it could equal the encoding of another key.
	looksEncoded := strings.HasPrefix(s, `\x`)
	if isStorable && !looksEncoded {
		return s
	}
	return `\x` + hex.EncodeToString([]byte(s))
}

// toNames returns the names in a key. It omits the empty segment that precedes an event's number.
func toNames(key understudy.Path) []string {
	names := []string{} // a nil slice would become NULL, which the column refuses
	for _, name := range understudy.SplitKey(key) {
		if name != "" {
			names = append(names, toText(name))
		}
	}
	return names
}

// The limits of one row in JSON. They are far below those of jsonb.
const (
	maxDepth    = 200 // in messages
	maxJSONSize = 16 << 20
)

var (
	// Without the default values, a query for a balance of 0 would find nothing.
	jsonFormat = protojson.MarshalOptions{UseProtoNames: true, EmitDefaultValues: true, AllowPartial: true}
	wireFormat = proto.UnmarshalOptions{AllowPartial: true, RecursionLimit: maxDepth}
)

// toJSON converts an encoded row to the columns value and raw. row is nil if the row does not
// exist, and t is nil for an unknown table. raw is nil if value holds the whole row. Otherwise raw
// is the encoded row, so that nothing is lost.
func toJSON(t protoreflect.MessageType, row []byte) (value, raw []byte) {
	if row == nil || t == nil {
		return nil, row
	}

	c := converter{remaining: maxJSONSize}
	value, ok := c.convert(t, row)
	if !ok {
		value = convertFields(t, row)
	}
	hadZero := replaceZeros(value)

	isExact := ok && !hadZero && !c.hasUnknown
	if !isExact {
		return value, row
	}
	return value, nil
}

// convertFields returns a JSON object with those fields of a row that can be converted alone. If
// one bad field removed the whole value, a client could hide a row from a sum.
func convertFields(t protoreflect.MessageType, row []byte) []byte {
	// The JSON form of a type such as Timestamp has no fields to salvage.
	if hasOwnJSON(t.Descriptor()) {
		return nil
	}

	encoded := splitFields(row)
	object := map[string]json.RawMessage{}
	remaining := maxJSONSize
	fields := t.Descriptor().Fields()
	for i := range fields.Len() {
		field := fields.Get(i)

		// Lists and messages share one size limit. A scalar has its own: it is no larger than the
		// row, and must not be displaced by a list that precedes it.
		limit := remaining
		isScalar := field.Message() == nil && !field.IsList()
		if isScalar {
			limit = maxJSONSize
		}

		if value := convertField(t, field, encoded[field.Number()], limit); value != nil {
			object[field.TextName()] = value
			remaining -= len(value)
		}
	}

	var value bytes.Buffer
	encoder := json.NewEncoder(&value)
	encoder.SetEscapeHTML(false)
	_ = encoder.Encode(object) // cannot fail, because convertField has parsed each value
	return value.Bytes()
}

// splitFields returns the encoding of each field of a row, including the tags. It ignores the rest
// of the row from the first malformed field.
func splitFields(row []byte) map[protowire.Number][]byte {
	encoded := map[protowire.Number][]byte{}
	for len(row) > 0 {
		number, _, size := protowire.ConsumeField(row)
		if size < 0 {
			break
		}
		encoded[number] = append(encoded[number], row[:size]...)
		row = row[size:]
	}
	return encoded
}

// convertField returns the JSON value of one encoded field of t. It returns nil if the field has no
// value, cannot be converted, or needs more than about limit bytes.
func convertField(
	t protoreflect.MessageType, field protoreflect.FieldDescriptor, encoded []byte, limit int,
) json.RawMessage {
	// protojson converts only whole messages, so convert a row that has no other field.
	c := converter{remaining: limit}
	row, ok := c.convert(t, encoded)
	if !ok {
		return nil
	}

	var object map[string]json.RawMessage
	if err := json.Unmarshal(row, &object); err != nil {
		return nil
	}
	return object[field.TextName()]
}

// converter converts a row to JSON if the result stays within the limits. It measures the row
// first, because a small row could otherwise exhaust the memory: a few bytes can become many field
// names, and each nested Any is decoded from a copy.
//
// Each fits method subtracts the estimated JSON size of its argument from remaining, and reports
// whether the row is still within the limits. depth is the number of enclosing messages.
type converter struct {
	remaining  int  // the bytes of JSON that the rest of the row may take
	hasUnknown bool // the row has unknown fields, which JSON omits
}

// convert returns an encoded row as JSON. ok is false if the row is malformed, exceeds the limits,
// or has a value that JSON cannot hold, such as an Any of an unknown type or a timestamp that is
// out of range.
func (c *converter) convert(t protoreflect.MessageType, row []byte) (value []byte, ok bool) {
	m := t.New()
	if err := wireFormat.Unmarshal(row, m.Interface()); err != nil {
		return nil, false
	}
	if !c.fitsMessage(m, 0) {
		return nil, false
	}

	value, err := jsonFormat.Marshal(m.Interface())
	return value, err == nil
}

// valueSize is about the size of a number in JSON, and of the punctuation around a field.
const valueSize = 8

// fitsMessage measures the field names and the values of m, and records whether m has unknown
// fields.
func (c *converter) fitsMessage(m protoreflect.Message, depth int) bool {
	if depth > maxDepth {
		return false
	}
	c.hasUnknown = c.hasUnknown || len(m.GetUnknown()) > 0

	// Count the names. A field without presence appears in JSON even if it has its default value.
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		field := fields.Get(i)
		appearsInJSON := !field.HasPresence() || m.Has(field)
		if appearsInJSON {
			c.remaining -= len(field.Name()) + valueSize
		}
	}

	// Count the values of the fields that are set.
	fits := true
	m.Range(func(field protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		fits = c.fitsField(field, v, depth)
		return fits
	})
	if !fits {
		return false
	}

	// JSON expands the message inside an Any, which has so far been counted only as bytes.
	if m.Descriptor().FullName() == "google.protobuf.Any" {
		url := m.Get(fields.ByName("type_url")).String()
		encoded := m.Get(fields.ByName("value")).Bytes()
		return c.fitsAny(url, encoded, depth)
	}
	return c.remaining >= 0
}

// fitsAny measures the message inside an Any. It also returns false if the message is malformed or
// has an unknown type, because JSON cannot hold such a message.
func (c *converter) fitsAny(url string, encoded []byte, depth int) bool {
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
	return c.fitsMessage(m, depth+1)
}

// fitsField measures the value of a field, which may be a list or a map. It stops at the first
// element that does not fit.
func (c *converter) fitsField(field protoreflect.FieldDescriptor, v protoreflect.Value, depth int) bool {
	fits := true
	switch {
	case field.IsList():
		for i := 0; fits && i < v.List().Len(); i++ {
			fits = c.fitsValue(field, v.List().Get(i), depth)
		}
	case field.IsMap():
		v.Map().Range(func(key protoreflect.MapKey, v protoreflect.Value) bool {
			fits = c.fitsValue(field.MapKey(), key.Value(), depth) && c.fitsValue(field.MapValue(), v, depth)
			return fits
		})
	default:
		fits = c.fitsValue(field, v, depth)
	}
	return fits
}

// fitsValue measures a single value: a scalar, a message, or one element of a list or a map.
func (c *converter) fitsValue(field protoreflect.FieldDescriptor, v protoreflect.Value, depth int) bool {
	c.remaining -= valueSize
	switch field.Kind() {
	case protoreflect.MessageKind, protoreflect.GroupKind:
		return c.fitsMessage(v.Message(), depth+1)
	case protoreflect.StringKind:
		c.remaining -= len(v.String())
	case protoreflect.BytesKind:
		c.remaining -= len(v.Bytes())
	case protoreflect.EnumKind:
		if name := field.Enum().Values().ByNumber(v.Enum()); name != nil {
			c.remaining -= len(name.Name())
		}
	default: // valueSize covers a number or a boolean
	}
	return c.remaining >= 0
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

// converted is the result of toJSON.
type converted struct{ value, raw []byte }

// jsonCache holds the latest conversion of each row. It saves converting a row twice, because the
// After of one change is the Before of the row's next change. A cache is valid only for the
// consecutive changes of one batch.
type jsonCache map[rowID]converted

type rowID struct {
	table string
	key   understudy.Path
}

// maxCachedSize is the size in bytes of the largest JSON value in a jsonCache. It bounds the whole
// cache, because a batch has a limited number of changes.
const maxCachedSize = 4 << 10

// convert returns the row before and after c, and caches the row after c.
func (cache jsonCache) convert(t protoreflect.MessageType, c mirror.Change) (before, after converted) {
	id := rowID{c.Table, c.Key}
	before, ok := cache[id]
	if !ok {
		before.value, before.raw = toJSON(t, c.Before)
	}

	after.value, after.raw = toJSON(t, c.After)
	if len(after.value) <= maxCachedSize {
		cache[id] = after
	} else {
		delete(cache, id) // or the row's next change would start from a stale value
	}
	return before, after
}
