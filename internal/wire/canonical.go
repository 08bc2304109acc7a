package wire

import (
	"sync"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

const (
	anyName = "google.protobuf.Any"
	// maxAnyDepth bounds the work for nested Any values, each of which is decoded separately.
	maxAnyDepth = 8
)

var deterministic = proto.MarshalOptions{AllowPartial: true, Deterministic: true}

// Canonical returns the bytes that represent m in a digest, given its deterministic encoding.
//
// Deterministic marshalling treats the value of a google.protobuf.Any as opaque, and anypb.New
// encodes maps in random order. Canonical re-encodes every such value whose type is linked into the
// program. It modifies neither argument, and returns encoded itself if m holds no Any.
func Canonical(m proto.Message, encoded []byte) []byte {
	if !mayHoldAny(m.ProtoReflect().Descriptor()) {
		return encoded
	}
	found := false
	visitAny(m.ProtoReflect(), func(protoreflect.Message) { found = true })
	if !found {
		return encoded
	}
	return reencode(m.ProtoReflect().Type(), encoded, maxAnyDepth)
}

// reencode returns the canonical form of an encoded message, or the input if it is malformed.
func reencode(t protoreflect.MessageType, encoded []byte, depth int) []byte {
	m := t.New()
	if (proto.UnmarshalOptions{AllowPartial: true}).Unmarshal(encoded, m.Interface()) != nil {
		return encoded
	}
	visitAny(m, func(a protoreflect.Message) {
		fields := a.Descriptor().Fields()
		url, value := fields.ByName("type_url"), fields.ByName("value")
		if inner, err := protoregistry.GlobalTypes.FindMessageByURL(a.Get(url).String()); err == nil && depth > 0 {
			a.Set(value, protoreflect.ValueOfBytes(reencode(inner, a.Get(value).Bytes(), depth-1)))
		}
	})
	b, err := deterministic.Marshal(m.Interface())
	if err != nil {
		return encoded
	}
	return b
}

// visitAny calls visit for each outermost Any in m.
func visitAny(m protoreflect.Message, visit func(protoreflect.Message)) {
	if m.Descriptor().FullName() == anyName {
		visit(m)
		return
	}
	m.Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		switch {
		case f.Message() == nil || !mayHoldAny(f.Message()):
		case f.IsMap():
			for _, entry := range v.Map().Range {
				visitAny(entry.Message(), visit)
			}
		case f.IsList():
			for i := range v.List().Len() {
				visitAny(v.List().Get(i).Message(), visit)
			}
		default:
			visitAny(v.Message(), visit)
		}
		return true
	})
}

// anyHolders caches mayHoldAny by the full name of the type.
var anyHolders sync.Map

// mayHoldAny reports whether a message of this type can be or contain an Any.
func mayHoldAny(d protoreflect.MessageDescriptor) bool {
	if known, ok := anyHolders.Load(d.FullName()); ok {
		return known.(bool)
	}
	holds := reachesAny(d, map[protoreflect.FullName]bool{})
	anyHolders.Store(d.FullName(), holds)
	return holds
}

func reachesAny(d protoreflect.MessageDescriptor, seen map[protoreflect.FullName]bool) bool {
	if d.FullName() == anyName || d.ExtensionRanges().Len() > 0 {
		return true
	}
	seen[d.FullName()] = true
	for i := range d.Fields().Len() {
		if inner := d.Fields().Get(i).Message(); inner != nil && !seen[inner.FullName()] && reachesAny(inner, seen) {
			return true
		}
	}
	return false
}
