package pages

import (
	"bytes"
	"hash/maphash"
	"slices"
	"strings"
	"sync/atomic"
	"unsafe"
)

// These sizes are in bytes. They affect only the speed and the memory of one process.
const (
	maxInline  = 255 // the longest key, and the longest value, of a cell
	cellHeader = 2   // the lengths of the key and of the value
	maxCell    = cellHeader + 2*maxInline
	noCell     = 0 // the cellSize of a large row

	maxWeight = 16 << 10      // a heavier page is split
	minWeight = maxWeight / 3 // a lighter page is merged with its predecessor

	// largeWeight limits a page to about 64 large rows. The first write after a fork copies the
	// references to all of them.
	largeWeight = 256

	headerSize   = int(unsafe.Sizeof(page{}))
	refSize      = int(unsafe.Sizeof(ref{}))
	largeRowSize = int(unsafe.Sizeof(largeRow{}))
)

// A page holds consecutive rows. Only the Map that owns it may change it.
type page struct {
	generation Generation
	order      []ref // the rows, sorted by key
	large      []largeRow

	// cells is append-only, so the copies of a page share it. Each sees its own length.
	cells           []byte
	cellsGeneration Generation
	liveBytes       int         // the size of the cells to which order refers
	spareTaken      atomic.Bool // a copy of the page has taken the spare capacity of cells
}

// A ref refers to a row of a page.
type ref struct {
	at  uint16 // the offset of a cell, or firstLarge plus an index of page.large
	tag uint16 // a hash of the key; see page.lookup
}

// tagSeed is random, so that no caller can choose keys with equal tags.
var tagSeed = maphash.MakeSeed()

func tagOf(key string) uint16 { return uint16(maphash.String(tagSeed, key)) }

// firstLarge exceeds every offset, even while two pages are merged.
const firstLarge = 2 * maxWeight

// isLarge reports whether r refers to a large row instead of a cell.
func (r ref) isLarge() bool { return r.at >= firstLarge }

// A largeRow is a row whose key or value does not fit a cell.
type largeRow struct {
	key        string
	value      []byte
	generation Generation
}

// heapSize estimates the bytes of the row's key and value. It adds an eighth, because the allocator
// rounds sizes up.
func (r largeRow) heapSize() int {
	size := len(r.key) + len(r.value)
	return size + size/8
}

// cellSize returns the bytes that a row takes in page.cells, or noCell if the row is large.
func cellSize(key string, value []byte) int {
	if len(key) > maxInline || len(value) > maxInline {
		return noCell
	}
	return cellHeader + len(key) + len(value)
}

// DetachKey returns a string equal to key that keeps no page in memory. key must come from a Map.
func DetachKey[K ~string](key K) K {
	if len(key) > maxInline { // such a key is never in a cell, so it has its own allocation
		return key
	}
	return K(strings.Clone(string(key)))
}

// DetachValue is like DetachKey for a value, which may be nil. The result must not be modified.
func DetachValue(value []byte) []byte {
	if len(value) > maxInline { // such a value is never in a cell, so it has its own allocation
		return value
	}
	return bytes.Clone(value)
}

// cell returns the encoded cell to which r refers: the key's length, the value's length, the key
// and the value.
func (p *page) cell(r ref) []byte {
	rest := p.cells[r.at:]
	keySize := int(rest[0])
	valueSize := int(rest[1])

	// Limit the capacity, so that appending to a value cannot overwrite the next cell.
	size := cellHeader + keySize + valueSize
	return rest[:size:size]
}

// row returns the i-th row in the order of the keys. The results share the page's memory.
func (p *page) row(i int) (key string, value []byte) {
	r := p.order[i]
	if r.isLarge() {
		large := &p.large[r.at-firstLarge]
		return large.key, large.value
	}

	key = p.key(i)
	return key, p.cell(r)[cellHeader+len(key):]
}

// key returns the key of the i-th row. It shares the page's memory.
func (p *page) key(i int) string {
	r := p.order[i]
	if r.isLarge() {
		return p.large[r.at-firstLarge].key
	}

	// Return the key without copying it, or each checkpoint would allocate once per row. That is
	// safe, because a cell never changes.
	//
	// unsafe.String needs a pointer to a byte, and an empty key has none. So start the string at
	// the cell's header, and then slice the header off.
	header := &p.cells[r.at]
	return unsafe.String(header, cellHeader+int(*header))[cellHeader:]
}

// search returns the position in p.order at which key is, or would be inserted. It is a binary
// search.
func (p *page) search(key string) (i int, found bool) {
	for end := len(p.order); i < end; {
		middle := (i + end) / 2
		if p.key(middle) < key {
			i = middle + 1
		} else {
			end = middle
		}
	}
	return i, i < len(p.order) && p.key(i) == key
}

// maxScannedTags is the number of rows above which a binary search beats a pass over the tags.
const maxScannedTags = 128

// lookup is like search, but i is valid only if the key is found. It usually reads no other key,
// whereas a binary search waits for the memory of six or more.
func (p *page) lookup(key string) (i int, found bool) {
	if len(p.order) > maxScannedTags {
		return p.search(key)
	}

	tag := tagOf(key)
	for i, r := range p.order {
		if r.tag == tag && p.key(i) == key {
			return i, true
		}
	}
	return 0, false
}

// locate returns the same as search, and is faster if the key is likely to exist.
func (p *page) locate(key string) (i int, found bool) {
	if len(p.order) <= maxScannedTags {
		if i, found := p.lookup(key); found {
			return i, true
		}
	}
	return p.search(key)
}

