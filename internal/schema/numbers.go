package schema

import (
	"cmp"
	"fmt"
	"strconv"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// CheckNumbers returns a conflict if release gives a stored number another meaning, which the
// comparison of types in Check cannot notice. If it accepts a release, it accepts the rollback too.
//
// As for CheckTasks, record must have the declarations of the group's latest primary. CheckNumbers
// finds nothing unless both arguments have their descriptors.
func CheckNumbers(record, release *pb.Schema) *Conflict {
	if len(record.GetFiles()) == 0 {
		return nil
	}

	latest := rowTypes(record)
	declared := rowTypes(release)
	for _, t := range record.GetTables() {
		old := latest[t.GetName()]
		own := declared[t.GetName()]
		if old == nil || own == nil {
			continue
		}

		if change := cmp.Or(visited{}.findMove(old, own), findReuse(t.GetFields(), old, own)); change != "" {
			return conflict("table "+t.GetName(), change, "the stored numbers", "replica: this release would misread "+
				"the rows of table %q, because it %s; undo that, and add a new name with a new number instead",
				t.GetName(), change)
		}
	}
	return nil
}

// rowTypes returns the types of the tables for which s has a descriptor, by name.
func rowTypes(s *pb.Schema) map[string]protoreflect.MessageDescriptor {
	decoder, err := NewDecoder(s)
	if err != nil {
		return nil
	}

	types := map[string]protoreflect.MessageDescriptor{}
	for _, t := range s.GetTables() {
		if row, err := decoder.Type(t.GetName()); err == nil {
			types[t.GetName()] = row.Descriptor()
		}
	}
	return types
}

// visited holds the pairs of types that have been compared, because types can be recursive.
type visited map[[2]protoreflect.FullName]bool

// findMove describes a name that has another number in own than in old, or two fields that have
// entered or left a oneof. It returns "" if there is none. Its rules are symmetric, so that a
// release that has passed them can be rolled back.
func (v visited) findMove(old, own protoreflect.MessageDescriptor) string {
	pair := [2]protoreflect.FullName{old.FullName(), own.FullName()}
	if v[pair] {
		return ""
	}
	v[pair] = true

	change := cmp.Or(findSplit(old, own), findSplit(own, old))
	for i := 0; i < old.Fields().Len() && change == ""; i++ {
		f := old.Fields().Get(i)
		named := own.Fields().ByName(f.Name())
		numbered := own.Fields().ByNumber(f.Number())

		// A field whose type changes must get a new number, and may keep its name.
		isMoved := named != nil && named != numbered && typeOf(named) == typeOf(f)
		switch {
		case isMoved:
			change = fmt.Sprintf("moves field %s from %d to %d", named.FullName(), f.Number(), named.Number())
		case numbered == nil:
		case f.Message() != nil && numbered.Message() != nil:
			change = v.findMove(f.Message(), numbered.Message())
		case f.Enum() != nil && numbered.Enum() != nil:
			change = findMovedValue(f.Enum(), numbered.Enum())
		}
	}
	return change
}

// findMovedValue is like findMove for an enum.
func findMovedValue(old, own protoreflect.EnumDescriptor) string {
	for i := range old.Values().Len() {
		value := old.Values().Get(i)
		if named := own.Values().ByName(value.Name()); named != nil && named.Number() != value.Number() {
			return fmt.Sprintf("moves value %s from %d to %d", named.FullName(), value.Number(), named.Number())
		}
	}
	return ""
}

// findSplit describes two fields that exclude each other in a, but not in b. If b has written both,
// a reads only one.
func findSplit(a, b protoreflect.MessageDescriptor) string {
	for i := range a.Oneofs().Len() {
		var first protoreflect.FieldDescriptor
		members := a.Oneofs().Get(i).Fields()
		for j := range members.Len() {
			switch f := b.Fields().ByNumber(members.Get(j).Number()); {
			case f == nil:
			case first == nil:
				first = f
			case f.ContainingOneof() == nil || f.ContainingOneof() != first.ContainingOneof():
				return fmt.Sprintf("moves the fields %s and %s into or out of a oneof", first.FullName(), f.Name())
			}
		}
	}
	return ""
}

// findReuse describes a stored field or enum value that old has removed, and whose number own
// declares for something else. It may return as it was, which is what a rollback does.
func findReuse(stored []*pb.FieldSchema, old, own protoreflect.MessageDescriptor) string {
	for _, f := range stored {
		returned := lookUp(own, f.GetPath())
		if returned == nil || lookUp(old, f.GetPath()) != nil {
			continue
		}

		field, isField := returned.(protoreflect.FieldDescriptor)
		switch {
		case returned.Name() != protoreflect.FullName(f.GetName()).Name():
			return fmt.Sprintf("gives %s the number of the removed %s", returned.FullName(), f.GetName())
		case isField && oneofOf(field).Name() != protoreflect.FullName(f.GetOneof()).Name():
			return fmt.Sprintf("moves the removed field %s into or out of a oneof", returned.FullName())
		}
	}
	return ""
}

// UnreservedFields returns the stored fields that a release with the given tables neither declares
// nor reserves, such as "users.password_hash (2)". A reply that contains their row carries them as
// unknown fields. record must mark the tables that have rows.
func UnreservedFields(record *pb.Schema, declared map[string]protoreflect.MessageType) (fields []string) {
	for _, t := range record.GetTables() {
		row := declared[t.GetName()]
		if row == nil || !t.GetHasRows() || tables.IsReserved(t.GetName()) {
			continue
		}
		for _, f := range t.GetFields() {
			if isUnreserved(row.Descriptor(), f.GetPath()) {
				fields = append(fields, fmt.Sprintf("%s.%s (%s)", t.GetName(), f.GetName(), f.GetPath()))
			}
		}
	}
	return fields
}

// isUnreserved reports whether path ends with a number that its message neither uses nor reserves.
func isUnreserved(row protoreflect.MessageDescriptor, path string) bool {
	parent, number := splitPath(row, path)
	message, ok := parent.(protoreflect.MessageDescriptor)
	return ok && lookUp(row, path) == nil && !message.ReservedRanges().Has(protoreflect.FieldNumber(number))
}

// lookUp returns the field or the enum value with the given FieldSchema.path in row, or nil.
func lookUp(row protoreflect.MessageDescriptor, path string) protoreflect.Descriptor {
	switch parent, number := splitPath(row, path); parent := parent.(type) {
	case protoreflect.MessageDescriptor:
		return parent.Fields().ByNumber(protoreflect.FieldNumber(number))
	case protoreflect.EnumDescriptor:
		return parent.Values().ByNumber(protoreflect.EnumNumber(number))
	}
	return nil
}

// splitPath returns the last number of a FieldSchema.path, and the message or the enum in row to
// which that number belongs. parent is nil if row lacks it.
func splitPath(row protoreflect.MessageDescriptor, path string) (parent protoreflect.Descriptor, number int) {
	at := strings.LastIndexAny(path, "."+valueSeparator)
	number, _ = strconv.Atoi(path[at+1:]) // fieldsOf has formatted it
	if at < 0 {
		return row, number
	}

	outer, ok := lookUp(row, path[:at]).(protoreflect.FieldDescriptor)
	switch {
	case !ok:
		return nil, number
	case path[at] == '.':
		return outer.Message(), number
	}
	return outer.Enum(), number
}
