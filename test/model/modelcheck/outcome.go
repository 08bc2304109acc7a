package modelcheck

import "github.com/understudy-rpc/understudy/orderstate"

// An ordinary handler runs before its entry, and each run has another outcome (the outcome rule). A
// run that gets no entry changes nothing, so the model has only the one that is ordered.

// order orders the request m at primary i, with an outcome if its handler is ordinary there.
func (w *world) order(i int8, m message) (orderstate.OrderInfo, orderstate.Verdict, orderstate.Changes) {
	p := w.replicas[i].primary
	isRolledBack := w.scope.Rollout && p.Epoch()%2 == 0
	if int(sourceOf(m.Session)) >= w.scope.Ordinary || isRolledBack {
		return p.Order(m, w.clock(i))
	}

	// The digest differs from that of the client's copy, and from that of any other epoch's run.
	m.Digest |= uint64(p.Epoch()) << 32
	return p.OrderOutcome(m, w.clock(i))
}

// outcomes returns the messages with an outcome among the given entries of primary i.
func (w *world) outcomes(i int8, order run) (list []message) {
	for _, o := range order.Entries {
		if m, ok := w.replicas[i].history().Lookup(o.Message()); ok && o.HasOutcome {
			list = append(list, m)
		}
	}
	return list
}

// setLevel tells the primary of a new epoch whether that has the level Stable.
func (w *world) setLevel(p *orderstate.Primary) {
	if w.stableIn(p.Epoch()) {
		p.SetLevelStable()
	}
}
