package schema

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A member is a field or an enum value. Its meaning identifies it through all edits, which is what
// the checks cannot see.
type member struct {
	meaning int
	scope   string // Row, Part or State
	name    string
	number  int
	kind    string // a key of kinds, or "" for an enum value
	oneof   string
}

var kinds = map[string]string{
	"int64": "type: TYPE_INT64", "string": "type: TYPE_STRING", "enum": `type: TYPE_ENUM type_name: ".State"`,
}

// A design is one release of the message Row, which contains a Part. Both use the enum State.
type design struct {
	members  []member
	reserved []member
}

func (d design) in(scope string) []member {
	return slices.DeleteFunc(slices.Clone(d.members), func(m member) bool { return m.scope != scope })
}

func (d design) has(match func(member) bool) bool { return slices.ContainsFunc(d.members, match) }

// describe returns the declarations of a message or of the enum, in the text format.
func (d design) describe(scope string) string {
	var text strings.Builder
	var oneofs []string
	members := d.in(scope)
	slices.SortStableFunc(members, func(a, b member) int { return strings.Compare(a.oneof, b.oneof) })
	for _, m := range members {
		if m.kind == "" {
			fmt.Fprintf(&text, "value { name: %q number: %d }\n", m.name, m.number)
			continue
		}

		if m.oneof != "" && !slices.Contains(oneofs, m.oneof) {
			oneofs = append(oneofs, m.oneof)
			fmt.Fprintf(&text, "oneof_decl { name: %q }\n", m.oneof)
		}
		fmt.Fprintf(&text, "field { name: %q number: %d %s", m.name, m.number, kinds[m.kind])
		if m.oneof != "" {
			fmt.Fprintf(&text, " oneof_index: %d", len(oneofs)-1)
		}
		text.WriteString(" }\n")
	}

	for _, m := range d.reserved {
		end := m.number + 1
		if m.kind == "" { // an enum's range includes its end
			end = m.number
		}
		if m.scope == scope && !d.has(m.hasSameNumber) {
			fmt.Fprintf(&text, "reserved_range { start: %d end: %d }\n", m.number, end)
		}
	}
	return text.String()
}

func (m member) hasSameNumber(other member) bool {
	return m.scope == other.scope && m.number == other.number
}

func (m member) hasSameMeaning(other member) bool { return m.meaning == other.meaning }

func (d design) String() string {
	return `file { name: "row" syntax: "proto3"
		enum_type { name: "State" value { name: "NONE" number: 0 } ` + d.describe("State") + ` }
		message_type { name: "Part" ` + d.describe("Part") + ` }
		message_type { name: "Row" ` + d.describe("Row") + `
			field { name: "part" number: 1000 type: TYPE_MESSAGE type_name: ".Part" }
			field { name: "state" number: 1001 ` + kinds["enum"] + ` } } }`
}

// A version is a design that has been built.
type version struct {
	design
	row     proto.Message
	release *pb.Schema
}

func build(t *testing.T, d design) version {
	row := rowIn(t, d.String())
	return version{d, row, releaseOf(row)}
}

// field returns the message of row that has m, and the descriptor of m.
func (m member) field(row protoreflect.Message) (protoreflect.Message, protoreflect.FieldDescriptor) {
	if m.scope == "Part" {
		row = row.Mutable(row.Descriptor().Fields().ByName("part")).Message()
	}
	return row, row.Descriptor().Fields().ByName(protoreflect.Name(m.name))
}

// A storedRow is an encoded row, and what its writer has meant. The value of a field is its own
// meaning, or for an enum the meaning of its value.
type storedRow struct {
	encoded []byte
	values  map[int]int // by the meaning of the field
}

func (v version) write(t *testing.T, r *rand.Rand) storedRow {
	row := v.row.ProtoReflect().New()
	fields := slices.Concat(v.in("Row"), v.in("Part"))
	states := v.in("State")
	r.Shuffle(len(fields), func(i, j int) { fields[i], fields[j] = fields[j], fields[i] })
	for _, m := range fields {
		switch message, f := m.field(row); {
		case m.kind == "int64":
			message.Set(f, protoreflect.ValueOfInt64(int64(m.meaning)))
		case m.kind == "string":
			message.Set(f, protoreflect.ValueOfString(fmt.Sprint(m.meaning)))
		case len(states) > 0:
			message.Set(f, protoreflect.ValueOfEnum(protoreflect.EnumNumber(states[r.IntN(len(states))].number)))
		}
	}

	encoded, err := proto.Marshal(row.Interface())
	if err != nil {
		t.Fatal(err)
	}
	return storedRow{encoded, v.values(row)}
}

