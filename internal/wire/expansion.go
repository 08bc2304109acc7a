package wire

import (
	"sync"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

// The expansion of a message is the memory that decoding allocates for its submessages, lists and
// maps, apart from the bytes of its strings. It can be a hundred times the encoded size, because an
// empty submessage is encoded in two bytes.

const (
	// minExpanding is the encoded size up to which a message's expansion is negligible.
	minExpanding = 128
	// maxExpansion keeps sums of expansions from overflowing 32 bits.
	maxExpansion = 1 << 30
)

// A Sizer estimates the expansion of the messages of one type. It is safe for concurrent use.
type Sizer struct {
	fields map[protowire.Number]fieldCost // those that can expand
}

// fieldCost is the expansion of each value of a field.
type fieldCost struct {
	bytes   int
	packed  bool   // one record can hold many varints
	message *Sizer // nil for a scalar
}

var sizers sync.Map // by descriptor

// SizerOf returns the Sizer of a message type.
func SizerOf(d protoreflect.MessageDescriptor) *Sizer {
	s, ok := sizers.Load(d)
	if !ok {
		s, _ = sizers.LoadOrStore(d, newSizer(d, map[protoreflect.FullName]*Sizer{}))
	}
	return s.(*Sizer)
}

// newSizer builds the table with which a Sizer estimates the memory needed to decode a message of
// type d. For each field, it records the bytes that the decoder allocates per value, apart from the
// contents of strings. seen holds the types visited so far, so that a recursive type terminates.
func newSizer(d protoreflect.MessageDescriptor, seen map[protoreflect.FullName]*Sizer) *Sizer {
	if s := seen[d.FullName()]; s != nil {
		return s
	}
	s := &Sizer{fields: map[protowire.Number]fieldCost{}}
	seen[d.FullName()] = s

	add := func(f protoreflect.FieldDescriptor) {
		var c fieldCost
		if f.IsMap() {
			// Each entry costs the map's overhead and its value's struct, which the decoder
			// allocates even if the entry omits the value.
			c.bytes = 64 + structSize(f.MapValue().Message())
		} else if !d.IsMapEntry() {
			// A submessage costs its struct, and a scalar nothing. Within a map's entry, the case
			// above has already counted the value.
			c.bytes = structSize(f.Message())
		}
		if f.IsList() {
			size, isVarint := elementSize(f.Kind())
			c.bytes += size
			c.packed = isVarint
		}
		if f.Message() != nil {
			c.message = newSizer(f.Message(), seen)
		}
		if c != (fieldCost{}) { // most scalars allocate nothing
			s.fields[f.Number()] = c
		}
	}

	for i := range d.Fields().Len() {
		add(d.Fields().Get(i))
	}

	// Collect the extensions first. The registry is locked during the callback, and add uses it
	// too.
	var extensions []protoreflect.FieldDescriptor
	protoregistry.GlobalTypes.RangeExtensionsByMessage(d.FullName(), func(x protoreflect.ExtensionType) bool {
		extensions = append(extensions, x.TypeDescriptor())
		return true
	})
	for _, f := range extensions {
		add(f)
	}
	return s
}

// structSize returns the size of the generated struct for d, or 0 if d is nil.
func structSize(d protoreflect.MessageDescriptor) (size int) {
	if d == nil {
		return 0
	}
	const internalFields, slice = 48, 24
	for i := range d.Fields().Len() {
		if f := d.Fields().Get(i); f.IsList() {
			size += slice
		} else if o := f.ContainingOneof(); o == nil || o.Fields().Get(0) == f { // one field holds a oneof
			n, _ := elementSize(f.Kind())
			size += max(n, 8)
		}
	}
	return internalFields + size
}

// elementSize returns the size of a list's element, or 0 if it is no larger than its encoding.
func elementSize(k protoreflect.Kind) (size int, isVarint bool) {
	switch k {
	case protoreflect.BytesKind:
		return 24, false
	case protoreflect.StringKind:
		return 16, false
	case protoreflect.MessageKind, protoreflect.GroupKind:
		return 8, false
	case protoreflect.Int64Kind, protoreflect.Uint64Kind, protoreflect.Sint64Kind:
		return 8, true
	case protoreflect.Int32Kind, protoreflect.Uint32Kind, protoreflect.Sint32Kind, protoreflect.EnumKind:
		return 4, true
	}
	return 0, false
}

// Expansion estimates the expansion of an encoded message in bytes, without decoding it. It returns
// 0 if s is nil. Of a malformed message it counts the part before the fault.
func (s *Sizer) Expansion(b []byte) int {
	if len(b) <= minExpanding || s == nil || len(s.fields) == 0 {
		return 0
	}
	// A map's entry is a level here, but need not be one for the decoder.
	size, _ := s.measure(b, 2*protowire.DefaultRecursionLimit)
	return int(min(size, maxExpansion))
}

// measure estimates how many bytes decoding b would allocate for submessages, lists and maps. That
// can be a hundred times len(b). It stops at malformed input and below depth levels of nesting,
// where the decoder fails too.
//
// A proto2 group is a submessage with an end tag instead of a length. Inside one, measure stops at
// that tag, and returns the bytes after it as rest.
func (s *Sizer) measure(b []byte, depth int) (size int64, rest []byte) {
	for len(b) > 0 && depth >= 0 {
		number, kind, n := protowire.ConsumeTag(b)
		if n < 0 {
			break
		}
		b = b[n:]
		if kind == protowire.EndGroupType {
			return size, b
		}

		// c.bytes is the cost of one value of this field, and c.message measures a submessage's own
		// fields. Both are zero for a field that allocates nothing.
		c := s.fields[number]
		inner := int64(0)
		if kind == protowire.StartGroupType && c.message != nil {
			inner, b = c.message.measure(b, depth-1)
			size += int64(c.bytes) + inner
			continue
		}

		n = protowire.ConsumeFieldValue(number, kind, b)
		if n < 0 {
			break
		}
		if kind == protowire.BytesType && c.message != nil {
			content, _ := protowire.ConsumeBytes(b)
			inner, _ = c.message.measure(content, depth-1)
		} else if kind == protowire.BytesType && c.packed {
			// Count the numbers in a packed list. Each varint has exactly one byte whose high bit
			// is clear, and ^x>>7 is 1 for that byte.
			for _, x := range b[:n] {
				inner += int64(c.bytes) * int64(^x>>7)
			}
		}
		size += int64(c.bytes) + inner
		b = b[n:]
	}
	return size, nil
}
