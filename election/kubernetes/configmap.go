package kubernetes

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/util/validation"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
)

// The keys of a group's ConfigMap. A write preserves the keys that it does not change.
const (
	nameKey       = "name"     // the group's name, as text; all other values are JSON
	revisionKey   = "revision" // incremented by every write
	recordKey     = "record"
	replicaPrefix = "replica." // a registration
)

// maxRevision keeps the sum of the revision and the record's offset from overflowing.
const maxRevision = 1 << 60

// configMapName returns the name of a group's ConfigMap. The prefixes differ, so that a hash cannot
// collide with a plain name.
func configMapName(group string) string {
	if name := "understudy-" + group; validation.IsDNS1123Subdomain(name) == nil {
		return name
	}
	return "understudy." + hash(group)
}

// label returns the form of a replica's name that is used in keys and in the name of its Lease. It
// has no dots, so the Leases of the groups bank and bank.s1 cannot collide.
func label(replica string) string {
	if validation.IsDNS1123Label(replica) == nil {
		return replica
	}
	return hash(replica)
}

func hash(name string) string {
	sum := sha256.Sum256([]byte(name))
	return hex.EncodeToString(sum[:20])
}

// An entry is a stored registration.
type entry struct {
	election.Replica
	Token    string        `json:"token"`    // identifies the call of Register
	Revision int64         `json:"revision"` // of the write that added the entry
	TTL      time.Duration `json:"ttl"`
}

// contents is a group's ConfigMap and its decoded keys.
type contents struct {
	object   configMap // has no UID if it does not exist
	revision int64
	record   record.Record
	entries  []entry // sorted by name
	ignored  []*election.MalformedError
}

// decodeContents parses a group's ConfigMap, which holds a count of its writes (the revision), the
// record, and one key per registration. It returns a *MalformedError if the revision or the record
// is invalid. It omits a malformed registration or shard map, which it lists in ignored for the
// log, and skips unknown keys.
func decodeContents(object configMap) (*contents, error) {
	c := &contents{object: object, revision: 1}
	var err error
	if value, ok := object.Data[revisionKey]; ok {
		if c.revision, err = strconv.ParseInt(value, 10, 64); err != nil || c.revision < 1 || c.revision > maxRevision {
			return nil, &election.MalformedError{Key: object.Name + "/" + revisionKey, Reason: "is out of range"}
		}
	}

	if value, ok := object.Data[recordKey]; ok {
		if c.record, err = record.Decode(object.Name+"/"+recordKey, value); err != nil {
			return nil, err
		}
		if bad, ok := errors.AsType[*election.MalformedError](c.record.Ignored()); ok {
			c.ignored = append(c.ignored, bad)
		}
	}

	for _, key := range slices.Sorted(maps.Keys(object.Data)) {
		if !strings.HasPrefix(key, replicaPrefix) {
			continue
		}
		if e, err := decodeEntry(key, object.Data[key]); err != nil {
			c.ignored = append(c.ignored, &election.MalformedError{Key: object.Name + "/" + key, Reason: err.Error()})
		} else {
			c.entries = append(c.entries, e)
		}
	}
	slices.SortFunc(c.entries, func(a, b entry) int { return cmp.Compare(a.Name, b.Name) })
	return c, nil
}

func decodeEntry(key, value string) (e entry, err error) {
	if err := json.Unmarshal([]byte(value), &e); err != nil {
		return entry{}, err
	}
	if key != entryKey(e.Name) {
		return entry{}, errors.New("holds another replica's name")
	}
	return e, e.Validate()
}

func entryKey(name string) string { return replicaPrefix + label(name) }

// entry returns the registration that holds a name, or the zero entry.
func (c *contents) entry(name string) (entry, bool) {
	i := slices.IndexFunc(c.entries, func(e entry) bool { return e.Name == name })
	if i < 0 {
		return entry{}, false
	}
	return c.entries[i], true
}

// export returns c in the form of package election.
func (c *contents) export() election.Contents {
	out := election.Contents{Revision: c.revision, Record: c.record, Version: c}
	for _, e := range c.entries {
		out.Replicas = append(out.Replicas, e.Replica)
	}
	return out
}
