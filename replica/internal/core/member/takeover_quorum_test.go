package member

import (
	"errors"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

var (
	formerPrimary = election.Member{Name: "former", Incarnation: 1}
	otherBackup   = election.Member{Name: "other", Incarnation: 1}
)

// beginQuorumTakeover elects a running backup, whose log ends at entry 1, in a group of three with
// quorum commit. Its watch has not delivered that record.
func beginQuorumTakeover(t *testing.T) *Takeover {
	t.Helper()
	m := newTestBackup(t)
	view := election.State{Epoch: 2, Primary: m.Self, InSync: []election.Member{m.Self, formerPrimary, otherBackup},
		Group: election.Group{ID: m.group, Level: "Stable", Durability: record.QuorumSynced, MinInSync: 2}}

	taking, _, err := m.BeginTakeover(Election{Epoch: 2, View: view, Dismissed: formerPrimary})
	if err != nil {
		t.Fatal(err)
	}
	return taking
}

func TestQuorumTakeoverYieldsToALogThatItCannotObtain(t *testing.T) {
	t.Parallel()
	for name, resp := range map[string]*pb.PrepareResponse{
		"checkpoint":    {NextOrderNum: 3, CompactedTo: 2},
		"other version": {NextOrderNum: 3, CompactedTo: 1, LogVersion: new("other")},
	} {
		resp.Standing = uint32(membership.Quarantined)
		_, err := beginQuorumTakeover(t).Receive(otherBackup, resp)

		behind, ok := errors.AsType[BehindError](err)
		if !ok || !strings.Contains(behind.describeWait(), "quarantined") {
			t.Errorf("%s: got %v with the status %q, want to yield to a quarantined peer", name, err,
				behind.describeWait())
		}
	}
}

func TestQuorumTakeoverSkipsTheFormerPrimaryOnlyIfItMay(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name                     string
		standing                 membership.Standing
		adopts, abandons, awaits bool
	}{
		{name: "second log"},
		{name: "incomplete log", standing: membership.LogIncomplete, awaits: true},
		{name: "adoption in progress", adopts: true, awaits: true},
		{name: "loss not recorded yet", standing: membership.LogIncomplete, abandons: true, awaits: true},
	} {
		taking := beginQuorumTakeover(t)
		if tc.adopts {
			taking.BeginAdoption(formerPrimary)
		}
		if tc.abandons {
			taking.plan.Without = []string{formerPrimary.Name}
		}

		resp := &pb.PrepareResponse{NextOrderNum: 2, Done: true, Standing: uint32(tc.standing)}
		if _, err := taking.Receive(otherBackup, resp); err != nil {
			t.Fatal(err)
		}
		taking.skipDismissed()
		if got := taking.BeginAdoption(formerPrimary); got != tc.awaits {
			t.Errorf("%s: the takeover waits = %v, want %v", tc.name, got, tc.awaits)
		}
	}
}

func TestQuorumCommitOfALaterEpochDoesNotApply(t *testing.T) {
	t.Parallel()
	m := newTestPrimary(t)
	group := election.Group{ID: 7, Level: "Stable", Durability: record.QuorumSynced, MinInSync: 2}
	for _, epoch := range []uint64{1, 2} {
		m.ObserveView(election.State{Revision: int64(epoch), Epoch: epoch, Group: group})
		if got := m.floor().QuorumCommit; got != (epoch == 1) {
			t.Errorf("with the record of epoch %d, the primary of epoch 1 has quorum commit %v", epoch, got)
		}
	}
}
