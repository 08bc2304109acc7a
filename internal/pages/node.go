package pages

import (
	"slices"
	"unsafe"
)

// maxEntries is the number of entries above which a node is split.
const maxEntries = 32

// A node is a part of the copy-on-write tree of pages. Only the Map that owns it may change it.
// Nodes are not merged, because even one for each page would take little memory.
//
// tidwall/btree cannot serve here. The halves of a node that it splits share one array, so an
// unchanged half keeps the former pages of the other in memory, with thousands of large rows.
type node struct {
	generation Generation
	entries    []entry // sorted by bound, and not empty
	summary    summary // of the bounds of entries
}

func newNode(g Generation, entries []entry) *node {
	return &node{g, entries, summarize(entries)}
}

// An entry has a page, or else a child.
type entry struct {
	// bound is the lowest key that belongs to the entry. That is "" for the first page, which alone
	// may be empty and is never removed, and the first key for the others.
	bound string
	page  *page
	child *node
}

// entry returns the entry with which a parent refers to n.
func (n *node) entry() entry { return entry{bound: n.entries[0].bound, child: n} }

// heapSize estimates the bytes of n itself, without its pages and children.
func (n *node) heapSize() int {
	return int(unsafe.Sizeof(node{})) + cap(n.entries)*int(unsafe.Sizeof(entry{}))
}

// search returns the position of the entry to which key belongs, or 0 if key precedes all.
func (n *node) search(key string) int {
	first := 0
	last := len(n.entries) - 1

	// A key without the common prefix precedes all the summarized bounds, or follows them all.
	head, hasPrefix := n.summary.headOf(key)
	if !hasPrefix {
		if key < string(n.summary.prefix[:n.summary.prefixSize]) {
			return first
		}
		return last
	}

	// Find the last entry whose bound does not exceed key.
	for first < last {
		middle := (first + last + 1) / 2
		h := n.summary.heads[middle]
		if h < head || (h == head && n.entries[middle].bound <= key) {
			first = middle
		} else {
			last = middle - 1
		}
	}
	return first
}

// The directions of a walk.
const (
	ascending  = 1
	descending = -1
)

// walk visits the page to which the key from belongs, and then the following pages in the given
// direction. It stops and returns false as soon as visit returns false. n may be nil.
func (n *node) walk(from string, direction int, visit func(bound string, p *page) bool) bool {
	if n == nil {
		return true
	}

	more := true
	for i := n.search(from); more && 0 <= i && i < len(n.entries); i += direction {
		if e := n.entries[i]; e.child != nil {
			more = e.child.walk(from, direction, visit)
		} else {
			more = visit(e.bound, e.page)
		}
	}
	return more
}

// find returns the page to which key belongs and that page's bound, or nil if m has no page.
func (m *Map[K]) find(key string) (bound string, p *page) {
	e := entry{child: m.root}
	for e.child != nil {
		e = e.child.entries[e.child.search(key)]
	}
	return e.bound, e.page
}

// replace replaces the page at bound with the given entries: none to remove the page, one to
// exchange it, or two to split it. In an empty tree, the entries become the root. The caller must
// keep the bounds sorted. No other operation changes the tree.
func (m *Map[K]) replace(bound string, with ...entry) {
	if m.root == nil {
		m.root = newNode(m.generation, append([]entry(nil), with...))
		return
	}

	m.root = m.replaceBelow(m.root, bound, with)
	if len(m.root.entries) > maxEntries { // the tree grows by one level
		m.root = newNode(m.generation, m.root.split())
	}
}

// replaceBelow is replace for the subtree with the root n. It returns n, or a copy if a snapshot
// shares n. The caller must remove the returned node if it is empty, and split it if it is too
// large.
func (m *Map[K]) replaceBelow(n *node, bound string, with []entry) *node {
	if !m.owns(n.generation) { // a snapshot shares n
		m.release(n.generation, n.heapSize())
		n = &node{m.generation, slices.Clone(n.entries), n.summary}
	}

	i := n.search(bound)
	if isLeaf := n.entries[i].child == nil; isLeaf {
		n.splice(i, with...)
		return n
	}

	// The child may come back as a copy or with another bound, so always replace its entry.
	child := m.replaceBelow(n.entries[i].child, bound, with)
	switch {
	case len(child.entries) == 0:
		n.splice(i)
	case len(child.entries) > maxEntries:
		n.splice(i, child.split()...)
	default:
		n.splice(i, child.entry())
	}
	return n
}

// splice replaces the i-th entry of n with any number of entries. If the length changes, splice
// allocates a new array, so that a node that loses entries also frees their memory.
func (n *node) splice(i int, with ...entry) {
	if len(with) != 1 {
		n.entries = slices.Concat(n.entries[:i], with, n.entries[i+1:])
		n.summary = summarize(n.entries)
		return
	}

	n.entries[i] = with[0]
	if i == 0 { // the summary omits the first bound
		return
	}
	if head, hasPrefix := n.summary.headOf(with[0].bound); hasPrefix {
		n.summary.heads[i] = head
	} else {
		n.summary = summarize(n.entries)
	}
}

// split returns the entries for two new nodes, each with half of the entries of n. Each node gets
// its own array. With a shared array, a half that never changes would keep pages in memory that the
// other half has long replaced.
func (n *node) split() []entry {
	middle := len(n.entries) / 2
	left := newNode(n.generation, slices.Clone(n.entries[:middle]))
	right := newNode(n.generation, slices.Clone(n.entries[middle:]))
	return []entry{left.entry(), right.entry()}
}
