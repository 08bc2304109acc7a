package tables

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protopath"
	"google.golang.org/protobuf/reflect/protorange"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

// SetUnknownMembers gives Put the result of schema.UnknownMembers.
func (s *DB) SetUnknownMembers(byTable map[string][]string) { s.unknownMembers.Store(&byTable) }

// dropReplacedMembers removes each unknown field of row that is in a oneof with a field that is
// set. A release that knows both would otherwise read the one with the higher number.
func (s *DB) dropReplacedMembers(table string, row protoreflect.Message) {
	byTable := s.unknownMembers.Load()
	if byTable == nil || len((*byTable)[table]) == 0 {
		return
	}
	skipAny := protorange.Options{Resolver: (*protoregistry.Types)(nil)}
	_ = skipAny.Range(row, func(path protopath.Values) error {
		m, ok := path.Index(-1).Value.Interface().(protoreflect.Message)
		for i := 0; ok && i < m.Descriptor().Oneofs().Len(); i++ {
			if o := m.Descriptor().Oneofs().Get(i); m.WhichOneof(o) != nil {
				dropUnknown(m, func(n protowire.Number) bool {
					return slices.Contains((*byTable)[table], fmt.Sprintf("%s.%d", o.FullName(), n))
				})
			}
		}
		return nil
	}, nil)
}

// dropUnknown writes to m only if it has a matching unknown field.
func dropUnknown(m protoreflect.Message, match func(protowire.Number) bool) {
	var kept protoreflect.RawFields
	for rest := m.GetUnknown(); len(rest) > 0; {
		n, _, size := protowire.ConsumeField(rest)
		if size < 0 {
			return
		} else if !match(n) {
			kept = append(kept, rest[:size]...)
		}
		rest = rest[size:]
	}
	if len(kept) < len(m.GetUnknown()) {
		m.SetUnknown(kept)
	}
}
