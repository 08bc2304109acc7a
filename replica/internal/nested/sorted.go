package nested

import "github.com/tidwall/btree"

// A sortedMap is a *btree.Map whose keys are the numbers of calls. The interface hides that type,
// for the reason given at the type buffer of package tables.
type sortedMap[V any] interface {
	Len() int
	Get(key uint64) (value V, ok bool)
	Set(key uint64, value V) (previous V, ok bool)
	Delete(key uint64) (previous V, ok bool)
	Min() (key uint64, value V, ok bool)
	Max() (key uint64, value V, ok bool)
	Keys() []uint64
	Scan(yield func(key uint64, value V) bool)
}

func newSortedMap[V any]() sortedMap[V] { return new(btree.Map[uint64, V]) }
