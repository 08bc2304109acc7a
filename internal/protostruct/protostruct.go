// Package protostruct copies between a Go struct and a protobuf message with the same field names,
// so that a public type can cross the network without exposing generated code.
//
// It supports booleans, numbers, strings, times, durations, structs, and pointers to and slices of
// those. Names match regardless of case. Fields without a counterpart are skipped, and fields of
// incompatible types cause a panic, so each pair of types needs a round-trip test.
package protostruct

import (
	"reflect"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"
)

// Encode copies the struct src to the empty message dst. It replaces invalid UTF-8 in strings.
func Encode(dst proto.Message, src any) { assign(reflect.ValueOf(dst).Elem(), reflect.ValueOf(src)) }

// Decode copies src, which may be a nil pointer, to the zero struct that dst points to.
func Decode(dst any, src proto.Message) { assign(reflect.ValueOf(dst).Elem(), reflect.ValueOf(src)) }

func assign(dst, src reflect.Value) {
	if !dst.IsValid() || src.IsZero() {
		return
	}
	if v := convertTime(src.Interface()); v != nil {
		dst.Set(reflect.ValueOf(v))
		return
	}
	if dst.Kind() == reflect.Pointer {
		dst.Set(reflect.New(dst.Type().Elem()))
	}
	dst = reflect.Indirect(dst)
	src = reflect.Indirect(src)
	switch src.Kind() {
	case reflect.Struct:
		for i := range src.NumField() {
			if f := src.Type().Field(i); f.IsExported() {
				assign(exportedField(dst, f.Name), src.Field(i))
			}
		}
	case reflect.Slice:
		dst.Set(reflect.MakeSlice(dst.Type(), src.Len(), src.Len()))
		for i := range src.Len() {
			assign(dst.Index(i), src.Index(i))
		}
	case reflect.String:
		dst.SetString(strings.ToValidUTF8(src.String(), "\uFFFD"))
	default:
		dst.Set(src.Convert(dst.Type()))
	}
}

// exportedField returns the named field of the struct v, or the zero Value.
func exportedField(v reflect.Value, name string) reflect.Value {
	return v.FieldByNameFunc(func(field string) bool { return field[0] == name[0] && strings.EqualFold(field, name) })
}

// convertTime returns the counterpart of a time or a duration, and nil for any other value.
func convertTime(v any) any {
	switch v := v.(type) {
	case time.Time:
		return timestamppb.New(v)
	case time.Duration:
		return durationpb.New(v)
	case *timestamppb.Timestamp:
		return v.AsTime()
	case *durationpb.Duration:
		return v.AsDuration()
	}
	return nil
}