// entry returns the entry with which a node refers to p. Its bound is the first key of p, so p must
// not be empty. p must not be the Map's first page either, whose bound is always "".
//
// The bound is detached from the cells. Otherwise it would keep them in memory after p has been
// rewritten.
func (p *page) entry() entry { return entry{bound: DetachKey(p.key(0)), page: p} }

// weight measures how full p is, and so decides when p is split or merged. A cell weighs its size
// in bytes, and a large row weighs largeWeight.
func (p *page) weight() int { return p.liveBytes + len(p.large)*largeWeight }

// middle returns the position in p.order at which to split p into halves of about equal weight.
func (p *page) middle() (i int) {
	for rest := p.weight() / 2; rest > 0; i++ {
		if r := p.order[i]; r.isLarge() {
			rest -= largeWeight
		} else {
			rest -= len(p.cell(r))
		}
	}
	return i
}

// hasRoom reports whether a row with the given cellSize fits the spare capacity of p. If not, the
// caller must rewrite p, and must not let append grow the arrays. A grown array would keep the dead
// cells, and much of it would be unused.
func (p *page) hasRoom(size int) bool {
	if p.weight() > maxWeight { // p must be split first
		return false
	}

	// Every row needs an element of order, and then either an element of large or a cell.
	if len(p.order) == cap(p.order) {
		return false
	}
	if size == noCell {
		return len(p.large) < cap(p.large)
	}
	return len(p.cells)+size <= cap(p.cells)
}

// isSparse reports whether more than about a quarter of the memory of p is unused.
func (p *page) isSparse() bool {
	// Tolerate a fixed amount of unused memory. page.pack leaves up to maxCell bytes spare even in
	// a tiny page. If that made the page sparse, every write would rewrite it.
	const tolerance = maxCell * 3 / 2

	allocated := cap(p.cells) + p.refsSize()
	used := p.liveBytes + len(p.order)*refSize + len(p.large)*largeRowSize
	return allocated > used+used/3+tolerance // a third of used is a quarter of the sum
}

// refsSize returns the bytes of p.order and p.large, the arrays that a copy of p does not share.
func (p *page) refsSize() int { return cap(p.order)*refSize + cap(p.large)*largeRowSize }

// store appends a row to the cells, or to the large rows if it does not fit a cell, and returns its
// ref. The caller must add that ref to p.order.
func (p *page) store(key string, value []byte) ref {
	size := cellSize(key, value)
	if size == noCell {
		return ref{p.storeLarge(largeRow{key, value, p.generation}), tagOf(key)}
	}

	r := ref{uint16(len(p.cells)), tagOf(key)}
	p.cells = append(p.cells, byte(len(key)), byte(len(value)))
	p.cells = append(p.cells, key...)
	p.cells = append(p.cells, value...)
	p.liveBytes += size
	return r
}

// storeLarge appends a large row, and returns its ref.at.
func (p *page) storeLarge(row largeRow) uint16 {
	p.large = append(p.large, row)
	return firstLarge + uint16(len(p.large)-1)
}

// removeLarge removes the large row r from p.large, and returns it. The caller must then replace or
// delete the row's element of p.order.
func (p *page) removeLarge(r ref) largeRow {
	removed := p.large[r.at-firstLarge]

	// Fill the hole with the last large row, and update that row's ref in p.order.
	last := len(p.large) - 1
	p.large[r.at-firstLarge] = p.large[last]
	moved := slices.IndexFunc(p.order, func(other ref) bool { return int(other.at) == firstLarge+last })
	p.order[moved].at = r.at
	p.large = slices.Delete(p.large, last, last+1)
	return removed
}

// appendRows copies the given rows of the page from to p. Their keys must follow those of p.
func (p *page) appendRows(from *page, rows []ref) {
	for _, r := range rows {
		if r.isLarge() {
			p.order = append(p.order, ref{p.storeLarge(from.large[r.at-firstLarge]), r.tag})
			continue
		}

		cell := from.cell(r)
		p.order = append(p.order, ref{uint16(len(p.cells)), r.tag})
		p.cells = append(p.cells, cell...)
		p.liveBytes += len(cell)
	}
}

// pack returns a new page of generation g with the given rows of p, and without dead cells. The new
// page has room for a further row whose cellSize is nextSize.
func (p *page) pack(rows []ref, nextSize int, g Generation) *page {
	cellBytes := 0
	largeRows := 0
	for _, r := range rows {
		if r.isLarge() {
			largeRows++
		} else {
			cellBytes += len(p.cell(r))
		}
	}

	// Leave room for 16 cells of nextSize, so that even a tiny page is not rewritten for each
	// write. Limit that room to maxCell bytes, which still fits any one cell.
	spareBytes := min(16*nextSize, maxCell)
	packed := &page{
		generation:      g,
		order:           allocate[ref](len(rows), 1),
		cells:           allocate[byte](cellBytes, spareBytes),
		cellsGeneration: g,
	}

	// A page that has only cells needs no array for large rows.
	nextIsLarge := nextSize == noCell
	if largeRows > 0 || nextIsLarge {
		packed.large = allocate[largeRow](largeRows, 1)
	}

	packed.appendRows(p, rows)
	return packed
}

// allocate returns an empty slice with room for n elements and some spare ones. The spare room is
// at least minSpare, and at least an eighth of n. A page can thus take many writes before its
// next rewrite.
func allocate[E any](n, minSpare int) []E {
	// Unlike make, Grow rounds the capacity up to the allocator's size class. That adds about
	// a sixteenth, which would be allocated anyway.
	return slices.Grow([]E(nil), n+max(n/8, minSpare))
}

// cloneWithSpare returns a copy of s with the same capacity.
func cloneWithSpare[E any](s []E) []E { return append(make([]E, 0, cap(s)), s...) }
