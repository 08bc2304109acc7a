package modelcheck

import (
	"fmt"
	"math/rand/v2"
	"strings"
)

// walks runs n reproducible random walks, which reach deeper states than a bounded search.
func (s *search) walks(r *Result, n int) {
	var path []action
	for r.Walks < n && r.Violation == nil {
		random := rand.New(rand.NewPCG(uint64(r.Walks), 0))
		r.Walks++
		path, r.Violation = s.walk(random, path[:0])
		if r.Violation != nil {
			r.Trace = s.retrace(path)
		}
	}
}

// walk applies random actions until none changes the state or it finds a violation. It picks
// optional actions less often.
func (s *search) walk(random *rand.Rand, path []action) ([]action, error) {
	v, err := s.begin(nil)
	if err != nil {
		return path, err
	}
	var as []action
	for {
		w := s.at(v)
		as = w.enabled(as[:0])
		var to *world
		quiet := true
		for len(as) > 0 {
			i := random.IntN(len(as))
			if as[i].optional && random.IntN(3) > 0 {
				i = random.IntN(len(as))
			}
			a := as[i]
			as[i] = as[len(as)-1]
			as = as[:len(as)-1]
			next := w.apply(a)
			if nv := next.vector(); nv != v || next.violation != nil {
				to = next
				v = nv
				quiet = false
				path = append(path, a)
				break
			}
		}
		switch {
		case quiet:
			return path, nil
		case to.violation == nil && s.seen.add(v):
			to.check()
		}
		if to.violation != nil {
			return path, to.violation
		}
		if waits := s.at(v).deadlock(); waits != "" {
			return path, fmt.Errorf("deadlock: %s", waits)
		}
	}
}

// deadlock describes the pending work if only optional actions can change w. Otherwise it is "".
func (w *world) deadlock() string {
	if w.pendingWork() == "" {
		return ""
	}
	v := w.vector()
	for _, a := range w.enabled(nil) {
		if a.optional {
			continue
		}
		if to := w.apply(a); to.vector() != v {
			return ""
		}
	}
	return w.pendingWork()
}

// retrace replays path and returns its trace.
func (s *search) retrace(path []action) string {
	var out strings.Builder
	first, _ := s.begin(&out)
	w := s.at(first)
	for i, a := range path {
		fmt.Fprintf(&out, "%3d %v\n", len(s.scope.Begin)+i+1, a)
		w.log = &out
		w = w.apply(a)
		w.vector()
	}
	return out.String()
}
