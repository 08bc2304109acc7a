package election

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/election/record"
)

// Transactions compare stored values byte for byte, so each has one canonical encoding. An
// incarnation is lower-case hexadecimal without leading zeros; any other form is malformed.

const (
	maxValue = 4096 // bytes per value, except for the shard map
	maxKeys  = 1024 // keys under one group's prefix

	maxName         = 128
	maxVersions     = 1024
	maxRevision     = 1 << 62
	maxShardMapSize = 16 << 10
)

// keys builds the etcd keys of one group.
type keys struct {
	prefix string
}

func keysOf(prefix, group string) keys { return keys{prefix: prefix + group + "/"} }

func (k keys) id() string                 { return k.prefix + "id" }
func (k keys) primary() string            { return k.prefix + "primary" }
func (k keys) skipFence() string          { return k.prefix + "skipfence" }
func (k keys) watermark() string          { return k.prefix + "watermark" }
func (k keys) shardMap() string           { return k.prefix + "shardmap" }
func (k keys) inSync(name string) string  { return k.prefix + "insync/" + name }
func (k keys) address(name string) string { return k.prefix + "address/" + name }
func (k keys) replica(name string) string { return k.prefix + "replicas/" + name }
func (k keys) skip(entry string) string   { return k.prefix + "skip/" + entry }

// An entry is the value and metadata of one key.
type entry struct {
	value []byte // at most maxShardMapSize+1 bytes
	mod   int64  // ModRevision
	lease int64
}

// newEntry copies a bounded prefix of value, so that an oversized value is not retained.
func newEntry(value []byte, mod, lease int64) entry {
	return entry{value: slices.Clone(value[:min(len(value), maxShardMapSize+1)]), mod: mod, lease: lease}
}

// entries holds a group's data at one revision, by full key.
type entries map[string]entry

// state decodes the entries. A malformed registration or shard map is omitted and returned in
// skipped. Any other malformed entry is an error, because a view that misses the primary or an
// in-sync member is unsafe.
func (k keys) state(all entries, revision int64) (s State, skipped []*MalformedError, err error) {
	s.Offset = all[k.primary()].offset()
	s.Revision = revision + s.Offset
	for key, e := range all {
		rest := strings.TrimPrefix(key, k.prefix)
		switch dir, name, inDir := strings.Cut(rest, "/"); {
		case rest == "id":
			s.Group, err = decodeGroup(e.value)
			s.InSyncRevision = e.mod + s.Offset
		case rest == "primary":
			s.Primary, s.Versions, s.FirstOrderNum, err = decodePrimary(e.value)
			s.Epoch = e.epoch()
		case rest == "watermark":
			s.Watermark, err = decodeWatermark(e.value)
		case rest == "shardmap":
			var bad error
			if s.ShardMap, bad = decodeShardMap(e.value); bad != nil {
				skipped = append(skipped, malformed(key, bad))
			}
		case inDir && dir == "insync":
			var m Member
			m, err = decodeInSync(name, e.value)
			s.InSync = append(s.InSync, m)
		case inDir && dir == "skip":
			s.Skipped = append(s.Skipped, name)
		case inDir && dir == "replicas":
			r, bad := decodeReplica(name, e.value)
			if bad != nil {
				skipped = append(skipped, malformed(key, bad))
				continue
			}
			s.Replicas = append(s.Replicas, r)
		}
		if err != nil {
			return State{}, nil, malformed(key, err)
		}
	}
	slices.SortFunc(s.InSync, func(a, b Member) int { return cmp.Compare(a.Name, b.Name) })
	slices.SortFunc(s.Replicas, func(a, b Replica) int { return cmp.Compare(a.Name, b.Name) })
	slices.Sort(s.Skipped)
	for _, m := range s.InSync {
		if live, _ := s.Replica(m.Name); live.Member == m {
			continue
		}
		if last, err := decodeReplica(m.Name, all[k.address(m.Name)].value); err == nil && last.Member == m {
			s.Unregistered = append(s.Unregistered, last)
		}
	}
	return s, skipped, nil
}

func malformed(key string, err error) *MalformedError {
	return &MalformedError{Key: key, Reason: err.Error()}
}

// The stored JSON formats. Older readers ignore fields that are added later.
type (
	groupJSON struct {
		ID          string `json:"id"` // hexadecimal: a JSON number holds 53 bits
		Protocol    uint32 `json:"protocol"`
		Level       string `json:"level"`
		Durability  string `json:"durability,omitempty"`
		Replaces    string `json:"replaces,omitempty"`
		Recovered   bool   `json:"recovered,omitempty"`
		Reserved    bool   `json:"reserved,omitempty"`
		Development bool   `json:"development,omitempty"`
		Forced      bool   `json:"forced,omitempty"`

		FailureTimeout time.Duration `json:"failureTimeoutNs,omitempty"`
	}
	primaryJSON struct {
		Name        string `json:"name"`
		Incarnation string `json:"incarnation"`
		First       uint64 `json:"first,omitempty"`
		Versions    string `json:"versions,omitempty"`
		// Epoch is written only by Repair. Without it the epoch is the key's ModRevision.
		Epoch uint64 `json:"epoch,omitempty"`
		// Offset is added to etcd's revisions. Repair sets it, and later primaries copy it.
		Offset int64 `json:"offset,omitempty"`
	}
	// replicaJSON follows the format of etcd's naming/endpoints, so that etcd's resolvers can read
	// it.
	replicaJSON struct {
		Op       int
		Addr     string
		Metadata metadataJSON
	}
	metadataJSON struct {
		Incarnation   string `json:"incarnation"`
		Peer          string `json:"peer"`
		Host          string `json:"host,omitempty"`
		RecoveredFrom string `json:"recoveredFrom,omitempty"`
		Passive       bool   `json:"passive,omitempty"`
		Versions      string `json:"versions,omitempty"`
		Protocol      uint32 `json:"protocol,omitempty"`
	}
)

