package record_test

import (
	"errors"
	"fmt"
	"reflect"
	"slices"
	"testing"

	"github.com/understudy-rpc/understudy/election/record"
)

var (
	a, b, c, d = replica("a", 1), replica("b", 1), replica("c", 1), replica("d", 1)
	errInvalid = errors.New("an *InvalidError")
	errDamaged = errors.New("a *MalformedError")
)

func replica(name string, incarnation uint64) record.Replica {
	return record.Replica{Member: record.Member{Name: name, Incarnation: incarnation}, Addr: name + ":1",
		Versions: "v" + name}
}

// running returns a group with primary a and backups b and c. The registration of c has expired,
// and d is registered but not in sync.
func running() record.State {
	return record.State{Revision: 20, Group: record.Group{ID: 7}, Primary: a.Member, Versions: a.Versions, Epoch: 10,
		FirstOrderNum: 3, InSyncRevision: 15, InSync: []record.Member{a.Member, b.Member, c.Member},
		Replicas: []record.Replica{a, b, d}, Unregistered: []record.Replica{c}}
}

func matches(err, want error) bool {
	switch {
	case errors.Is(want, errInvalid):
		return errors.As(err, new(*record.InvalidError))
	case errors.Is(want, errDamaged):
		return errors.As(err, new(*record.MalformedError))
	}
	return errors.Is(err, want)
}

func describe(c record.Change) string {
	return fmt.Sprintf("%v@%d %v@%d, relies on %v", c.Primary, c.Epoch, c.InSync, c.InSyncRevision, c.Unchanged)
}

