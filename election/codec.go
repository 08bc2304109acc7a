package election

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/understudy-rpc/understudy/election/record"
)

const (
	maxName         = 128  // bytes of a name or a prefix
	maxRegistration = 4096 // bytes of a registration
	maxKeys         = 1024 // keys of one group
)

// keys builds the etcd keys of one group.
type keys struct {
	prefix string
}

func keysOf(prefix, group string) keys { return keys{prefix: prefix + group + "/"} }

func (k keys) record() string             { return k.prefix + "record" }
func (k keys) replica(name string) string { return k.prefix + "replicas/" + name }

// end returns the end of the key range that starts with the record and includes the registrations.
func (k keys) end() string { return k.prefix + "replicas0" }

// isRelevant reports whether this package could have written key.
func (k keys) isRelevant(key string) bool {
	name, ok := strings.CutPrefix(key, k.replica(""))
	isRegistration := ok && len(name) <= maxName
	return key == k.record() || isRegistration
}

// An entry is the value and metadata of one key.
type entry struct {
	value string
	mod   int64 // ModRevision
	lease int64
}

// newEntry truncates an oversized value, so that it is rejected without being kept in memory.
func (k keys) newEntry(kv *mvccpb.KeyValue) entry {
	limit := maxRegistration
	if string(kv.Key) == k.record() {
		limit = record.MaxSize
	}
	return entry{value: string(kv.Value[:min(len(kv.Value), limit+1)]), mod: kv.ModRevision, lease: kv.Lease}
}

// entries holds a group's data at one revision, by full key.
type entries map[string]entry

// decode decodes the entries, which become the Version of the result. A malformed registration or
// shard map is omitted and returned in ignored.
func (k keys) decode(all entries, revision int64) (c Contents, ignored []*MalformedError, err error) {
	c = Contents{Revision: revision, Version: all}
	if e, ok := all[k.record()]; ok {
		if c.Record, err = record.Decode(k.record(), e.value); err != nil {
			return Contents{}, nil, err
		}
		if bad, ok := errors.AsType[*MalformedError](c.Record.Ignored()); ok {
			ignored = append(ignored, bad)
		}
	}
	for _, key := range slices.Sorted(maps.Keys(all)) {
		if name, ok := strings.CutPrefix(key, k.replica("")); ok {
			if r, err := decodeReplica(name, all[key].value); err != nil {
				ignored = append(ignored, malformed(key, err))
			} else {
				c.Replicas = append(c.Replicas, r)
			}
		}
	}
	return c, ignored, nil
}

func malformed(key string, err error) *MalformedError {
	return &MalformedError{Key: key, Reason: err.Error()}
}

// endpoint is a registration in the format of etcd's naming/endpoints, so that etcd's resolvers can
// read it. The key holds the name.
type endpoint struct {
	Op       int
	Addr     string
	Metadata Replica // without Name and Addr
}

func encodeReplica(r Replica) string {
	e := endpoint{Addr: r.Addr, Metadata: r}
	e.Metadata.Name = ""
	e.Metadata.Addr = ""
	b, err := json.Marshal(e)
	if err != nil {
		panic(err) // strings and integers always marshal
	}
	return string(b)
}

func decodeReplica(name, value string) (Replica, error) {
	if len(value) > maxRegistration {
		return Replica{}, fmt.Errorf("has more than %d bytes", maxRegistration)
	}
	var e endpoint
	err := json.Unmarshal([]byte(value), &e)
	if err == nil && e.Op != 0 {
		err = fmt.Errorf("unsupported Op %d", e.Op)
	}
	r := e.Metadata
	r.Name = name
	r.Addr = e.Addr
	return r, cmp.Or(err, r.Validate())
}
