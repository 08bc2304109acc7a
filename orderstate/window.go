package orderstate

import "slices"

// window is a queue with amortized O(1) push and drop. It does not allocate at a steady length.
type window[T any] struct {
	items []T // items[:head] are dropped and zeroed
	head  int
}

// all returns the elements. The slice is valid until the next modification.
func (w *window[T]) all() []T { return w.items[w.head:] }

func (w *window[T]) len() int { return len(w.items) - w.head }

func (w *window[T]) push(v T) { w.replace(w.len(), w.len(), v) }

// drop removes the first n elements.
func (w *window[T]) drop(n int) {
	clear(w.items[w.head : w.head+n])
	w.head += n
}

// replace replaces the elements in [i, j) with v.
func (w *window[T]) replace(i, j int, v T) {
	if len(w.items) == cap(w.items) && w.head > w.len() { // reclaim the dropped prefix instead of growing
		n := copy(w.items, w.all())
		clear(w.items[n:])
		w.items = w.items[:n]
		w.head = 0
	}
	w.items = slices.Replace(w.items, w.head+i, w.head+j, v)
}

// deleteFunc removes the elements for which drop returns true.
func (w *window[T]) deleteFunc(drop func(i int, v T) bool) {
	list := w.all()
	n := 0
	for i, v := range list {
		if !drop(i, v) {
			list[n] = v
			n++
		}
	}
	clear(list[n:])
	w.items = w.items[:w.head+n]
}

func (w *window[T]) clone() window[T] { return window[T]{items: slices.Clone(w.all())} }
