package model

import (
	"fmt"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lifecycle"
)

// A reattachState is a state of the protocol that moves a live group to an empty store. Packages
// record and storeguard make the decisions.
//
// There are three replicas and three stores: the old one, which may return at any time, and two
// empty ones. Every request may go to any store. A read returns later than it executes, elections
// commit whether or not the candidate is fenced, and any replica may start to re-attach the group,
// also concurrently or after an attempt that failed. The search checks that
//
//   - the epochs in which a primary serves form one history, in increasing order;
//   - a new primary holds every acknowledged write; and
//   - no store renews a primary's lease after a successor has taken over.
//
// It has no joins, restarts, echoes or restored snapshots.
type reattachState struct {
	stored   [3]versionID
	replicas [reattachSize]struct {
		guard
		attempt   guard // as it was when the replica fenced itself; zero if there is no attempt
		confirmed bitSet
	}
	delayed struct { // a read that has not returned yet
		version versionID
		reader  uint8
		began   guard
	}
	stopped bitSet
	left    bounds

	served  versionID // with which a primary last acknowledged a write
	holders bitSet    // the replicas that hold every acknowledged write
}

const reattachSize = 3

// A bitSet holds replicas or elections, by index.
type bitSet uint8

func (s bitSet) has(i uint8) bool { return s&(1<<i) != 0 }

func inSyncOf(view record.State) (s bitSet) {
	for _, m := range view.InSync {
		s |= 1 << memberOf(m).index
	}
	return s
}

func first(i uint8) record.Member { return member{i, 1}.expand() }

// bounds holds the remaining number of each action.
type bounds struct{ elections, evictions, attempts, delayedReads, stops uint8 }

// An operator lists the runbook's conditions for --without that are ignored.
type operator struct{ excludesRunning, excludesNewer bool }

type reattachWorld struct {
	*stores
	operator
	reattachState
	violation string
}

func (w *reattachWorld) steps(from reattachState, visit func(step, reattachState)) {
	try := func(i uint8, name, other string, change func()) {
		w.reattachState = from
		w.violation = ""
		change()
		if w.reattachState != from || w.violation != "" {
			visit(step{actor: i, name: name, other: other, violation: w.violation}, w.reattachState)
		}
	}
	try(from.delayed.reader, "finish reading", "", w.finishRead)
	for i := range uint8(reattachSize) {
		if from.stopped.has(i) {
			continue
		}
		try(i, "stop", "", func() { w.stop(i) })
		try(i, "begin to re-attach", "", func() { w.begin(i) })
		for j := range uint8(reattachSize) {
			try(i, "fence", names[j], func() { w.fence(i, j) })
			try(i, "exclude", names[j], func() { w.exclude(i, j) })
		}
		for k, store := range [...]string{"the old store", "store 1", "store 2"} {
			try(i, "re-attach to", store, func() { w.reattach(i, k, byReattach) })
			if from.stopped != 0 && w.versions[from.replicas[i].attempt.view].Primary == first(i) {
				try(i, "re-elect itself in", store, func() { w.reattach(i, k, byReelection) })
			}
			if from.stored[k] == empty {
				break // the empty stores are interchangeable
			}
			try(i, "read", store, func() { w.confirm(i, k) })
			try(i, "begin to read", store, func() { w.beginRead(i, k) })
			try(i, "campaign in", store, func() { w.elect(i, k) })
			try(i, "repair", store, func() { w.repair(i, k) })
			for j := range uint8(reattachSize) {
				try(i, "evict a backup in", store, func() { w.evict(i, j, k) })
			}
		}
	}
}

// spend reports whether an action is left, and counts it.
func spend(left *uint8) bool {
	if *left == 0 {
		return false
	}
	*left--
	return true
}

func (w *reattachWorld) stop(i uint8) {
	if spend(&w.left.stops) {
		w.stopped |= 1 << i
	}
}

// confirm reads a store in one step, first as a primary does to renew its lease.
func (w *reattachWorld) confirm(i uint8, k int) {
	g := w.replicas[i].guard
	stored := w.versions[w.stored[k]].State
	if stored.Primary == first(i) && stored.Epoch == w.versions[g.view].Epoch &&
		stored.Epoch < w.versions[w.served].Epoch && w.confirmsPrimary(g, w.stored[k]) {
		w.violation = "a former primary has a lease"
	}
	w.accept(i, g, w.stored[k])
}

func (w *reattachWorld) beginRead(i uint8, k int) {
	g := w.replicas[i].guard
	v := w.stored[k]
	if after, ok := w.read(g, g, v); ok && after != g && w.delayed.version == empty && spend(&w.left.delayedReads) {
		w.delayed.version = v
		w.delayed.reader = i
		w.delayed.began = g
	}
}

func (w *reattachWorld) finishRead() {
	d := w.delayed
	w.delayed = (reattachState{}).delayed
	if d.version != empty && !w.stopped.has(d.reader) {
		w.accept(d.reader, d.began, d.version)
	}
}

// accept ends a read. If the record names replica i as the primary, i acknowledges a write.
func (w *reattachWorld) accept(i uint8, began guard, id versionID) {
	var ok bool
	w.replicas[i].guard, ok = w.read(began, w.replicas[i].guard, id)
	v := w.versions[id]
	served := w.versions[w.served].history
	switch common := v.history & served; {
	case !ok || w.replicas[i].view != id || v.Primary != first(i):
	case common != served && common != v.history:
		w.violation = "the history has forked"
	case common != served: // a deposed primary, whose writes its successor rejects
	case !w.holders.has(i):
		w.violation = "a new primary lacks a write"
	default:
		w.served, w.holders = id, w.holders&inSyncOf(v.State)
	}
}

