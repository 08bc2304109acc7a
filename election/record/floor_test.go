package record_test

import (
	"testing"

	"github.com/understudy-rpc/understudy/election/record"
)

func TestThirdMemberSetsDefaultFloor(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name            string
		inSync          []record.Member
		add             record.Replica
		minInSync, want int
	}{
		{"second member", []record.Member{a.Member}, d, 0, 0},
		{"second member again", []record.Member{a.Member, b.Member}, b, 0, 0},
		{"third member", []record.Member{a.Member, b.Member}, d, 0, 2},
		{"lowered by an operator", []record.Member{a.Member, b.Member}, d, 1, 1},
		{"higher floor", []record.Member{a.Member, b.Member}, d, 3, 3},
	} {
		s := running()
		s.InSync = tt.inSync
		s.Unregistered = nil
		s.Group.MinInSync = tt.minInSync
		if got, err := record.AddInSync(s, s.Epoch, tt.add.Member); err != nil || got.Group.MinInSync != tt.want {
			t.Errorf("%s: MinInSync = %d, %v; want %d", tt.name, got.Group.MinInSync, err, tt.want)
		}
	}
}

func TestOperatorCannotRaiseFloorAboveInSyncSet(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		from, to int
		want     error
	}{{2, 1, nil}, {0, 3, nil}, {5, 4, nil}, {2, 4, errInvalid}, {2, 0, errInvalid}, {2, -1, errInvalid}} {
		s := running()
		s.Group.MinInSync = tt.from
		got, err := record.Configure(s, s, record.MinInSync(tt.to))
		hasWrongFloor := err == nil && got.Group.Floor() != tt.to
		if !matches(err, tt.want) || hasWrongFloor {
			t.Errorf("from %d to %d: floor = %d, %v; want error %v", tt.from, tt.to, got.Group.Floor(), err, tt.want)
		}
	}
}
