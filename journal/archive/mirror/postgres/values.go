package postgres

import (
	"encoding/hex"
	"encoding/json"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/jackc/pgx/v5/pgtype"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/understudy-rpc/understudy"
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

// rowFormat describes how one release stores the rows of a table.
type rowFormat struct {
	rowType   protoreflect.MessageType // nil if the release does not declare the table
	fields    []field                  // those that have a column
	columns   []string                 // their columns' names, and then _raw
	isPartial bool                     // some field has no column
}

// appendValues appends a value for each of f.columns to dst. row is nil if the row does not exist.
// The fields' values take at most space bytes in a page.
//
// The value of _raw is NULL if the other columns hold the whole row. Otherwise it is the encoded
// row, so that nothing is lost.
func (f rowFormat) appendValues(dst []any, row []byte, space int) []any {
	start := len(dst)
	dst = append(dst, make([]any, len(f.columns))...)
	if row == nil {
		return dst
	}

	values := dst[start : len(dst)-1]
	isExact := f.rowType != nil && f.convert(values, row)
	hasOmitted := fitInPage(values, space)
	if !isExact || hasOmitted || f.isPartial {
		dst[len(dst)-1] = row
	}
	return dst
}

// convert sets values to those of f.fields in an encoded row, and reports whether they are exact.
func (f rowFormat) convert(values []any, row []byte) (isExact bool) {
	c := converter{remaining: maxJSONSize}
	m := f.rowType.New()
	if err := wireFormat.Unmarshal(row, m.Interface()); err == nil {
		for i, field := range f.fields {
			values[i] = c.fieldValue(m, field)
		}
		return !c.isLossy && len(m.GetUnknown()) == 0 && !hasExtensions(m)
	}

	// Decode each field alone. If one bad field made all columns NULL, a client could hide a row
	// from a sum.
	encoded := splitFields(row)
	for i, field := range f.fields {
		if field.number == wholeRow {
			continue
		}
		m := f.rowType.New()
		if err := wireFormat.Unmarshal(encoded[field.number], m.Interface()); err == nil {
			values[i] = c.fieldValue(m, field)
		}
	}
	return false
}

// hasExtensions reports whether m has an extension field, for which a table has no column.
func hasExtensions(m protoreflect.Message) bool {
	if m.Descriptor().ExtensionRanges().Len() == 0 {
		return false
	}
	for field := range m.Range {
		if field.IsExtension() {
			return true
		}
	}
	return false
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

// converter converts the fields of one row to values that pgx can encode. nil stands for NULL.
type converter struct {
	remaining int  // the bytes of JSON that the rest of the row may take
	isLossy   bool // the values lack something that the row has
}

// omit returns NULL in place of a value that its column cannot hold.
func (c *converter) omit() any {
	c.isLossy = true
	return nil
}

// fieldValue returns the value of a field's column in the row m.
func (c *converter) fieldValue(m protoreflect.Message, f field) any {
	switch d := f.descriptor; {
	case f.number == wholeRow:
		return c.messageValue(m)
	case d.IsList() || d.IsMap():
		return c.collectionJSON(m, d)
	case d.HasPresence() && !m.Has(d):
		return nil
	default:
		return c.singularValue(d, m.Get(d))
	}
}

// singularValue converts v to the type that fieldType returns for its field.
func (c *converter) singularValue(d protoreflect.FieldDescriptor, v protoreflect.Value) any {
	switch d.Kind() {
	case protoreflect.MessageKind, protoreflect.GroupKind:
		return c.messageValue(v.Message())
	case protoreflect.StringKind:
		return c.textValue(v.String())
	case protoreflect.BytesKind:
		if v.Bytes() == nil {
			return []byte{} // pgx would encode a nil slice as NULL
		}
		return v.Bytes()
	case protoreflect.EnumKind:
		if known := d.Enum().Values().ByNumber(v.Enum()); known != nil {
			return string(known.Name())
		}
		return strconv.Itoa(int(v.Enum()))
	case protoreflect.FloatKind:
		// Widen the shortest decimal form, so that 0.1 does not become 0.10000000149011612.
		wide, _ := strconv.ParseFloat(strconv.FormatFloat(v.Float(), 'g', -1, 32), 64) // the text is valid
		return wide
	default:
		return v.Interface()
	}
}

// textValue replaces U+0000, which text cannot store. A string of proto2 may also be invalid UTF-8.
func (c *converter) textValue(s string) any {
	if !utf8.ValidString(s) {
		return c.omit()
	}
	if strings.Contains(s, "\x00") {
		c.isLossy = true
		return strings.ReplaceAll(s, "\x00", "\ufffd")
	}
	return s
}

// messageValue converts m to the type that messageType returns for it. It truncates times to
// microseconds, because rounding would give the last instant of a day the next day's date.
func (c *converter) messageValue(m protoreflect.Message) any {
	c.isLossy = c.isLossy || len(m.GetUnknown()) > 0

	switch d := m.Descriptor(); {
	case d.FullName() == timestampName:
		seconds, nanos := secondsAndNanos(m)
		t := timestamppb.Timestamp{Seconds: seconds, Nanos: nanos}
		if !t.IsValid() {
			return c.omit()
		}
		return t.AsTime().Truncate(time.Microsecond)
	case d.FullName() == durationName:
		seconds, nanos := secondsAndNanos(m)
		duration := durationpb.Duration{Seconds: seconds, Nanos: nanos}
		if !duration.IsValid() {
			return c.omit()
		}
		return pgtype.Interval{Microseconds: seconds*1e6 + int64(nanos)/1e3, Valid: true}
	case isWrapper(d):
		wrapped := d.Fields().Get(0)
		return c.singularValue(wrapped, m.Get(wrapped))
	default:
		return c.messageJSON(m)
	}
}

// secondsAndNanos returns the fields of a Timestamp or a Duration, which may be a dynamic message.
func secondsAndNanos(m protoreflect.Message) (seconds int64, nanos int32) {
	fields := m.Descriptor().Fields()
	return m.Get(fields.ByName("seconds")).Int(), int32(m.Get(fields.ByName("nanos")).Int())
}

// PostgreSQL refuses a row of more than 8,160 bytes. It moves long values out of the page first, so
// only a row with hundreds of columns can be too large. These sizes are in bytes.
const (
	// pageSpace is what the row's header and the mirror's own columns leave for the fields.
	pageSpace = 7600
	// maxInlineSize is the size of the largest value that PostgreSQL cannot move out of the page.
	maxInlineSize = 24
	// alignment is the largest multiple at which a value must begin.
	alignment = 8
)

// fitInPage replaces values with NULL until the rest takes at most space bytes in a page, and
// reports whether it has replaced any. It keeps the values of a fixed size first, so that a client
// cannot displace a number with strings.
func fitInPage(values []any, space int) (hasOmitted bool) {
	if len(values)*maxInlineSize <= space {
		return false
	}

	for _, wantsFixed := range []bool{true, false} {
		for i, v := range values {
			size, isFixed := sizeInPage(v)
			if isFixed != wantsFixed {
				continue
			}

			if size <= space {
				space -= size
			} else {
				values[i] = nil
				hasOmitted = true
			}
		}
	}
	return hasOmitted
}

// sizeInPage returns an upper bound for the bytes that v needs in a page, including padding.
func sizeInPage(v any) (size int, isFixed bool) {
	// A short value of variable size has a header of one byte.
	withHeader := func(length int) int { return min((length/alignment+1)*alignment, maxInlineSize) }

	switch v := v.(type) {
	case nil:
		return 0, true
	case string:
		return withHeader(len(v)), false
	case []byte:
		return withHeader(len(v)), false
	case json.RawMessage:
		return maxInlineSize, false
	case uint64, pgtype.Interval:
		return 2 * alignment, true
	default:
		return alignment, true
	}
}
