package electiontest

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/election"
)

// largestShardMap returns a map with the most groups, the longest names and no runs of owners.
func largestShardMap(version uint64) election.ShardMap {
	m := election.ShardMap{Version: version, Owners: make([]uint8, election.Slots)}
	for i := range election.MaxShards {
		m.Groups = append(m.Groups, fmt.Sprintf("%s.%02d", strings.Repeat("g", 125), i))
	}
	for slot := range m.Owners {
		m.Owners[slot] = uint8((uint64(slot) + version) % election.MaxShards)
	}
	return m
}

func wantShardMap(t *testing.T, s election.State, want election.ShardMap) {
	t.Helper()
	if !s.ShardMap.Equal(want) {
		t.Fatalf("the shard map has version %d and %d groups, and differs from version %d",
			s.ShardMap.Version, len(s.ShardMap.Groups), want.Version)
	}
}

// shardMap runs without a group, as for a service that was sharded from the start.
func shardMap(t *testing.T, h *harness) {
	a := h.node(t, "a", 1)
	views := a.Watch(h.ctx)
	wantErr(t, "SetShardMap that skips a version", a.SetShardMap(h.ctx, largestShardMap(2)), election.ErrStaleView)
	for version := uint64(1); version <= 2; version++ {
		m := largestShardMap(version)
		if err := a.SetShardMap(h.ctx, m); err != nil {
			t.Fatal(err)
		}
		wantErr(t, "SetShardMap of the same version", a.SetShardMap(h.ctx, m), election.ErrStaleView)
		wantShardMap(t, a.read(), m)
		for view := range views {
			if view.ShardMap.Equal(m) {
				break
			}
		}
	}
	if s := a.read(); !s.Group.IsZero() {
		t.Errorf("SetShardMap created group %+v", s.Group)
	}
	for name, change := range map[string]func(*election.ShardMap){
		"too few slots":     func(m *election.ShardMap) { m.Owners = m.Owners[1:] },
		"an unlisted owner": func(m *election.ShardMap) { m.Groups = m.Groups[1:] },
		"a repeated group":  func(m *election.ShardMap) { m.Groups[0] = m.Groups[1] },
		"an invalid name":   func(m *election.ShardMap) { m.Groups[0] = "a/b" },
	} {
		m := largestShardMap(3)
		change(&m)
		if err := a.SetShardMap(h.ctx, m); !errors.As(err, new(*election.InvalidError)) {
			t.Errorf("SetShardMap with %s = %v, want an InvalidError", name, err)
		}
	}
}

// delayedShardMap checks that a delayed write cannot overwrite a later one.
func delayedShardMap(t *testing.T, h *harness) {
	a := h.node(t, "a", 1)
	b := h.node(t, "b", 2)
	resume := a.HoldNext()
	if err := a.SetShardMap(h.ctx, largestShardMap(1)); !election.IsUnknown(err) {
		t.Fatalf("delayed SetShardMap = %v, want an unknown outcome", err)
	}
	want := election.ShardMap{Version: 1, Groups: []string{group}, Owners: make([]uint8, election.Slots)}
	if err := b.SetShardMap(h.ctx, want); err != nil {
		t.Fatal(err)
	}
	resume()
	wantShardMap(t, b.read(), want)
}

// shardMapOutlivesGroup checks that the map and the group's record are independent, and that Repair
// restores a map but never replaces it with an earlier one.
func shardMapOutlivesGroup(t *testing.T, h *harness) {
	nodes, epoch := h.bootstrap(t, "a")
	a := nodes[0]
	before := a.read()
	if err := a.SetShardMap(h.ctx, largestShardMap(1)); err != nil {
		t.Fatal(err)
	}
	if s := a.read(); s.Epoch != epoch || s.InSyncRevision != before.InSyncRevision {
		t.Errorf("SetShardMap changed the epoch to %d or InSyncRevision to %d", s.Epoch, s.InSyncRevision)
	}
	for _, restored := range []election.ShardMap{largestShardMap(5), largestShardMap(4), {}} {
		seen := a.read()
		want := seen
		want.ShardMap = restored
		if err := a.Repair(h.ctx, seen, want); err != nil {
			t.Fatal(err)
		}
		wantShardMap(t, a.read(), largestShardMap(5))
	}
	if err := a.self.Close(h.ctx); err != nil {
		t.Fatal(err)
	}
	b := h.node(t, "b", 2)
	if _, err := b.Create(h.ctx, election.Group{ID: 7}.Replacing(testGroup.ID, testGroup), b.self); err != nil {
		t.Fatal(err)
	}
	wantShardMap(t, b.read(), largestShardMap(5))
}
