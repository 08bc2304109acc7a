package orderstate

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// checkAccepted checks that an accepted reply is from the current epoch, and that the client holds
// every unstable entry up to it.
func (w *world) checkAccepted(s *source, r Reply) {
	if r.Epoch != s.state.Epoch() || s.sessionErr != nil {
		panic("client accepted a reply from another epoch")
	}
	for k := s.state.Stable() + 1; k <= r.OrderNum; k++ {
		if !slices.ContainsFunc(s.state.PendingRemoteOrder(), func(a Announcement) bool {
			return a.Epoch == r.Epoch && a.First <= k && k <= a.Last()
		}) {
			panic(fmt.Sprintf("missing order: %s accepts %d without the announcement of %d", s.name, r.OrderNum, k))
		}
	}
}

// check verifies the invariants. It runs after every command.
func (w *world) check() error {
	var errs []error
	bad := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	for _, name := range sorted(maps.Keys(w.replicas)) {
		r := w.replicas[name]
		if r.dead {
			continue
		}
		var role encoded = r.backup
		switch {
		case r.primary != nil:
			role = r.primary
		case r.takeover != nil:
			role = r.takeover
		}
		if state := role.AppendTo(nil); !bytes.Equal(state, r.state) { // validate only after a change
			if r.clone != nil && !bytes.Equal(r.clone.AppendTo(nil), r.state) {
				bad("%s: clone shares state with the original", name)
			}
			r.state, r.clone = state, clone(role)
			errs = append(errs, wrap(name, role.Valid()))
		}
		if !w.inSync[name] {
			continue
		}
		seen := map[string]int{}
		for i, e := range r.executed {
			if j, ok := seen[e.what]; ok {
				bad("duplicate: %s executes %s as %d and as %d", name, e.what, j+1, i+1)
			}
			seen[e.what] = i
		}
		for other := range w.inSync {
			o := w.replicas[other]
			for i := range min(len(r.executed), len(o.executed)) {
				if !o.dead && r.executed[i] != o.executed[i] {
					bad("disagreement: at entry %d, %s executed %v but %s executed %v", i+1, name, r.executed[i], other,
						o.executed[i])
				}
			}
		}
		if h := r.history(); OrderNum(len(r.executed)) > h.Last() || r.joining == 0 &&
			OrderNum(len(r.executed)) < h.CompactedTo() {
			bad("gap: %s executed up to %d, outside its log from %d to %d", name, len(r.executed), h.CompactedTo(),
				h.Last())
		}
		for _, p := range w.replicas { // every in-sync replica holds the stable entries
			if p.primary != nil && !p.dead && r.history().Last() < p.primary.Stable() {
				bad("%s has stable point %d, but %s holds only %d", p.name, p.primary.Stable(), name,
					r.history().Last())
			}
		}
		for _, s := range w.sources {
			if r.history().Last() < s.state.Stable() && !w.storeRestored {
				bad("%s has stable point %d, but %s holds only %d", s.name, s.state.Stable(), name, r.history().Last())
			}
		}
	}
	for _, name := range sorted(maps.Keys(w.sources)) {
		s := w.sources[name]
		if s.dead {
			continue
		}
		errs = append(errs, wrap(name, s.state.Valid()))
		if s.sessionErr != nil && !w.lossAllowed {
			bad("%s failed with %v after a single fault", name, s.sessionErr)
		}
		p := w.replicas[w.primary]
		if s.sessionErr != nil || p.dead || p.primary == nil || !s.state.started || !s.state.verified ||
			s.state.Epoch() != p.primary.Epoch() {
			continue
		}
		for _, a := range s.accepted {
			at := int(a.orderNum)
			for at <= len(p.executed) && strings.HasSuffix(p.executed[at-1].what, Command.String()) {
				at-- // an effect result follows its request
			}
			if k := int(a.orderNum); k > len(p.executed) || p.executed[at-1].what != a.id.String() {
				bad("silent loss: %s accepted %v at %d in epoch %d, but epoch %d dropped it", name, a.id,
					k, a.epoch, p.primary.Epoch())
			}
		}
	}
	return errors.Join(errs...)
}

func wrap[T ~string](name T, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s: %w", name, err)
}
