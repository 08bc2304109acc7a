package model

import (
	"context"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/storeguard"
)

// A version is the content of a store.
type version struct {
	record.State
	record     record.Record
	revision   int64  // of the store, without the group's offset
	generation int64  // as storeguard sees it
	history    bitSet // the elections that led to this record
}

// A versionID is an index in stores.versions.
type versionID uint16

const (
	empty versionID = iota
	original
)

// A guard is the state of a storeguard.Store: its last accepted record, and its fence.
type guard struct {
	view       versionID
	generation uint8
}

type versionKey struct {
	encoded  string
	revision int64
	history  bitSet
}

// stores runs the library's code for a reattachState, and caches the results.
type stores struct {
	versions []version
	ids      memo[versionKey, versionID]
	results  memo[any, any]
}

func cached[V any](s *stores, key any, compute func() V) V {
	return s.results.get(key, func() any { return compute() }).(V)
}

func newStores() *stores {
	s := &stores{ids: memo[versionKey, versionID]{}, results: memo[any, any]{}}
	s.intern(record.Record{}, 0, 0)
	id := s.commit(empty, 0, must(record.Create(s.versions[empty].State, record.Group{ID: 1}, first(0))))
	for i := uint8(1); i < reattachSize; i++ {
		id = s.commit(id, 0, must(record.AddInSync(s.versions[id].State, s.versions[id].Epoch, first(i))))
	}
	s.versions = []version{s.versions[empty], s.versions[id]}
	s.ids = memo[versionKey, versionID]{}
	return s
}

func (s *stores) intern(r record.Record, revision int64, history bitSet) versionID {
	return s.ids.get(versionKey{r.Encoded(), revision, history}, func() versionID {
		var registered []record.Replica
		for i := range uint8(reattachSize) {
			registered = append(registered, registration{incarnation: 1}.expand(i))
		}
		v := version{State: r.State(revision, registered), record: r, revision: revision, history: history}
		g := storeguard.New(&connection{stored: v.State})
		_, _ = g.Read(context.Background())
		v.generation = g.Generation()
		s.versions = append(s.versions, v)
		return versionID(len(s.versions) - 1)
	})
}

func (s *stores) commit(id versionID, history bitSet, c record.Change) versionID {
	v := s.versions[id]
	return s.intern(must(v.record.Update(v.revision, c.State)), v.revision+1, history)
}

// A transition is an election, or an eviction if election is 0.
type transition struct {
	actor, evicted uint8
	election       bitSet
}

// change returns the version after a transition, which is id if the transition fails.
func (s *stores) change(id versionID, t transition) versionID {
	return cached(s, [2]any{id, t}, func() versionID {
		v := s.versions[id]
		c, err := record.Elect(v.State, first(t.actor), v.Epoch, false)
		if t.election == 0 {
			c, err = record.RemoveInSync(v.State, v.Epoch, first(t.evicted))
		}
		if err != nil {
			return id
		}
		return s.commit(id, v.history|t.election, c)
	})
}

// A connection is an election.Election with only the methods that the model needs.
type connection struct {
	election.Election
	stored   record.State
	meantime func() // runs once, while the next read is in transit
	repaired *record.Change
}

func (c *connection) Read(context.Context) (record.State, error) {
	stored := c.stored
	if f := c.meantime; f != nil {
		c.meantime = nil
		f()
	}
	return stored, nil
}

func (c *connection) Primary(context.Context) (record.Member, uint64, error) {
	return c.stored.Primary, c.stored.Epoch, nil
}

func (c *connection) Repair(_ context.Context, seen, want record.State) error {
	change, err := record.Repair(c.stored, seen, want)
	if err == nil {
		c.stored = change.State
		c.repaired = &change
	}
	return err
}

// open returns a Store in the state g, whose requests go to a store with the given version.
func (s *stores) open(g guard, id versionID) (*storeguard.Store, *connection) {
	c := new(connection)
	store := storeguard.New(c)
	s.advance(store, c, g)
	c.stored = s.versions[id].State
	return store, c
}

func (s *stores) advance(store *storeguard.Store, c *connection, to guard) {
	c.stored = s.versions[to.view].State
	_, _ = store.Read(context.Background()) // it fails only if the view is known and fenced already
	store.Fence(int64(to.generation))
}

// read returns the guard after a read that began and ended in the given states, and whether the
// read has succeeded.
func (s *stores) read(began, ended guard, id versionID) (guard, bool) {
	type result struct {
		guard
		ok bool
	}
	r := cached(s, [3]any{began, ended, id}, func() result {
		store, c := s.open(began, id)
		c.meantime = func() { s.advance(store, c, ended) }
		_, err := store.Read(context.Background())
		if latest, _ := store.Latest(); err == nil && latest.Revision == s.versions[id].Revision {
			ended.view = id
		}
		return result{guard{ended.view, uint8(store.Generation())}, err == nil}
	})
	return r.guard, r.ok
}

// confirmsPrimary reports whether the read with which a primary renews its lease succeeds.
func (s *stores) confirmsPrimary(g guard, id versionID) bool {
	store, _ := s.open(g, id)
	_, _, err := store.Primary(context.Background())
	return err == nil
}

type fenceResult struct {
	previous, generation uint8 // of the peer
	isAhead              bool  // the peer has seen a later record
}

// poll fences a peer at the generation of an attempt, and passes it the peer's store version.
func (s *stores) poll(attempt, peer guard) fenceResult {
	return cached(s, [2]guard{attempt, peer}, func() fenceResult {
		from, _ := s.open(attempt, empty)
		to, _ := s.open(peer, empty)
		previous := to.Fence(int64(attempt.generation))
		from.Learn(to.Known())
		_, err := from.LastRecord()
		return fenceResult{uint8(previous), uint8(to.Generation()), err != nil}
	})
}

// A rewrite is a way to overwrite the record of a store.
type rewrite uint8

const (
	byRepair rewrite = iota
	byReattach
	byReelection // a reattachment that starts a new epoch
)

// overwrite returns the version after g has re-attached or repaired a store, or id if that fails.
func (s *stores) overwrite(g guard, id versionID, how rewrite) versionID {
	return cached(s, [3]any{g, id, how}, func() versionID {
		store, c := s.open(g, id)
		claim := must(store.LastRecord())
		claim.NewEpoch = how == byReelection
		if how == byRepair {
			_ = store.Reassert(context.Background(), c.stored, claim)
		} else {
			_ = store.Reattach(context.Background(), c.stored, claim, int64(g.generation))
		}
		if c.repaired == nil {
			return id
		}

		// Like any election, a reelection forks the history. Its bit is above those of the others.
		history := s.versions[g.view].history
		if how == byReelection {
			history |= 1 << (4 + g.generation)
		}
		return s.commit(id, history, *c.repaired)
	})
}
