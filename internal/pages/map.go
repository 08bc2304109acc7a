// Package pages provides a sorted map with constant-time snapshots, in which the garbage collector
// sees a few objects for hundreds of rows.
//
// A tree holds pages of up to 16 KiB. A page stores each row as a cell, which consists of two
// lengths, the key and the value. A write appends a cell, and changes a sorted array of offsets.
// After Set(b, 1), Set(a, 2) and Set(b, 3), a page is:
//
//	cells   0: b=1   4: a=2   8: b=3   spare
//	order   4, 8
//
// Cells are never overwritten, so a snapshot shares them, and the next write copies only the
// offsets. A page is rewritten without its dead cells when it is full or a quarter of it is unused.
// A large row, whose key or value exceeds 255 bytes, stays outside the cells.
//
// A cell is dead once its row is replaced or deleted, like b=1 above. A page's weight measures its
// live rows in bytes; a heavy page is split, and a light one is merged with its predecessor. The
// tree finds a page by its bound, which is the page's first key, or "" for the first page. A key
// belongs to the last page whose bound does not exceed it.
//
// [Map.Fork] turns a Map into a snapshot, and returns a copy of the next generation. Each node and
// page records the generation that created it. A Map owns those that are newer than all snapshots
// in use, and changes them in place. It shares the others, and copies them before a write. A
// snapshot is in use until [Map.Reclaim]. A [ReleaseFunc] learns how much shared memory the Map
// stops using, which only snapshots then keep. To release memory means to report it in this way;
// only the garbage collector frees it.
//
// The layout depends on the order of the writes, so replicas must not base a shared decision on it.
package pages

import "slices"

// A Generation counts the forks that have led to a Map.
type Generation uint64

// A Map maps keys to values of any length. The zero value is empty. Any number of goroutines may
// read a Map while none changes it.
//
// The keys and values that it returns stay valid, and must not be modified. Each may keep a whole
// page in memory, so a caller that retains one uses [DetachKey] or [DetachValue].
type Map[K ~string] struct {
	root       *node // nil before the first write
	rows       int
	generation Generation
	snapshots  snapshots // those from which the Map descends
	onRelease  ReleaseFunc
}

// A ReleaseFunc learns that a Map has stopped using memory that it shared with its snapshots. bytes
// is the estimated size, and since is the generation that allocated the memory. The Map's snapshots
// of that generation or a later one still use it. A ReleaseFunc must not access the Map.
type ReleaseFunc func(since Generation, bytes int)

// Fork returns a copy of m with the next generation, in constant time. m becomes a snapshot, and
// must never be changed again. Writes to the copy call onRelease, which may be nil.
func (m *Map[K]) Fork(onRelease ReleaseFunc) *Map[K] {
	return &Map[K]{
		root: m.root, rows: m.rows, generation: m.generation + 1,
		snapshots: m.snapshots.add(m.generation), onRelease: onRelease,
	}
}

// Reclaim lets m change in place what it has shared only with snapshot. m must descend from
// snapshot. Nothing may use snapshot afterwards, nor any of its other forks. The keys and values
// that it has returned stay valid.
//
// Reclaim may run during reads of m, but not during a write or Fork.
func (m *Map[K]) Reclaim(snapshot *Map[K]) {
	m.snapshots = m.snapshots.remove(m.generation, snapshot.generation)
}

// owns reports whether no snapshot in use shares the memory that generation g has allocated.
func (m *Map[K]) owns(g Generation) bool { return g >= m.snapshots.firstUnshared(m.generation) }

// Generation returns the generation of m.
func (m *Map[K]) Generation() Generation { return m.generation }

// Len returns the number of rows.
func (m *Map[K]) Len() int { return m.rows }

// Get returns the value of key, or nil if there is none.
func (m *Map[K]) Get(key K) []byte {
	_, p := m.find(string(key))
	if p == nil { // m has never been written
		return nil
	}

	i, found := p.lookup(string(key))
	if !found {
		return nil
	}
	_, value := p.row(i)
	return value
}

// Scan iterates over all rows in ascending order. m must not change meanwhile.
func (m *Map[K]) Scan(yield func(K, []byte) bool) { m.Ascend("", yield) }

