package pages

import "encoding/binary"

// maxPrefix limits the bytes of a summary's prefix. Bounds that share more have equal heads, and
// are compared in full.
const maxPrefix = 63

// A summary lets the search of a node skip most bounds. Each bound is an allocation of its own, so
// a search that read them would mostly wait for memory.
//
// All bounds but the first start with the prefix. A bound's head is its next eight bytes, padded
// with zeros. Unequal heads sort like their bounds. A search never needs the first bound.
type summary struct {
	prefixSize uint8
	prefix     [maxPrefix]byte
	heads      [maxEntries + 1]uint64 // a node has one more entry just before it is split
}

// summarize returns the summary of the bounds of sorted entries.
func summarize(entries []entry) (s summary) {
	if len(entries) < 2 {
		return s
	}

	// What the lowest and the highest bound share is common to all between them.
	lowest := entries[1].bound
	highest := entries[len(entries)-1].bound
	size := 0
	for size < min(len(lowest), len(highest), maxPrefix) && lowest[size] == highest[size] {
		size++
	}
	s.prefixSize = uint8(copy(s.prefix[:], lowest[:size]))

	for i := 1; i < len(entries); i++ {
		s.heads[i], _ = s.headOf(entries[i].bound)
	}
	return s
}

// headOf returns the head of key, or false if key does not start with the prefix.
func (s *summary) headOf(key string) (head uint64, hasPrefix bool) {
	size := int(s.prefixSize)
	if len(key) < size || key[:size] != string(s.prefix[:size]) {
		return 0, false
	}

	var padded [8]byte
	copy(padded[:], key[size:])
	return binary.BigEndian.Uint64(padded[:]), true
}