// unknownValue stands for a number that a release's enum lacks.
const unknownValue = -1

// values returns storedRow.values as v understands row.
func (v version) values(row protoreflect.Message) map[int]int {
	values := map[int]int{}
	for _, m := range slices.Concat(v.in("Row"), v.in("Part")) {
		switch message, f := m.field(row); {
		case !message.Has(f):
		case m.kind != "enum":
			var n int
			_, _ = fmt.Sscan(message.Get(f).String(), &n) // another text differs from every meaning
			values[m.meaning] = n
		default:
			values[m.meaning] = unknownValue
			state := member{scope: "State", number: int(message.Get(f).Enum())}
			if i := slices.IndexFunc(v.members, state.hasSameNumber); i >= 0 {
				values[m.meaning] = v.members[i].meaning
			}
		}
	}
	return values
}

// misreading describes a field of rows that v does not read as it was written, or returns "".
func (v version) misreading(rows []storedRow) string {
	for _, stored := range rows {
		row := v.row.ProtoReflect().New()
		if err := proto.Unmarshal(stored.encoded, row.Interface()); err != nil {
			return err.Error()
		}

		read := v.values(row)
		for _, m := range v.members {
			want := stored.values[m.meaning]
			if m.kind == "enum" && want != 0 && !v.has(member{meaning: want}.hasSameMeaning) {
				want = unknownValue
			}
			if read[m.meaning] != want {
				return fmt.Sprintf("%s is read as %d, want %d", m.name, read[m.meaning], want)
			}
		}
	}
	return ""
}

// An editor makes the next release of a history.
//
// It edits a member at most once in a release, and reuses only the numbers that earlier releases
// have removed. Otherwise a misreading could have the same descriptors as a rename or a removal.
type editor struct {
	design
	rand     *rand.Rand
	accepted []design // the history, oldest first
	serial   *int     // makes new meanings, names and numbers

	edited   []member
	suspects []member // the members that a refusal may name; if empty, the release must pass
}

func (e *editor) next() int {
	*e.serial++
	return *e.serial
}

func (e *editor) newMember(scope string) member {
	n := e.next()
	m := member{meaning: n, scope: scope, name: fmt.Sprintf("m%dx", n), number: n}
	if scope != "State" {
		m.kind = []string{"int64", "string", "enum"}[e.rand.IntN(3)]
		m.oneof = e.anyOneof()
	}
	return m
}

func (e *editor) anyOneof() string { return []string{"", "", "a", "b"}[e.rand.IntN(4)] }

func (e *editor) add(m member) {
	e.members = append(e.members, m)
	e.edited = append(e.edited, m)
}

// take removes a random member of the scope that has not been edited yet, and returns it.
func (e *editor) take(scope string) (m member, ok bool) {
	candidates := slices.DeleteFunc(e.in(scope), func(m member) bool {
		return slices.ContainsFunc(e.edited, m.hasSameMeaning)
	})
	if len(candidates) == 0 {
		return m, false
	}
	m = candidates[e.rand.IntN(len(candidates))]
	e.members = slices.DeleteFunc(e.members, m.hasSameMeaning)
	e.edited = append(e.edited, m)
	return m, true
}

// removed returns a member that an earlier release has removed, as it was last declared.
func (e *editor) removed(scope string) (m member, ok bool) {
	latest := e.accepted[len(e.accepted)-1]
	var candidates []member
	for _, d := range slices.Backward(e.accepted) {
		for _, m := range d.in(scope) {
			isUsed := latest.has(m.hasSameNumber) || e.has(m.hasSameNumber)
			if !isUsed && !slices.ContainsFunc(candidates, m.hasSameMeaning) {
				candidates = append(candidates, m)
			}
		}
	}
	if len(candidates) == 0 {
		return m, false
	}
	return candidates[e.rand.IntN(len(candidates))], true
}