// Ascend is like Scan for the rows whose keys are at least from.
func (m *Map[K]) Ascend(from K, yield func(K, []byte) bool) {
	m.root.walk(string(from), ascending, func(_ string, p *page) bool {
		start, _ := p.search(string(from))
		for i := start; i < len(p.order); i++ {
			if key, value := p.row(i); !yield(K(key), value) {
				return false
			}
		}
		return true
	})
}

// Descend iterates in descending order over the rows whose keys are at most from. m must not change
// meanwhile.
func (m *Map[K]) Descend(from K, yield func(K, []byte) bool) {
	m.root.walk(string(from), descending, func(_ string, p *page) bool {
		end, found := p.search(string(from))
		if found { // include the row whose key is from
			end++
		}

		for i := end - 1; i >= 0; i-- {
			if key, value := p.row(i); !yield(K(key), value) {
				return false
			}
		}
		return true
	})
}

// Set stores a value, which must not be nil, and returns the previous one or nil. m may retain key
// and value, so the caller must not modify the value afterwards.
func (m *Map[K]) Set(key K, value []byte) (old []byte) {
	stored := string(key)
	bound, p := m.makeRoom(stored, cellSize(stored, value))

	i, found := p.locate(stored)
	if !found {
		p.order = slices.Insert(p.order, i, p.store(stored, value))
		m.rows++
		return nil
	}

	// The row exists. If its key is large, reuse the stored string instead of the caller's. The
	// page's bound may share the stored string, so switching strings would keep the key in memory
	// twice.
	oldKey, old := p.row(i)
	if len(oldKey) > maxInline {
		stored = oldKey
	}

	// The new value is appended, because a snapshot may still read the old cell.
	m.releaseRow(p, i)
	p.order[i] = p.store(stored, value)
	m.shrink(bound, p) // the new value may be smaller than the old one
	return old
}

// Delete removes a row, and returns its value or nil.
func (m *Map[K]) Delete(key K) (old []byte) {
	bound, p := m.find(string(key))
	if p == nil { // m has never been written
		return nil
	}
	i, found := p.lookup(string(key))
	if !found {
		return nil
	}

	p = m.own(bound, p)
	_, old = p.row(i)
	m.releaseRow(p, i)
	p.order = slices.Delete(p.order, i, i+1)
	m.rows--

	// If the deleted key was the page's bound, make the next key the bound. Otherwise the tree
	// would keep the deleted key in memory, and a key can have megabytes. The first page keeps its
	// bound "". A page that is now empty needs no new bound, because shrink removes it.
	wasBound := i == 0 && bound != ""
	if wasBound && len(p.order) > 0 {
		e := p.entry()
		m.replace(bound, e)
		bound = e.bound
	}

	m.shrink(bound, p)
	return old
}

// makeRoom returns the page to which key belongs, and that page's bound. It ensures that m owns the
// page, and that the page has room for one more row. size is the cellSize of that row.
func (m *Map[K]) makeRoom(key string, size int) (bound string, p *page) {
	bound, p = m.find(key)
	switch {
	case p == nil: // this is the first write, so create the first page
		m.rewrite("", new(page), size)
	case p.hasRoom(size):
		return bound, m.own(bound, p)
	default: // p is full
		m.rewrite(bound, p, size)
		m.releasePage(p)
	}

	// The rewrite may have split the page, so look for the half to which key belongs.
	return m.find(key)
}

// own returns a version of the page p that m may change. bound is the bound of p. If m owns p
// already, that is p itself. Otherwise a snapshot shares p, so own replaces p in the tree with a
// copy.
//
// The copy has its own arrays order and large, but usually shares the cells with p. That is safe,
// because the copy only appends cells, and the snapshot never reads beyond its own length.
func (m *Map[K]) own(bound string, p *page) *page {
	if m.owns(p.generation) {
		return p
	}

	owned := &page{
		generation:      m.generation,
		order:           cloneWithSpare(p.order),
		large:           cloneWithSpare(p.large),
		cells:           p.cells,
		cellsGeneration: p.cellsGeneration,
		liveBytes:       p.liveBytes,
	}
	m.releaseRefs(p)

	// A snapshot can be forked twice, and each fork then copies p. If both copies appended to the
	// shared cells, they would overwrite each other's rows. So only the first copy shares the
	// cells, and a later one clones them.
	if p.spareTaken.Swap(true) {
		owned.cells = cloneWithSpare(p.cells)
		owned.cellsGeneration = m.generation
		m.release(p.cellsGeneration, cap(p.cells))
	}

	m.replace(bound, entry{bound: bound, page: owned})
	return owned
}

