package record

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	"github.com/understudy-rpc/understudy/internal/format"
)

// MaxSize is the maximum size of an encoded record, in bytes.
const MaxSize = 256 << 10

// A Record is a decoded record. It is immutable. The zero value is the record of a group for which
// the store holds none.
//
// The encoding is a JSON object. Identifiers are decimal strings, because a JSON number holds only
// 53 bits. Every field is optional, and the default format is 1:
//
//	{"format":         1,
//	 "group":          {"id": "7", "protocol": 1, "level": "Stable"},
//	 "mayCreate":      true,
//	 "primary":        {"name": "a", "incarnation": "9", "epoch": 12},
//	 "inSync":         [{"name": "a", "incarnation": "9", "addr": "a:7000"}],
//	 "inSyncRevision": 12,
//	 "offset":         1000,
//	 "skipped":        ["call-42-9f3a61c0"],
//	 "watermark":      {"member": {"name": "a", "incarnation": "9"}, "orderNum": 41},
//	 "shardMap":       {"version": 1, "groups": ["bank"], "owners": "AAAA…"}}
type Record struct {
	encoded string
	raw     map[string]json.RawMessage // all fields, including those of a later release
	ignored error

	group          Group
	mayCreate      bool
	primary        primary
	inSync         []Replica // each member's last registration, which may lack an address
	inSyncRevision int64
	offset         int64
	skipped        []string
	watermark      Watermark
	shardMap       ShardMap
}

type primary struct {
	Member
	Epoch         uint64 `json:"epoch"`
	FirstOrderNum uint64 `json:"firstOrderNum,omitempty"`
	Versions      string `json:"versions,omitempty"`
}

// A field is one field of the JSON object.
type field struct {
	name     string
	value    any          // points into a Record
	validate func() error // runs only if the field is present
}

func (r *Record) fields() []field {
	return []field{
		{"group", &r.group, func() error { return r.group.Validate() }},
		{"mayCreate", &r.mayCreate, func() error { return nil }},
		{"primary", &r.primary, func() error {
			return cmp.Or(r.primary.Validate(), ValidText("versions", r.primary.Versions, maxVersions),
				checkRevision(int64(r.primary.Epoch), 1))
		}},
		{"inSync", &r.inSync, r.validateInSync},
		{"inSyncRevision", &r.inSyncRevision, func() error { return checkRevision(r.inSyncRevision, 0) }},
		{"offset", &r.offset, func() error { return checkRevision(r.offset, 0) }},
		{"skipped", &r.skipped, func() error { return nil }},
		{"watermark", &r.watermark, func() error { return r.watermark.Member.Validate() }},
		{"shardMap", &r.shardMap, func() error { return r.shardMap.Validate() }},
	}
}

// checkRevision leaves room above maxRevision, which Repair may reach, and below an overflow.
func checkRevision(revision, lowest int64) error {
	if revision < lowest || revision > maxRevision+maxRevision/2 {
		return errors.New("is out of range")
	}
	return nil
}

func (r *Record) validateInSync() error {
	slices.SortFunc(r.inSync, byName)
	for i, m := range r.inSync {
		if err := m.Member.Validate(); err != nil {
			return err
		}
		if i > 0 && r.inSync[i-1].Name == m.Name {
			return fmt.Errorf("lists %q twice", m.Name)
		}
	}
	return nil
}

// Decode decodes the value of a key that holds a record. It returns a *MalformedError for that key
// if a field is invalid, because a view that misses the primary or an in-sync member is unsafe. The
// exception is the shard map, which does not affect elections; see [Record.Ignored]. A record of a
// newer format is an error too, so no transition can overwrite it.
func Decode(key, value string) (Record, error) {
	r := Record{encoded: value}
	if len(value) > MaxSize {
		return Record{}, &MalformedError{Key: key, Reason: fmt.Sprintf("has more than %d bytes", MaxSize)}
	}
	if err := json.Unmarshal([]byte(value), &r.raw); err != nil || r.raw == nil {
		return Record{}, &MalformedError{Key: key, Reason: "is not a JSON object"}
	}
	if err := checkFormat(key, r.raw[formatField]); err != nil {
		return Record{}, err
	}
	for _, f := range r.fields() {
		raw, ok := r.raw[f.name]
		if !ok {
			continue
		}
		if err := json.Unmarshal(raw, f.value); err != nil || f.validate() != nil {
			bad := &MalformedError{Key: key, Reason: fmt.Sprintf("%s: %.200v", f.name, cmp.Or(err, f.validate()))}
			if f.value != &r.shardMap {
				return Record{}, bad
			}
			r.shardMap = ShardMap{}
			r.ignored = bad
		}
	}
	return r, nil
}

const formatField = "format"

// checkFormat returns a *MalformedError unless this build reads the format in raw, or raw is nil.
func checkFormat(key string, raw json.RawMessage) error {
	version := uint32(1)
	if raw != nil {
		if err := json.Unmarshal(raw, &version); err != nil || version == 0 {
			return &MalformedError{Key: key, Reason: "format: is not a positive integer"}
		}
	}

	if err := format.Check("the record has format", version, format.Record); err != nil {
		return &MalformedError{Key: key, Reason: err.Error(), isNewer: true}
	}
	return nil
}