func (w *reattachWorld) elect(i uint8, k int) {
	id := &w.stored[k]
	served := w.versions[w.served]
	if elected := w.change(*id, transition{actor: i, election: 1 << w.left.elections}); elected != *id &&
		spend(&w.left.elections) {
		*id = elected
		if v := w.versions[elected]; v.history&served.history == served.history && v.Epoch <= served.Epoch {
			w.violation = "the epoch has decreased"
		}
	}
}

// evict removes j in the store. The primary stops waiting for j once it has read the result.
func (w *reattachWorld) evict(i, j uint8, k int) {
	id := &w.stored[k]
	if v := w.versions[*id]; v.Primary == first(i) && j != i && v.IsInSync(first(j)) && spend(&w.left.evictions) {
		*id = w.change(*id, transition{actor: i, evicted: j})
	}
}

// begin starts an attempt, and abandons the replica's previous one.
func (w *reattachWorld) begin(i uint8) {
	if r := &w.replicas[i]; w.versions[r.view].IsInSync(first(i)) && spend(&w.left.attempts) {
		r.generation++
		r.attempt = r.guard
		r.confirmed = 1 << i
	}
}

// fence polls replica j, and judges the response as node.reattachment does.
func (w *reattachWorld) fence(i, j uint8) {
	r := &w.replicas[i]
	peer := &w.replicas[j]
	if !w.versions[r.attempt.view].IsInSync(first(j)) {
		return
	}
	response := lifecycle.Response{Asked: record.Replica{Member: first(j), Durability: "sync"}, Err: errUnreachable}
	if !w.stopped.has(j) {
		f := w.poll(r.attempt, peer.guard)
		peer.generation = f.generation
		if f.previous >= r.attempt.generation || f.isAhead {
			return
		}
		response.Err, response.From, response.KnowsGroup = nil, first(j), true
	}
	if (lifecycle.Poll{response}).Confirms(first(j)) {
		r.confirmed |= 1 << j
	}
}

// exclude is the operator's --without.
func (w *reattachWorld) exclude(i, j uint8) {
	r := &w.replicas[i]
	if w.versions[r.attempt.view].IsInSync(first(j)) && (w.stopped.has(j) || w.excludesRunning) &&
		(!w.poll(r.attempt, w.replicas[j].guard).isAhead || w.excludesNewer) {
		r.confirmed |= 1 << j
	}
}

func (w *reattachWorld) reattach(i uint8, k int, how rewrite) {
	r := &w.replicas[i]
	id := &w.stored[k]
	if r.attempt.view == empty || r.confirmed != inSyncOf(w.versions[r.attempt.view].State) {
		return
	}
	if written := w.overwrite(r.attempt, *id, how); written != *id {
		*id, r.attempt, r.confirmed = written, guard{}, 0
	}
}

// repair is the primary's automatic repair of a rollback. These stores are never rolled back, so
// it is tried only on those of earlier generations, where it must have no effect.
func (w *reattachWorld) repair(i uint8, k int) {
	g := w.replicas[i].guard
	id := &w.stored[k]
	if w.versions[g.view].Primary == first(i) && w.versions[*id].generation < w.versions[g.view].generation {
		*id = w.overwrite(g, *id, byRepair)
	}
}

// searchReattach also reports whether a primary that was elected in a new store has served.
func searchReattach(t *testing.T, b bounds, o operator) (failedOver bool, err error) {
	w := &reattachWorld{stores: newStores(), operator: o}
	s := reattachState{stored: [3]versionID{original}, left: b, served: original, holders: 1<<reattachSize - 1}
	for i := range s.replicas {
		s.replicas[i].view = original
	}
	sp := space[reattachState]{initial: s, steps: w.steps, key: func(s reattachState) reattachState { return s }}
	err = sp.search()
	t.Logf("%d states", len(sp.states))
	for _, s := range sp.states {
		v := w.versions[s.served]
		failedOver = failedOver || v.generation > 0 && int64(v.Epoch) > v.InSyncRevision
	}
	return failedOver, err
}

func TestReattach(t *testing.T) {
	all := []bounds{
		{elections: 1, attempts: 1, delayedReads: 1},
		{elections: 1, attempts: 2},
		{elections: 1, attempts: 1, evictions: 1, stops: 1},
	}
	if *full {
		all = append(all, bounds{elections: 2, evictions: 1, attempts: 2}, bounds{elections: 1, attempts: 2, stops: 1},
			bounds{elections: 2, evictions: 1, attempts: 1, delayedReads: 1, stops: 1})
	}
	for _, b := range all {
		t.Run(strings.Trim(fmt.Sprintf("%+v", b), "{}"), func(t *testing.T) {
			if failedOver, err := searchReattach(t, b, operator{}); err != nil {
				t.Error(err)
			} else if !failedOver {
				t.Error("no primary was ever elected in a new store")
			}
		})
	}
}

func TestOperatorMustFollowTheConditionsOfWithout(t *testing.T) {
	for _, o := range []operator{{excludesRunning: true}, {excludesNewer: true}} {
		if _, err := searchReattach(t, bounds{elections: 1, attempts: 1, evictions: 1, stops: 1}, o); err == nil {
			t.Errorf("%+v caused no violation", o)
		}
	}
}
