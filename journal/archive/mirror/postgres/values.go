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

// toText maps different strings to different values that a text column accepts.
func toText(s string) string {
	if utf8.ValidString(s) && !strings.Contains(s, "\x00") && !strings.HasPrefix(s, `\x`) {
		return s
	}
	return `\x` + hex.EncodeToString([]byte(s))
}

// toNames returns the names in a key. It omits the empty segment that precedes an event's number.
func toNames(key understudy.Path) []string {
	names := []string{}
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

// toJSON converts an encoded row, which is nil if it does not exist. t is nil for an unknown table.
// raw is the row itself if value does not hold all of it, and otherwise nil.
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
	if !ok || hadZero || c.hasUnknown {
		return value, row
	}
	return value, nil
}

// convertFields converts each field alone, and omits those that fail. If one bad field removed the
// whole value, a client could hide a row from a sum.
func convertFields(t protoreflect.MessageType, row []byte) []byte {
	if hasOwnJSON(t.Descriptor()) {
		return nil
	}

	encoded := map[protowire.Number][]byte{}
	for len(row) > 0 {
		number, _, size := protowire.ConsumeField(row)
		if size < 0 {
			break
		}
		encoded[number] = append(encoded[number], row[:size]...)
		row = row[size:]
	}

	object := map[string]json.RawMessage{}
	remaining := maxJSONSize
	fields := t.Descriptor().Fields()
	for i := range fields.Len() {
		field := fields.Get(i)
		// A scalar is no larger than the row, and must not be displaced by a list that precedes it.
		isScalar := field.Message() == nil && !field.IsList()
		c := converter{remaining: remaining}
		if isScalar {
			c.remaining = maxJSONSize
		}

		var alone map[string]json.RawMessage
		value, ok := c.convert(t, encoded[field.Number()])
		if ok && json.Unmarshal(value, &alone) == nil && alone[field.TextName()] != nil {
			object[field.TextName()] = alone[field.TextName()]
			remaining -= len(alone[field.TextName()])
		}
	}

	var value bytes.Buffer
	encoder := json.NewEncoder(&value)
	encoder.SetEscapeHTML(false)
	_ = encoder.Encode(object) // its values have been parsed
	return value.Bytes()
}

// converter converts a row if that stays within the limits. It measures the row first, because a
// few bytes can become many field names, and each nested Any is decoded from a copy.
type converter struct {
	remaining  int // bytes
	hasUnknown bool
}

// convert fails for a value that JSON cannot hold, such as an Any of an unknown type or a timestamp
// that is out of range.
func (c *converter) convert(t protoreflect.MessageType, row []byte) (value []byte, ok bool) {
	m := t.New()
	if wireFormat.Unmarshal(row, m.Interface()) != nil || !c.fitsMessage(m, 0) {
		return nil, false
	}
	value, err := jsonFormat.Marshal(m.Interface())
	return value, err == nil
}

// valueSize is about the size of a number in JSON, and of the punctuation around a field.
const valueSize = 8

func (c *converter) fitsMessage(m protoreflect.Message, depth int) bool {
	if depth > maxDepth {
		return false
	}
	c.hasUnknown = c.hasUnknown || len(m.GetUnknown()) > 0

	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		if field := fields.Get(i); !field.HasPresence() || m.Has(field) {
			c.remaining -= len(field.Name()) + valueSize
		}
	}

	fits := true
	m.Range(func(field protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		fits = c.fitsField(field, v, depth)
		return fits
	})
	if fits && m.Descriptor().FullName() == "google.protobuf.Any" {
		return c.fitsAny(m.Get(fields.ByName("type_url")).String(), m.Get(fields.ByName("value")).Bytes(), depth)
	}
	return fits && c.remaining >= 0
}

func (c *converter) fitsAny(url string, encoded []byte, depth int) bool {
	if url == "" {
		return true
	}
	t, err := protoregistry.GlobalTypes.FindMessageByURL(url)
	if err != nil {
		return false
	}
	m := t.New()
	return wireFormat.Unmarshal(encoded, m.Interface()) == nil && c.fitsMessage(m, depth+1)
}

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
	default:
	}
	return c.remaining >= 0
}

// replaceZeros replaces U+0000, which jsonb cannot store, with U+FFFD, and reports whether it has.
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
		value = escaped[1:]
	}
}

// converted is the result of toJSON.
type converted struct{ value, raw []byte }

// jsonCache saves converting a row twice, because the result of one change is the start of the
// row's next one. It is valid for the consecutive changes of one batch.
type jsonCache map[rowID]converted

type rowID struct {
	table string
	key   understudy.Path
}

// maxCachedSize bounds the cache, because a batch has a limited number of changes.
const maxCachedSize = 4 << 10

// convert returns the row before and after c.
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
		delete(cache, id)
	}
	return before, after
}
