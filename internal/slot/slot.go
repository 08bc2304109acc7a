// Package slot maps keys to slots, the units in which a sharded service divides its state among
// groups. Clients and replicas must agree on the mapping, so it can never change.
package slot

import (
	"hash/crc32"
	"iter"
	"math/bits"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/format"
)

// Count is the number of slots.
const Count = format.Slots

// ID identifies a slot. It is less than Count.
type ID uint16

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Root returns the first segment of a key: the text up to its first slash, or all of it.
func Root(key string) string {
	root, _, _ := strings.Cut(key, "/")
	return root
}

// Covers reports whether other is key or below it. The empty key covers all keys. Any other covers
// only keys with its own root, and therefore its own slot.
func Covers(key, other string) bool {
	rest, ok := strings.CutPrefix(other, key)
	return ok && (key == "" || rest == "" || rest[0] == '/')
}

// Of returns the slot of a key: the CRC-32C of its root, mixed with the 32-bit finalizer of
// MurmurHash3, modulo Count. A CRC alone is linear, so similar keys would agree in some bits.
func Of(key string) ID {
	sum := ^uint32(0)
	for i := 0; i < len(key) && key[i] != '/'; i++ { // crc32.Checksum would copy the string to the heap
		sum = castagnoli[byte(sum)^key[i]] ^ sum>>8
	}
	return ID(mix(^sum) % Count)
}

func mix(h uint32) uint32 {
	h = (h ^ h>>16) * 0x85ebca6b
	h = (h ^ h>>13) * 0xc2b2ae35
	return h ^ h>>16
}

// OfKeys returns the slot of a call with at least one key. It returns InvalidArgument if the keys
// have different roots, even in one slot, so that the rule does not depend on the hash.
func OfKeys(keys []string) (ID, error) {
	for _, key := range keys[1:] {
		if Root(key) != Root(keys[0]) {
			return 0, status.Errorf(codes.InvalidArgument,
				"understudy: keys %q and %q may belong to different shards; in a sharded service, the keys of a "+
					"call and of its timers must be equal up to the first slash", keys[0], key)
		}
	}
	return Of(keys[0]), nil
}

// Set is a set of slots. The zero value is empty.
type Set [Count / 64]uint64

// Has reports whether s contains id.
func (s *Set) Has(id ID) bool { return s[id/64]>>(id%64)&1 != 0 }

// Add adds id to s.
func (s *Set) Add(id ID) { s[id/64] |= 1 << (id % 64) }

// Remove removes id from s.
func (s *Set) Remove(id ID) { s[id/64] &^= 1 << (id % 64) }

// Len returns the number of slots in s.
func (s *Set) Len() (n int) {
	for _, word := range s {
		n += bits.OnesCount64(word)
	}
	return n
}

// Overlaps reports whether s and other have a slot in common.
func (s *Set) Overlaps(other *Set) bool {
	for i, word := range s {
		if word&other[i] != 0 {
			return true
		}
	}
	return false
}

// All iterates over the slots in ascending order.
func (s *Set) All() iter.Seq[ID] {
	return func(yield func(ID) bool) {
		for i, word := range s {
			for ; word != 0; word &= word - 1 {
				if !yield(ID(i*64 + bits.TrailingZeros64(word))) {
					return
				}
			}
		}
	}
}