// hasJoinedOneof reports whether a field of d has entered the oneof to which m returns. The record
// has only the latest oneof of each field, so it cannot tell that from a rollback.
func (e *editor) hasJoinedOneof(m member) bool {
	return m.oneof != "" && e.has(func(other member) bool {
		wasBeside := func(d design) bool {
			oneofOf := func(of member) string { return d.members[slices.IndexFunc(d.members, of.hasSameMeaning)].oneof }
			hasBoth := d.has(m.hasSameMeaning) && d.has(other.hasSameMeaning)
			return hasBoth && (oneofOf(m) == "" || oneofOf(m) != oneofOf(other))
		}
		isSibling := other.scope == m.scope && other.oneof == m.oneof && !other.hasSameMeaning(m)
		return isSibling && slices.ContainsFunc(e.accepted, wasBeside)
	})
}

// edits change the next release. Each may do nothing.
var edits = []struct {
	name  string
	apply func(e *editor, scope string)
}{
	{"add", func(e *editor, scope string) { e.add(e.newMember(scope)) }},
	{"remove", func(e *editor, scope string) { e.take(scope) }},
	{"reserve", func(e *editor, scope string) {
		if m, ok := e.take(scope); ok && !slices.ContainsFunc(e.reserved, m.hasSameNumber) {
			e.reserved = append(e.reserved, m)
		}
	}},
	{"rename", func(e *editor, scope string) {
		if m, ok := e.take(scope); ok {
			m.name = e.newMember(scope).name
			e.add(m)
		}
	}},
	{"replace with another type", func(e *editor, scope string) {
		if m, ok := e.take(scope); ok && m.kind != "" {
			other := e.newMember(scope)
			other.name = m.name
			other.kind = map[string]string{"int64": "string", "string": "enum", "enum": "int64"}[m.kind]
			e.add(other)
		}
	}},
	{"renumber", func(e *editor, scope string) {
		if m, ok := e.take(scope); ok {
			m.number = e.next()
			e.add(m)
			e.suspects = append(e.suspects, m)
		}
	}},
	{"swap numbers", func(e *editor, scope string) {
		a, _ := e.take(scope)
		if b, ok := e.take(scope); ok {
			a.number, b.number = b.number, a.number
			e.add(a)
			e.add(b)
			e.suspects = append(e.suspects, a, b)
		}
	}},
	{"close a gap", func(e *editor, scope string) {
		gone, _ := e.take(scope)
		if m, ok := e.take(scope); ok {
			m.number = gone.number
			e.add(m)
			e.suspects = append(e.suspects, m, gone)
		}
	}},
	{"reuse a number", func(e *editor, scope string) {
		if gone, ok := e.removed(scope); ok {
			m := e.newMember(scope)
			m.number = gone.number
			e.add(m)
			e.suspects = append(e.suspects, gone)
		}
	}},
	{"bring back", func(e *editor, scope string) {
		m, ok := e.removed(scope)
		if !ok || e.has(func(other member) bool { return other.name == m.name }) {
			return
		}
		if m.kind != "" && e.rand.IntN(2) == 0 {
			m.oneof = e.anyOneof()
		}
		e.add(m)
		e.suspects = append(e.suspects, m)
	}},
	{"change a oneof", func(e *editor, scope string) {
		if m, ok := e.take(scope); ok && m.kind != "" {
			m.oneof = e.anyOneof()
			e.add(m)
			e.suspects = append(e.suspects, m)
			e.suspects = append(e.suspects, e.in(scope)...) // the refusal names any two of a oneof
		}
	}},
}

// isAmbiguous reports whether a removed field returns in a way that the record cannot judge.
func (e *editor) isAmbiguous() bool {
	latest := e.accepted[len(e.accepted)-1]
	return e.has(func(m member) bool { return !latest.has(m.hasSameMeaning) && e.hasJoinedOneof(m) })
}

func refusal(record, release *pb.Schema) *Conflict {
	return cmp.Or(Check(record, release), CheckNumbers(record, release))
}

