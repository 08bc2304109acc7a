package modelcheck

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

// Limits bounds a search.
type Limits struct {
	// States is the maximum number of states to visit. 0 means no limit.
	States int
	// Walks is the number of random walks to run if the search is incomplete.
	Walks int
}

// Within returns limits for mem MiB of memory and, if states is not 0, at most that many states. A
// visited state takes 24 to 56 bytes. Up to half of them are queued, at another 144 bytes each.
func Within(mem, states int) Limits {
	limit := mem << 20 / 128
	if states > 0 {
		limit = min(limit, states)
	}
	return Limits{States: limit}
}

// Result is the result of a search.
type Result struct {
	Scope  string
	States int
	Depth  int // all states up to this depth were visited
	Walks  int // the number of random walks
	// Complete reports whether every state of the scope was visited.
	Complete bool
	// Violation is the first violation found, and Trace the actions that lead to it.
	Violation error
	Trace     string
	Time      time.Duration
}

// String returns a one-line summary, followed by the violation and its trace, if any.
func (r Result) String() string {
	extent := "bounded"
	if r.Complete {
		extent = "complete"
	} else if r.Walks > 0 {
		extent = fmt.Sprintf("bounded, %d walks", r.Walks)
	}
	line := fmt.Sprintf("%-11s %8d states  depth %2d  %7s  %-21s", r.Scope, r.States, r.Depth,
		r.Time.Round(100*time.Millisecond), extent)
	if r.Violation != nil {
		line += fmt.Sprintf("\n%v, after\n%s", r.Violation, r.Trace)
	}
	return line
}

// step is the transition that first reached a state.
type step struct {
	parent uint32
	action uint16
}

// search is one run of Search.
type search struct {
	*universe
	seen  *table
	steps []step
}

type queued struct {
	state vector
	index uint32
}

// Search explores a scope breadth first, until it finds a violation, finishes, or reaches a limit.
func Search(scope Scope, limits Limits) Result {
	begun := time.Now()
	s := &search{universe: newUniverse(&scope), seen: newTable()}
	result := s.run(limits)
	if !result.Complete && result.Violation == nil {
		s.walks(&result, limits.Walks)
	}
	result.Scope = scope.Name
	result.States = s.seen.count
	result.Time = time.Since(begun)
	return result
}

func (s *search) run(limits Limits) (r Result) {
	first, err := s.begin(nil)
	if err != nil {
		r.Violation = err
		return r
	}
	s.seen.add(first)
	s.steps = append(s.steps, step{})
	level := []queued{{first, 0}}
	next := []queued(nil)
	var as []action
	for ; len(level) > 0; r.Depth++ {
		for _, q := range level {
			w := s.at(q.state)
			as = w.enabled(as[:0])
			quiet := true
			for n, a := range as {
				to := w.apply(a)
				v := to.vector()
				if v == q.state && to.violation == nil {
					continue
				}
				quiet = quiet && a.optional
				if to.violation == nil && s.seen.add(v) {
					s.steps = append(s.steps, step{q.index, uint16(n)})
					next = append(next, queued{v, uint32(len(s.steps) - 1)})
					to.check()
				}
				if to.violation != nil {
					r.Violation, r.Trace = to.violation, s.trace(q.index, a)
					return r
				}
			}
			if quiet {
				if waits := w.pendingWork(); waits != "" {
					r.Violation, r.Trace = fmt.Errorf("deadlock: %s", waits), s.trace(q.index)
					return r
				}
			}
			if limits.States > 0 && len(s.steps) >= limits.States {
				return r
			}
		}
		level, next = next, level[:0]
	}
	r.Complete = true
	return r
}

// begin applies Scope.Begin to a new group and returns the resulting state.
func (s *search) begin(output *strings.Builder) (vector, error) {
	w := s.bootstrap()
	v := w.vector()
	for i, words := range s.scope.Begin {
		as := w.enabled(nil)
		n := slices.IndexFunc(as, func(a action) bool { return a.String() == words })
		if n < 0 {
			return v, fmt.Errorf("action %q is not among the enabled actions %v", words, as)
		}
		w.log = output
		if output != nil {
			fmt.Fprintf(output, "%3d %s\n", i+1, words)
		}
		w = w.apply(as[n])
		v = w.vector()
	}
	return v, nil
}

// trace formats the path to the state with the given index, followed by the actions in then.
func (s *search) trace(index uint32, then ...action) string {
	var path []uint16
	for ; index != 0; index = s.steps[index].parent {
		path = append(path, s.steps[index].action)
	}
	first, _ := s.begin(nil)
	w := s.at(first)
	as := make([]action, 0, len(path)+len(then))
	for i := len(path) - 1; i >= 0; i-- {
		a := w.enabled(nil)[path[i]]
		as = append(as, a)
		w = w.apply(a)
		w.vector()
	}
	return s.retrace(append(as, then...))
}