func TestTransitions(t *testing.T) {
	t.Parallel()
	type (
		S          = record.State
		transition func(S) (record.Change, error)
	)
	create := func(g record.Group, self record.Replica) transition {
		return func(s S) (record.Change, error) { return record.Create(s, g, self.Member) }
	}
	elect := func(self record.Replica, seen uint64, keep bool) transition {
		return func(s S) (record.Change, error) { return record.Elect(s, self.Member, seen, keep) }
	}
	add := func(epoch uint64, r record.Replica) transition {
		return func(s S) (record.Change, error) { return record.AddInSync(s, epoch, r.Member) }
	}
	remove := func(epoch uint64, r record.Replica) transition {
		return func(s S) (record.Change, error) { return record.RemoveInSync(s, epoch, r.Member) }
	}
	handOver := func(to record.Replica, leave bool) transition {
		return func(s S) (record.Change, error) {
			return record.Handover(s, running(), to.Member, 9, leave, record.Group{})
		}
	}
	force := func(s S) (record.Change, error) { return record.Configure(s, running(), record.Forced(true)) }
	skip := func(s S) (record.Change, error) { return record.Skip(s, "call-1-0123abcd", true) }
	watermark := func(r record.Replica) transition {
		return func(s S) (record.Change, error) { return record.SetWatermark(s, record.Watermark{Member: r.Member}) }
	}
	repair := func(seen S) transition {
		want := running()
		want.Revision = 99
		want.Epoch = 50
		want.Primary = b.Member
		want.InSync = []record.Member{c.Member, b.Member}
		return func(s S) (record.Change, error) { return record.Repair(s, seen, want) }
	}
	empty := func(s *S) { *s = S{Revision: 20, Replicas: s.Replicas} }
	noGroup := func(s *S) {
		s.Group = record.Group{}
		s.InSyncRevision = 0
	}
	down := func(s *S) {
		s.Replicas = []record.Replica{d}
		s.Unregistered = []record.Replica{a, b, c}
	}
	recovered := replica("c", 2)
	recovered.RecoveredFrom = c.Incarnation
	first := record.Group{ID: 7}
	second := record.Group{ID: 8}.Replacing(7, record.Group{})

	for _, test := range []struct {
		name   string
		before func(*S) // modifies running()
		apply  transition
		want   any // an error, or the description of the Change
	}{
		{"create", empty, create(first, a), "a#1@21 [a#1]@21, relies on [a]"},
		{"create without a registration", empty, create(first, c), record.ErrNotRegistered},
		{"create without an ID", empty, create(record.Group{}, a), errInvalid},
		{"create again", nil, create(first, d), record.ErrExists},
		{"create over the members of a lost group", noGroup, create(first, d), errDamaged},
		{"replace a live group", nil, create(second, d), record.ErrAlive},
		{"replace a group that is down", down, create(second, d), "d#1@21 [d#1]@21, relies on [d a b c]"},
		{"replace another group", func(s *S) { down(s); s.Group.ID = 0x77 }, create(second, d), record.ErrExists},

		{"elect", nil, elect(b, 10, false), "b#1@21 [b#1 c#1]@15, relies on [b]"},
		{"elect and keep the former primary", nil, elect(b, 10, true), "b#1@21 [a#1 b#1 c#1]@15, relies on [b]"},
		{"elect a recovered replica", func(s *S) { s.Replicas = []record.Replica{a, b, recovered} },
			elect(recovered, 10, false), "c#2@21 [a#1 b#1 c#2]@15, relies on [c]"},
		{"elect in an old epoch", nil, elect(b, 9, false), record.ErrElectionLost},
		{"elect without a group", noGroup, elect(b, 10, false), record.ErrElectionLost},
		{"elect the primary", nil, elect(a, 10, false), record.ErrPrimary},
		{"elect an unregistered member", nil, elect(c, 10, false), record.ErrNotRegistered},
		{"elect an outsider", nil, elect(d, 10, false), record.ErrNotInSync},

		{"add", nil, add(10, d), "a#1@10 [a#1 b#1 c#1 d#1]@21, relies on [d]"},
		{"add a member again", nil, add(10, b), "a#1@10 [a#1 b#1 c#1]@21, relies on [b]"},
		{"add another incarnation", nil, add(10, replica("d", 2)), record.ErrNotRegistered},
		{"add in an old epoch", nil, add(9, d), record.ErrDeposed},
		{"add without a group", noGroup, add(10, d), errDamaged},
		{"remove", nil, remove(10, c), "a#1@10 [a#1 b#1]@21, relies on []"},
		{"remove another incarnation", nil, remove(10, replica("b", 2)), "a#1@10 [a#1 b#1 c#1]@21, relies on []"},
		{"remove the primary", nil, remove(10, a), record.ErrPrimary},
		{"remove in an old epoch", nil, remove(9, b), record.ErrDeposed},

		{"hand over", nil, handOver(b, false), "b#1@21 [a#1 b#1 c#1]@21, relies on [b]"},
		{"hand over and leave", nil, handOver(b, true), "b#1@21 [b#1 c#1]@21, relies on [b]"},
		{"hand over after an election", func(s *S) { s.Epoch++ }, handOver(b, false), record.ErrDeposed},
		{"hand over after an in-sync change", func(s *S) { s.InSyncRevision++ }, handOver(b, false),
			record.ErrStaleView},
		{"hand over to a replica that moved", func(s *S) { s.Replicas[1].Addr = "x:1" }, handOver(b, false),
			record.ErrStaleView},
		{"hand over to a replica that expired", down, handOver(b, false), record.ErrNotRegistered},
		{"hand over to an outsider", nil, handOver(d, false), record.ErrNotInSync},

		{"configure", nil, force, "a#1@10 [a#1 b#1 c#1]@21, relies on []"},
		{"configure after an election", func(s *S) { s.Epoch++ }, force, record.ErrStaleView},
		{"configure another group", func(s *S) { s.Group.ID++ }, force, record.ErrStaleView},
		{"skip", nil, skip, "a#1@10 [a#1 b#1 c#1]@15, relies on []"},
		{"skip too many entries", func(s *S) { s.Skipped = make([]string, 1000) }, skip, errInvalid},
		{"watermark", nil, watermark(a), "a#1@10 [a#1 b#1 c#1]@15, relies on []"},
		{"watermark of an outsider", nil, watermark(d), record.ErrNotInSync},

		{"repair", nil, repair(running()), "b#1@50 [b#1 c#1]@100, relies on []"},
		{"repair an empty store", empty, repair(S{}), "b#1@50 [b#1 c#1]@100, relies on []"},
		{"repair a store that has changed", nil, repair(S{}), record.ErrStaleView},
	} {
		t.Run(test.name, func(t *testing.T) {
			s := running()
			unmodified := running()
			if test.before != nil {
				test.before(&s)
				test.before(&unmodified)
			}
			change, err := test.apply(s)
			if !reflect.DeepEqual(s, unmodified) {
				t.Errorf("the transition modified its argument to %+v", s)
			}
			if want, ok := test.want.(error); ok {
				if !matches(err, want) {
					t.Errorf("got %v, want %v", err, want)
				}
				return
			}
			if got := describe(change); err != nil || got != test.want {
				t.Fatalf("got %s, %v; want %s", got, err, test.want)
			}
			// A model that skips the encoding must see the same State as a reader of the store.
			stored, err := record.Record{}.Update(s.Revision, change.State)
			if got := stored.State(s.Revision+1, s.Replicas); err != nil || !reflect.DeepEqual(got, change.State) {
				t.Errorf("stored %+v, %v\nwant   %+v", got, err, change.State)
			}
			if slices.ContainsFunc(change.Unregistered, func(r record.Replica) bool { return r != c }) {
				t.Errorf("Unregistered = %v, want at most c", change.Unregistered)
			}
		})
	}
}