func TestReleaseIsRefusedOrReadsEveryValueAndCanBeRolledBack(t *testing.T) {
	t.Parallel()
	outcomes := map[string]int{}
	for seed := range uint64(150) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) { evolve(t, rand.New(rand.NewPCG(seed, 0)), outcomes) })
	}

	for _, outcome := range []string{"add: true", "remove: true", "reserve: true", "rename: true",
		"replace with another type: true", "renumber: false", "swap numbers: false", "close a gap: false",
		"reuse a number: false", "bring back: true", "bring back: false", "change a oneof: true",
		"change a oneof: false"} {
		if outcomes[outcome] == 0 {
			t.Errorf("no release had the outcome %q", outcome)
		}
	}
}

// evolve deploys random releases. It counts whether those with one edit have passed.
func evolve(t *testing.T, r *rand.Rand, outcomes map[string]int) {
	scopes := []string{"Row", "Part", "State"}
	first := editor{rand: r, serial: new(int)}
	for i := range 12 {
		first.add(first.newMember(scopes[i%len(scopes)]))
	}
	current := build(t, first.design)
	accepted := []design{current.design}
	record := New(current.release)
	rows := []storedRow{current.write(t, r), current.write(t, r)}

	for range 20 {
		e := editor{design: design{slices.Clone(current.members), slices.Clone(current.reserved)},
			rand: r, accepted: accepted, serial: first.serial}
		var names []string
		for range 1 + r.IntN(3) {
			edit := edits[r.IntN(len(edits))]
			edit.apply(&e, scopes[r.IntN(len(scopes))])
			names = append(names, edit.name)
		}
		if e.isAmbiguous() {
			continue
		}

		next := build(t, e.design)
		step := fmt.Sprintf("%q, from\n%v\nto\n%v", names, current.design, next.design)
		conflict := refusal(record, next.release)
		outcomes[fmt.Sprint(strings.Join(names, ", "), ": ", conflict == nil)]++
		if conflict != nil {
			isNamed := func(m member) bool { return strings.Contains(conflict.Text, m.name) }
			if !slices.ContainsFunc(e.suspects, isNamed) {
				t.Fatalf("the refusal names no cause: %s\n%s", conflict.Text, step)
			}
			continue
		}

		record = Merge(record, next.release)
		rows = append(rows, next.write(t, r), next.write(t, r))
		if problem := next.misreading(rows); problem != "" {
			t.Fatalf("the release has passed, but %s: %s", problem, step)
		}
		if conflict := refusal(record, current.release); conflict != nil {
			t.Fatalf("the rollback is refused: %s\n%s", conflict.Text, step)
		}
		if problem := current.misreading(rows); problem != "" {
			t.Fatalf("after the rollback, %s: %s", problem, step)
		}
		current = next
		accepted = append(accepted, next.design)
	}
}

func TestCheckMoveRefusesARenumberedField(t *testing.T) {
	t.Parallel()
	total := member{scope: "Row", name: "total", number: 1, kind: "int64"}
	source := New(build(t, design{members: []member{total}}).release)
	total.number++
	target := New(build(t, design{members: []member{total}}).release)
	if err := CheckMove(source, target); err == nil || !strings.Contains(err.Error(), "moves field Row.total") {
		t.Errorf("CheckMove() = %v", err)
	}
}

func TestUnreservedFieldsAreThoseThatAReplyWouldPassOn(t *testing.T) {
	t.Parallel()
	field := func(scope, name string, number int) member {
		return member{scope: scope, name: name, number: number, kind: "enum"}
	}
	kept := field("Row", "kept", 1)
	reserved := field("Row", "reserved", 2)
	stored := build(t, design{members: []member{kept, reserved, field("Row", "hash", 3), field("Part", "salt", 2),
		{scope: "State", name: "PAID", number: 1}}})
	own := build(t, design{members: []member{kept}, reserved: []member{reserved}})

	declared := map[string]protoreflect.MessageType{"t": own.row.ProtoReflect().Type()}
	record := Merge(New(stored.release), own.release)
	if got := UnreservedFields(record, declared); got != nil {
		t.Errorf("a table without rows has the fields %q", got)
	}
	got := UnreservedFields(MarkRows(record, func(string) bool { return true }), declared)
	if want := []string{"t.part.salt (1000.2)", "t.hash (3)"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