func encodeGroup(g Group) string {
	return encode(groupJSON{ID: encodeHex(g.ID), Protocol: g.Protocol, Level: g.Level,
		Durability: g.Durability, Replaces: g.Replaces, Recovered: g.Recovered, FailureTimeout: g.FailureTimeout,
		Development: g.Development, Reserved: g.Reserved, Forced: g.Forced})
}

func decodeGroup(value []byte) (Group, error) {
	var j groupJSON
	if err := decode(value, &j); err != nil {
		return Group{}, err
	}
	id, err := decodeHex(j.ID)
	if err != nil {
		return Group{}, err
	}
	g := Group{ID: id, Protocol: j.Protocol, Level: j.Level, Durability: j.Durability, Replaces: j.Replaces,
		Recovered: j.Recovered, FailureTimeout: j.FailureTimeout, Development: j.Development, Reserved: j.Reserved,
		Forced: j.Forced}
	return g, g.Validate()
}

func encodePrimary(r Replica, first uint64, offset int64) string {
	return encode(primaryJSON{Name: r.Name, Incarnation: encodeHex(r.Incarnation), First: first, Versions: r.Versions,
		Offset: offset})
}

func encodeRepairedPrimary(s State) string {
	return encode(primaryJSON{Name: s.Primary.Name, Incarnation: encodeHex(s.Primary.Incarnation),
		First: s.FirstOrderNum, Versions: s.Versions, Epoch: s.Epoch, Offset: s.Offset})
}

// epoch returns the epoch stored in e, which must be the `primary` key. The result is capped at the
// key's ModRevision, so that the next election always produces a higher epoch.
func (e entry) epoch() uint64 {
	var j primaryJSON
	if decode(e.value, &j) != nil || j.Epoch == 0 {
		return uint64(e.mod + j.Offset)
	}
	return min(j.Epoch, uint64(e.mod+j.Offset))
}

// offset returns the revision offset stored in e, which must be the `primary` key or zero.
func (e entry) offset() int64 {
	var j primaryJSON
	_ = decode(e.value, &j) // decodePrimary reports a malformed value
	return j.Offset
}

func decodePrimary(value []byte) (m Member, versions string, first uint64, err error) {
	var j primaryJSON
	if err := decode(value, &j); err != nil {
		return Member{}, "", 0, err
	}
	if err := record.ValidText("versions", j.Versions, maxVersions); err != nil {
		return Member{}, "", 0, err
	}
	if j.Offset < 0 || j.Offset > maxRevision {
		return Member{}, "", 0, errors.New("has an offset that is out of range")
	}
	m, err = decodeMember(j.Name, j.Incarnation)
	return m, j.Versions, j.First, err
}

func encodeInSync(m Member) string { return encodeHex(m.Incarnation) }

func decodeInSync(name string, value []byte) (Member, error) {
	if err := checkSize(value); err != nil {
		return Member{}, err
	}
	return decodeMember(name, string(value))
}

func encodeReplica(r Replica) string {
	j := replicaJSON{Addr: r.Addr, Metadata: metadataJSON{Incarnation: encodeHex(r.Incarnation), Peer: r.PeerAddr,
		Host: r.Host, Passive: r.Passive, Versions: r.Versions, Protocol: r.Protocol}}
	if r.RecoveredFrom != 0 {
		j.Metadata.RecoveredFrom = encodeHex(r.RecoveredFrom)
	}
	return encode(j)
}

func decodeReplica(name string, value []byte) (Replica, error) {
	var j replicaJSON
	if err := decode(value, &j); err != nil {
		return Replica{}, err
	}
	if j.Op != 0 {
		return Replica{}, fmt.Errorf("unsupported Op %d", j.Op)
	}
	m, err := decodeMember(name, j.Metadata.Incarnation)
	if err != nil {
		return Replica{}, err
	}
	r := Replica{Member: m, Addr: j.Addr, PeerAddr: j.Metadata.Peer, Host: j.Metadata.Host,
		Passive: j.Metadata.Passive, Versions: j.Metadata.Versions, Protocol: j.Metadata.Protocol}
	if j.Metadata.RecoveredFrom != "" {
		if r.RecoveredFrom, err = decodeHex(j.Metadata.RecoveredFrom); err != nil {
			return Replica{}, err
		}
	}
	return r, r.Validate()
}

func decodeMember(name, incarnation string) (Member, error) {
	n, err := decodeHex(incarnation)
	if err != nil {
		return Member{}, err
	}
	m := Member{Name: name, Incarnation: n}
	return m, m.Validate()
}

func encodeHex(n uint64) string { return strconv.FormatUint(n, 16) }

func decodeHex(s string) (uint64, error) {
	n, err := strconv.ParseUint(s, 16, 64)
	if err != nil || encodeHex(n) != s {
		return 0, fmt.Errorf("%.40q is not lower-case hexadecimal without leading zeros", s)
	}
	return n, nil
}

func encode(v any) string {
	b, err := json.Marshal(v)
	if err != nil {
		panic(err) // strings and an int always marshal
	}
	return string(b)
}

func decode(value []byte, v any) error {
	if err := checkSize(value); err != nil {
		return err
	}
	return json.Unmarshal(value, v)
}

func checkSize(value []byte) error {
	if len(value) > maxValue {
		return errTooLarge
	}
	return nil
}

var errTooLarge = errors.New("has more than " + strconv.Itoa(maxValue) + " bytes")
