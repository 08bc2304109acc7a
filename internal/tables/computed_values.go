package tables

import (
	"encoding/binary"
	"fmt"
	"math"
	"reflect"
	"strings"
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"
)

// This file converts between the Go values of a Func, which is the user's function of a computed
// index, and the columns of that index. A column encodes one value so that the bytes sort like it.

var timeType = reflect.TypeFor[time.Time]()

// isTuple reports whether each field of a type is a column. Any other type is a single column.
func isTuple(t reflect.Type) bool { return t.Kind() == reflect.Struct && t != timeType }

// columnsOfType returns the columns for the values of a Func.
func columnsOfType(t reflect.Type) ([]column, error) {
	if !isTuple(t) {
		// A single value has no field name and no tag, so it is named after its type, and ascends.
		c, err := columnOfType(t.String(), t, false)
		return []column{c}, err
	}

	var columns []column
	for field := range t.Fields() {
		order := field.Tag.Get("sort")
		switch {
		case !field.IsExported(): // package reflect could neither read nor set it
			return nil, fmt.Errorf("field %s is not exported", field.Name)
		case order != "" && order != "desc":
			return nil, fmt.Errorf(`field %s has the sort tag %q; the only one is "desc"`, field.Name, order)
		}

		c, err := columnOfType(field.Name, field.Type, order == "desc")
		if err != nil {
			return nil, fmt.Errorf("field %s: %w", field.Name, err)
		}
		columns = append(columns, c)
	}
	return columns, nil
}

// columnOfType returns a column that encodes a Go type like the protobuf type that resembles it.
func columnOfType(name string, t reflect.Type, descending bool) (column, error) {
	c := column{name: name, descending: descending}
	zero := reflect.Zero(t)
	switch {
	case t == timeType:
		c.kind = protoreflect.MessageKind
		c.typeName = timestamp
	case zero.CanInt():
		c.kind = protoreflect.Int64Kind

		// A protobuf enum is an integer too. With its name, the column refuses other enums.
		if enum, ok := reflect.TypeAssert[protoreflect.Enum](zero); ok {
			c.typeName = enum.Descriptor().FullName()
		}
	case zero.CanUint():
		c.kind = protoreflect.Uint64Kind
	case t.Kind() == reflect.Float32:
		c.kind = protoreflect.FloatKind
	case t.Kind() == reflect.Float64:
		c.kind = protoreflect.DoubleKind
	case t.Kind() == reflect.Bool:
		c.kind = protoreflect.BoolKind
	case t.Kind() == reflect.String, isBytes(zero):
		c.kind = protoreflect.BytesKind
	default:
		return c, fmt.Errorf("type %v is not a number, an enum, a bool, a string, bytes or a time.Time", t)
	}

	// c.missing is the encoded zero value, from which a scan learns the column's size or
	// terminator.
	c.missing, _ = c.appendValue(nil, zero.Interface()) // the column suits its own type
	return c, nil
}

// Values splits a value that the function of a computed index returns into its columns: the fields
// of a struct, or else the value itself.
func Values(values any) []any {
	v := reflect.ValueOf(values)

	// v is invalid if values is nil, which has no type.
	if !v.IsValid() || !isTuple(v.Type()) {
		return []any{values}
	}

	var fields []any
	for _, field := range v.Fields() {
		if field.CanInterface() { // an index with another field cannot be declared
			fields = append(fields, field.Interface())
		}
	}
	return fields
}

// appendValues appends the columns of the values that x.Func has returned.
func (x *index) appendValues(b []byte, values any) []byte {
	// A column suits its own type, so appendValue cannot fail.
	if !isTuple(x.Func.Type) { // Values would allocate
		b, _ = x.columns[0].appendValue(b, values)
		return b
	}
	for i, value := range Values(values) {
		b, _ = x.columns[i].appendValue(b, value)
	}
	return b
}

// decodeValues is the inverse of appendValues. A time is in UTC, and a negative zero is positive.
func (x *index) decodeValues(encoded string) any {
	values := reflect.New(x.Func.Type).Elem()
	for i := range x.columns {
		c := &x.columns[i]

		// Cut this column's bytes off the front. Those of a descending column are inverted, which
		// orient undoes from the offset 0 on.
		rest := c.skip(encoded)
		ascending := c.orient([]byte(encoded[:len(encoded)-len(rest)]), 0)
		encoded = rest

		if isTuple(x.Func.Type) {
			decodeValue(values.Field(i), ascending)
		} else {
			decodeValue(values, ascending)
		}
	}
	return values.Interface()
}

// decodeValue sets v to the value of an ascending column.
func decodeValue(v reflect.Value, b []byte) {
	switch {
	case v.Type() == timeType:
		// The seconds and the nanoseconds take 8 bytes each.
		v.Set(reflect.ValueOf(time.Unix(decodeInt(b), decodeInt(b[8:])).UTC()))
	case v.CanInt():
		v.SetInt(decodeInt(b))
	case v.CanUint():
		v.SetUint(binary.BigEndian.Uint64(b))
	case v.CanFloat():
		v.SetFloat(decodeFloat(b))
	case v.Kind() == reflect.Bool:
		v.SetBool(binary.BigEndian.Uint64(b) != 0)
	case v.Kind() == reflect.String:
		v.SetString(decodeText(b))
	case v.Kind() == reflect.Slice:
		v.SetBytes([]byte(decodeText(b)))
	default: // an array of bytes
		copy(v.Bytes(), decodeText(b))
	}
}

// decodeInt is the inverse of appendInt, which flips the sign bit so that negative numbers sort
// before positive ones.
func decodeInt(b []byte) int64 { return int64(binary.BigEndian.Uint64(b) ^ 1<<63) }

// decodeFloat is the inverse of appendFloat. That encodes a float as an integer with the same
// order: the bits of its absolute value, negated if it is negative. NaN is the lowest integer.
func decodeFloat(b []byte) float64 {
	switch bits := decodeInt(b); {
	case bits == math.MinInt64:
		return math.NaN()
	case bits < 0:
		return -math.Float64frombits(uint64(-bits))
	default:
		return math.Float64frombits(uint64(bits))
	}
}

// decodeText is the inverse of appendText, which puts 0xff after each zero byte, and ends the text
// with the bytes 0 and 1.
func decodeText(b []byte) string {
	return strings.ReplaceAll(strings.TrimSuffix(string(b), "\x00\x01"), "\x00\xff", "\x00")
}