// rewrite replaces the page at bound with a new page that has the rows of p, and no dead cells. If
// p is too heavy, rewrite splits the rows between two new pages. The caller must release the
// replaced page.
//
// Each new page has room for one more row, whose cellSize is nextSize. A caller that adds no cell
// passes noCell.
func (m *Map[K]) rewrite(bound string, p *page, nextSize int) {
	if p.weight() <= maxWeight {
		m.replace(bound, entry{bound: bound, page: p.pack(p.order, nextSize, m.generation)})
		return
	}

	middle := p.middle()
	left := p.pack(p.order[:middle], nextSize, m.generation)
	right := p.pack(p.order[middle:], nextSize, m.generation)
	m.replace(bound, entry{bound: bound, page: left}, right.entry())
}

// shrink merges or rewrites the page p at bound if a write has left it with too much unused memory.
// Without shrink, the few rows that survive a mass deletion would each keep a whole page.
func (m *Map[K]) shrink(bound string, p *page) {
	hasPredecessor := bound != ""
	switch {
	case hasPredecessor && p.weight() < minWeight:
		m.mergeWithPrevious(bound, p)
	case p.isSparse():
		m.rewrite(bound, p, noCell)
		m.releasePage(p)
	}
}

// mergeWithPrevious moves the rows of p, which is at bound, to the preceding page. If the result is
// too heavy, it is split evenly. p must not be the first page.
func (m *Map[K]) mergeWithPrevious(bound string, p *page) {
	// Remove p from the tree. Its bound then belongs to the preceding page, so find returns that
	// page.
	m.replace(bound)
	previousBound, previous := m.find(bound)

	// merged is only temporary: rewrite copies its rows to one or two new pages. They need no room
	// for a further row, hence noCell.
	merged := &page{cells: make([]byte, 0, previous.liveBytes+p.liveBytes)}
	merged.appendRows(previous, previous.order)
	merged.appendRows(p, p.order)
	m.rewrite(previousBound, merged, noCell)

	m.releasePage(previous)
	m.releasePage(p)
}

// releaseRow accounts for the removal of the i-th row of p, which m must own. It reduces the weight
// of p. If the row is large, it also removes the row from p.large and releases its memory. The
// caller must then replace or delete p.order[i].
func (m *Map[K]) releaseRow(p *page, i int) {
	r := p.order[i]
	if !r.isLarge() { // the dead cell stays in memory until the page is rewritten
		p.liveBytes -= len(p.cell(r))
		return
	}

	removed := p.removeLarge(r)
	m.release(removed.generation, removed.heapSize())
}

// releasePage releases the memory of a page whose rows have moved to other pages. The keys and
// values of its large rows stay in use there.
func (m *Map[K]) releasePage(p *page) {
	m.releaseRefs(p)
	m.release(p.cellsGeneration, cap(p.cells))
}

// releaseRefs releases the parts of p that Map.own copies: the struct itself, and the arrays
// p.order and p.large. The cells, and the keys and values of the large rows, stay in use.
func (m *Map[K]) releaseRefs(p *page) { m.release(p.generation, headerSize+p.refsSize()) }

// release reports to m's ReleaseFunc that m has stopped using some bytes, which the generation
// allocatedIn allocated. It reports nothing if no snapshot shares them.
func (m *Map[K]) release(allocatedIn Generation, bytes int) {
	// Memory that m owns is in no snapshot, so the garbage collector frees it.
	if !m.owns(allocatedIn) && m.onRelease != nil {
		m.onRelease(allocatedIn, bytes)
	}
}
