package pages

import "bytes"

// A Builder creates a Map from sorted rows, several times faster than Set. The zero value is empty.
type Builder[K ~string] struct {
	built   Map[K]
	pending page // the rows of the next page; its arrays are reused
}

// Add adds a row whose key exceeds all earlier ones. value must not be nil, and is not retained.
func (b *Builder[K]) Add(key K, value []byte) {
	// The margin lets a page take some insertions before it is split.
	if b.pending.weight() > maxWeight*7/8 {
		b.flush()
	}

	if cellSize(string(key), value) == 0 {
		value = bytes.Clone(value)
	}
	b.pending.order = append(b.pending.order, b.pending.store(string(key), value))
}

// Map returns the rows. b must not be used afterwards.
func (b *Builder[K]) Map() *Map[K] {
	b.flush()
	return new(b.built) // a pointer into b would keep the large rows of b.pending in memory
}

func (b *Builder[K]) flush() {
	p := &b.pending
	packed := p.pack(p.order, 0, b.built.generation)

	if b.built.root == nil {
		b.built.replace("", entry{page: packed})
	} else {
		bound, last := b.built.find(packed.key(0))
		b.built.replace(bound, entry{bound: bound, page: last}, packed.entry())
	}
	b.built.rows += len(packed.order)

	*p = page{order: p.order[:0], large: p.large[:0], cells: p.cells[:0]}
}
