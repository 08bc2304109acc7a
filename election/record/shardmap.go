package record

import (
	"fmt"
	"slices"
)

const (
	// Slots is the number of slots into which a sharded service divides its keys.
	Slots = 4096
	// MaxShards is the maximum number of groups in a [ShardMap].
	MaxShards = 64
	// maxShardMapSize limits an encoded ShardMap, in bytes. The longest names and the owners take
	// less than 14 KiB unless JSON escapes the names.
	maxShardMapSize = 16 << 10
)

// A ShardMap assigns the slots of a sharded service to groups. It is stored in the record of the
// service's name, whether or not a group of that name exists. The zero value means that the service
// is not sharded.
//
// The map is a routing hint. Each group's replicated state determines which slots it owns, so an
// outdated map causes retries but cannot lose or repeat a call.
type ShardMap struct {
	// Version is 1 for the first map, and increases by 1 with each change. It can decrease if the
	// store is rolled back.
	Version uint64 `json:"version"`
	// Groups lists the names of 1 to MaxShards distinct groups. A group need not own a slot.
	Groups []string `json:"groups"`
	// Owners has an element per slot: the index in Groups of the slot's owner.
	Owners []uint8 `json:"owners"`
}

// IsZero reports whether there is no map.
func (m ShardMap) IsZero() bool { return m.Version == 0 }

// Owner returns the group to which a valid map assigns a slot in the range [0, Slots).
func (m ShardMap) Owner(slot int) string { return m.Groups[m.Owners[slot]] }

// Equal reports whether m and other have the same version and contents.
func (m ShardMap) Equal(other ShardMap) bool {
	return m.Version == other.Version && slices.Equal(m.Groups, other.Groups) && slices.Equal(m.Owners, other.Owners)
}

// Clone returns a copy of m that shares no memory with it.
func (m ShardMap) Clone() ShardMap {
	return ShardMap{Version: m.Version, Groups: slices.Clone(m.Groups), Owners: slices.Clone(m.Owners)}
}

// Validate returns an *InvalidError unless m can be stored.
func (m ShardMap) Validate() error {
	invalid := func(format string, args ...any) error {
		return &InvalidError{Field: "shard map", Reason: fmt.Sprintf(format, args...)}
	}
	switch {
	case m.Version == 0:
		return invalid("has version 0")
	case len(m.Groups) == 0 || len(m.Groups) > MaxShards:
		return invalid("has %d groups, want 1 to %d", len(m.Groups), MaxShards)
	case len(m.Owners) != Slots:
		return invalid("has %d slots, want %d", len(m.Owners), Slots)
	case int(slices.Max(m.Owners)) >= len(m.Groups):
		return invalid("assigns a slot to a group that it does not list")
	}
	for i, name := range m.Groups {
		if err := ValidName(name); err != nil {
			return err
		}
		if slices.Contains(m.Groups[:i], name) {
			return invalid("lists group %q twice", name)
		}
	}
	if size := len(encode(m)); size > maxShardMapSize {
		return invalid("has %d bytes, at most %d are allowed", size, maxShardMapSize)
	}
	return nil
}
