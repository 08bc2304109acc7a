package determinism

import (
	"regexp"
	"slices"
)

// A finding is a hazard that a handler reaches.
type finding struct {
	hazard
	path   []string // the nodes from the handler to the hazard
	remedy string   // replaces that of the hazard's kind, unless it is empty

	// If the hazard is in another module than the user's, it stands for all that one call reaches.
	isForeign bool
	call      string // the position of that call, or "" if the caller is in another module too
	others    int    // the number of further hazards that the call reaches
}

// A step is a node, and the path by which a search has reached it.
type step struct {
	name string
	from []string
}

// directories matches the part of an import path that precedes the package's name.
var directories = regexp.MustCompile(`[\w.~-]+/`)

func (s step) path() []string {
	return append(slices.Clip(s.from), directories.ReplaceAllString(s.name, ""))
}

// A walker finds the hazards that handlers reach, by their shortest paths. It finds each hazard of
// the user's code once. The user cannot edit another module, but can replace or accept a call into
// it, so the walker makes one finding of all hazards behind such a call.
type walker struct {
	program    *program
	scope      scope
	visited    map[string]bool     // the handlers, and the user's nodes
	successors map[string][]string // caches program.successors, which searches all types
}

// A scope says whether a walker follows calls into side effects.
type scope bool

const (
	skipSideEffects  scope = false
	enterSideEffects scope = true
)

func newWalker(p *program, s scope) *walker {
	return &walker{program: p, scope: s, visited: map[string]bool{}, successors: map[string][]string{}}
}

// walk returns the hazards that root reaches through nodes not yet visited, if isRelevant accepts
// them.
func (w *walker) walk(root string, isRelevant func(hazard) bool) (found []finding) {
	for queue := []step{{name: root}}; len(queue) > 0; queue = queue[1:] {
		at := queue[0]
		if w.visited[at.name] {
			continue
		}
		w.visited[at.name] = true

		n := w.program.Nodes[at.name]
		path := at.path()
		for _, h := range n.Hazards {
			if isRelevant(h) {
				found = append(found, finding{hazard: h, path: path})
			}
		}

		for _, used := range w.next(at.name) {
			summary, own := w.searchForeign(step{used, path}, isRelevant)
			queue = append(queue, own...)
			if summary == nil {
				continue
			}

			calls := n.Calls[used]
			if len(calls) == 0 {
				calls = []string{""}
			}
			for _, call := range calls {
				summary.call = call
				found = append(found, *summary)
			}
		}
	}
	return found
}

// searchForeign follows start through interfaces and other modules. It returns the nearest hazard
// in those, or nil, and the user's nodes at which the search has ended. start may be one of them.
func (w *walker) searchForeign(start step, isRelevant func(hazard) bool) (summary *finding, own []step) {
	visited := map[string]bool{}
	for queue := []step{start}; len(queue) > 0; queue = queue[1:] {
		at := queue[0]
		if visited[at.name] {
			continue
		}
		visited[at.name] = true

		n := w.program.Nodes[at.name]
		if n.IsOwn {
			own = append(own, at)
			continue
		}

		path := at.path()
		for _, h := range n.Hazards {
			switch {
			case !isRelevant(h):
			case summary == nil:
				summary = &finding{hazard: h, path: path, isForeign: true}
			default:
				summary.others++
			}
		}
		for _, used := range w.next(at.name) {
			queue = append(queue, step{used, path})
		}
	}
	return summary, own
}

func (w *walker) next(name string) []string {
	found, ok := w.successors[name]
	if !ok {
		found = w.program.successors(w.program.Nodes[name])
		if w.scope == skipSideEffects {
			isSideEffect := func(used string) bool { return w.program.Nodes[used].IsSideEffect }
			found = slices.DeleteFunc(slices.Clone(found), isSideEffect)
		}
		w.successors[name] = found
	}
	return found
}
