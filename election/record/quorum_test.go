package record_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/election/record"
)

// syncedGroup returns a group in which a, b and c are in-sync, d is joining, and all have
// synced journals.
func syncedGroup(durability string) record.State {
	s := record.State{Revision: 5, Epoch: 5,
		Group: record.Group{ID: 1, Level: "Stable", Durability: durability, MinInSync: 2}}
	for _, name := range []string{"a", "b", "c", "d"} {
		m := record.Member{Name: name, Incarnation: 1}
		s.InSync = append(s.InSync, m)
		s.Replicas = append(s.Replicas, record.Replica{Member: m, Addr: name, Durability: record.Synced})
	}
	s.InSync = s.InSync[:3]
	s.Primary = s.InSync[0]
	return s
}

func TestQuorumCommitNeedsASyncedJournalAtEveryReplica(t *testing.T) {
	t.Parallel()
	for want, change := range map[string]func(*record.State){
		"<nil>":   func(*record.State) {},
		"start a": func(s *record.State) { s.Replicas[0].Durability = "async" },
		"start c": func(s *record.State) { s.Replicas = s.Replicas[:2] },
		"start d": func(s *record.State) { s.Replicas[3].Durability = "async" },
	} {
		s := syncedGroup(record.Synced)
		change(&s)

		got, err := record.Handover(s, s, s.InSync[1], 1, false, record.Group{Durability: record.QuorumSynced})
		if !strings.HasSuffix(fmt.Sprint(err), want) || got.Group.HasQuorumCommit() != (err == nil) {
			t.Errorf("Handover() = %+v, %v; want %s", got.Group, err, want)
		}
	}
}

func TestQuorumCommitEndsOnlyOnRequestInAHandover(t *testing.T) {
	t.Parallel()
	s := syncedGroup(record.QuorumSynced)
	if _, err := record.Configure(s, s, record.Durability(record.Synced)); err == nil {
		t.Error("Configure has turned quorum commit off")
	}
	if _, err := record.Handover(s, s, s.InSync[1], 1, false, record.Group{Level: "Direct"}); err == nil {
		t.Error("Handover has lowered the level")
	}

	s.Group.MinInSync = 1
	got, err := record.Handover(s, s, s.InSync[1], 1, false, record.Group{})
	if err != nil || !got.Group.HasQuorumCommit() {
		t.Errorf("Handover() = %+v, %v; want the same setting", got.Group, err)
	}
}
