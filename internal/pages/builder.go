package pages

import "bytes"

// A Builder creates a Map from sorted rows, several times faster than Set. The zero value is empty.
type Builder[K ~string] struct {
	built   Map[K]
	pending page // the rows of the next page; its arrays are reused
}

// Add adds a row whose key exceeds all earlier ones. value must not be nil, and is not retained.
func (b *Builder[K]) Add(key K, value []byte) {
	// End the page before it is full, so that it can take some insertions before it is split.
	if b.pending.weight() > maxWeight*7/8 {
		b.flush()
	}

	// The caller may reuse value. page.store copies a small row into a cell, but retains the value
	// of a large row, so clone that value here.
	if isLarge := cellSize(string(key), value) == noCell; isLarge {
		value = bytes.Clone(value)
	}
	b.pending.order = append(b.pending.order, b.pending.store(string(key), value))
}

// Map returns a Map with the added rows. b must not be used afterwards.
func (b *Builder[K]) Map() *Map[K] {
	b.flush()

	// Return a copy, because a pointer into b would keep the large rows of b.pending in memory.
	return new(b.built)
}

// flush appends the pending rows to the Map as a page, and empties b.pending.
func (b *Builder[K]) flush() {
	p := &b.pending
	packed := p.pack(p.order, noCell, b.built.generation) // reserve no room for a further cell

	if b.built.root == nil { // this is the first page, whose bound is ""
		b.built.replace("", entry{page: packed})
	} else {
		// The tree has no operation that inserts a page. So find the last page, and replace it with
		// two: itself and the new page.
		bound, last := b.built.find(packed.key(0))
		b.built.replace(bound, entry{bound: bound, page: last}, packed.entry())
	}
	b.built.rows += len(packed.order)

	// Empty the pending page, but keep its arrays for the next one.
	*p = page{order: p.order[:0], large: p.large[:0], cells: p.cells[:0]}
}
