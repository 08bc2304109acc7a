package mirror

import (
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

// schema describes what a mirror delivers: the tables of its release, less the excluded ones.
type schema struct {
	tables    map[string]protoreflect.MessageType // see Batch.Tables
	excluded  map[string]bool                     // the tables whose changes the sink never receives
	noHistory map[string]bool                     // see Batch.NoHistory
	hash      string                              // see Position.Schema
}

// newSchema applies the exclusions in o to the tables that a release declares.
func newSchema(declared map[string]protoreflect.MessageType, o options) (schema, error) {
	s := schema{tables: maps.Clone(declared), excluded: map[string]bool{}, noHistory: map[string]bool{}}
	for _, name := range slices.Concat(o.excludedTables, o.excludedHistory) {
		// Ignoring a misspelled name would copy the rows that the user wants to keep out.
		if declared[name] == nil {
			return schema{}, fmt.Errorf("exclude %q: this release has no such table or topic; it has %s",
				name, strings.Join(slices.Sorted(maps.Keys(declared)), ", "))
		}
		s.noHistory[name] = true
	}

	for _, name := range o.excludedTables {
		s.excluded[name] = true
		delete(s.tables, name)
	}

	s.hash = s.computeHash()
	return s, nil
}

// computeHash returns a hash of everything that can influence how a sink decodes and stores a row.
func (s schema) computeHash() string {
	d := typeDescriber{seen: map[protoreflect.Descriptor]bool{}}
	for name, rowType := range s.tables {
		d.addLine("table", name, rowType.Descriptor().FullName(), s.noHistory[name])
		d.addMessage(rowType.Descriptor())
	}

	// Maps and registries have no fixed order.
	slices.Sort(d.lines)
	sum := sha256.Sum256([]byte(strings.Join(slices.Compact(d.lines), "")))
	return fmt.Sprintf("%x", sum[:16])
}

// typeDescriber collects one line of text for each field and enum value that a row can contain.
type typeDescriber struct {
	seen  map[protoreflect.Descriptor]bool
	lines []string
}

func (d *typeDescriber) addLine(parts ...any) { d.lines = append(d.lines, fmt.Sprintln(parts...)) }

func (d *typeDescriber) addMessage(m protoreflect.MessageDescriptor) {
	if d.seen[m] { // a type can be recursive
		return
	}
	d.seen[m] = true
	d.addLine("message", m.FullName())

	for i := range m.Fields().Len() {
		d.addField(m.Fields().Get(i))
	}

	// Collect the registry's types before visiting them, because it holds a lock while it iterates.
	var extensions []protoreflect.ExtensionType
	protoregistry.GlobalTypes.RangeExtensionsByMessage(m.FullName(), func(x protoreflect.ExtensionType) bool {
		extensions = append(extensions, x)
		return true
	})
	for _, x := range extensions {
		d.addField(x.TypeDescriptor())
	}

	// An Any can contain every message that the program links.
	if m.FullName() == "google.protobuf.Any" {
		for _, linked := range slices.Collect(protoregistry.GlobalTypes.RangeMessages) {
			d.addMessage(linked.Descriptor())
		}
	}
}

func (d *typeDescriber) addField(f protoreflect.FieldDescriptor) {
	name := f.FullName()
	d.addLine("field", name, f.Number(), f.JSONName(), f.Kind(), f.Cardinality(), f.HasPresence(), f.IsMap(),
		f.Default())

	if oneof := f.ContainingOneof(); oneof != nil {
		d.addLine("oneof", name, oneof.Name())
	}
	if m := f.Message(); m != nil {
		d.addLine("type", name, m.FullName())
		d.addMessage(m)
	}
	if enum := f.Enum(); enum != nil {
		// The index matters, because the first of several aliases names a number.
		for i := range enum.Values().Len() {
			value := enum.Values().Get(i)
			d.addLine("value", name, i, value.Number(), value.Name())
		}
	}
}