// HasGroup reports whether an encoded record belongs to a group that exists. A malformed record
// counts as one.
func HasGroup(value string) bool {
	r, err := Decode("", value)
	return err != nil || !r.group.IsZero()
}

// Ignored returns a *MalformedError if Decode omitted a malformed shard map, and otherwise nil.
func (r Record) Ignored() error { return r.ignored }

// Encoded returns the value to store, or "" for the zero Record.
func (r Record) Encoded() string { return r.encoded }

// Primary returns the primary and its epoch, or zero values if there is none.
func (r Record) Primary() (Member, uint64) { return r.primary.Member, r.primary.Epoch }

// State returns the group's State at a revision of the store, given the live registrations. The
// result shares no memory with r or registered.
func (r Record) State(revision int64, registered []Replica) State {
	s := State{
		// The store's revision can be behind the record if the store was restored between the read
		// and the write of a transition. The next epoch must still exceed the recorded ones.
		Revision: max(revision+r.offset, int64(r.primary.Epoch), r.inSyncRevision),
		Group:    r.group, Primary: r.primary.Member, Epoch: r.primary.Epoch, FirstOrderNum: r.primary.FirstOrderNum,
		Versions: r.primary.Versions, InSyncRevision: r.inSyncRevision, Watermark: r.watermark,
		Replicas: slices.SortedFunc(slices.Values(registered), byName),
		Skipped:  slices.Sorted(slices.Values(r.skipped)), ShardMap: r.shardMap.Clone(), MayCreate: r.mayCreate,
	}
	for _, last := range r.inSync {
		s.InSync = append(s.InSync, last.Member)
		if _, ok := s.registered(last.Member); !ok && last.Validate() == nil {
			s.Unregistered = append(s.Unregistered, last)
		}
	}
	return s
}

// Update returns the record that replaces r after a transition to next. revision is the store's
// revision at which r was read. Update preserves the fields that a later release has added, unless
// they describe something that the transition replaces: a group, a primary, a watermark or the
// in-sync set. It returns an *InvalidError if Decode rejects the result.
func (r Record) Update(revision int64, next State) (Record, error) {
	// The write will have at least the store's revision+1. offset is how far the group's revisions
	// are ahead of the store's, as they are after the repair of a store that was rolled back.
	updated := Record{
		group: next.Group, primary: primary{next.Primary, next.Epoch, next.FirstOrderNum, next.Versions},
		inSyncRevision: next.InSyncRevision, offset: next.Revision - (revision + 1),
		skipped: next.Skipped, watermark: next.Watermark, shardMap: next.ShardMap, mayCreate: next.MayCreate,
	}
	for _, m := range next.InSync {
		updated.inSync = append(updated.inSync, next.lastRegistration(m))
	}

	// Start with the stored JSON, which includes unknown fields, and replace only what has changed.
	raw := map[string]json.RawMessage{}
	before := r.fields()
	maps.Copy(raw, r.raw)
	raw[formatField] = encode(format.Record)
	for i, f := range updated.fields() {
		switch {
		case reflect.DeepEqual(f.value, before[i].value):
		case reflect.ValueOf(f.value).Elem().IsZero():
			delete(raw, f.name)
		case f.value == &updated.group && next.Group.ID == r.group.ID,
			f.value == &updated.shardMap && r.ignored == nil:
			// This modifies the same group, or a shard map that was valid, so keep the unknown
			// fields inside that object too.
			raw[f.name] = encodeOver(raw[f.name], before[i].value, f.value)
		default:
			raw[f.name] = encode(f.value)
		}
	}

	// Never store a record that the replicas could not read.
	updated, err := Decode("", string(encode(raw)))
	if bad, ok := errors.AsType[*MalformedError](err); ok {
		return Record{}, &InvalidError{Field: "record", Reason: bad.Reason}
	}
	return updated, nil
}

// encodeOver encodes the struct next, with the unknown fields of stored, which decodes to previous.
func encodeOver(stored json.RawMessage, previous, next any) []byte {
	fields := fieldsOf(stored)
	for known := range fieldsOf(encode(previous)) {
		maps.DeleteFunc(fields, func(name string, _ json.RawMessage) bool {
			return strings.EqualFold(name, known) // as package json matches them
		})
	}
	if len(fields) == 0 {
		return encode(next)
	}
	maps.Copy(fields, fieldsOf(encode(next)))
	return encode(fields)
}

// fieldsOf returns the fields of a JSON object.
func fieldsOf(object []byte) (fields map[string]json.RawMessage) {
	_ = json.Unmarshal(object, &fields) // fails only for an absent object, which has no fields
	return fields
}

func encode(v any) []byte {
	b, err := json.Marshal(v)
	if err != nil {
		panic(err) // this package encodes only plain structs and valid JSON
	}
	return b
}
