package storeguard_test

import (
	"context"
	"testing"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/storeguard"
)

// oldStore returns a fixed record, and calls onRead before a Read returns.
type oldStore struct {
	election.Election
	record election.State
	onRead func()
}

func (s *oldStore) Read(context.Context) (election.State, error) {
	s.onRead()
	return s.record, nil
}

func (s *oldStore) Primary(context.Context) (election.Member, uint64, error) {
	return s.record.Primary, s.record.Epoch, nil
}

func TestFenceRejectsOldStore(t *testing.T) {
	ctx := t.Context()
	a := election.Member{Name: "a", Incarnation: 1}
	record := election.State{Revision: 5, Epoch: 5, InSyncRevision: 5, Group: election.Group{ID: 1}, Primary: a,
		InSync: []election.Member{a}}
	store := &oldStore{record: record, onRead: func() {}}
	g := storeguard.New(store)
	if _, err := g.Read(ctx); err != nil {
		t.Fatal(err)
	}
	store.onRead = func() { g.Fence(1) }
	if _, err := g.Read(ctx); !storeguard.IsStale(err) {
		t.Errorf("Read that overlaps Fence = %v, want a StaleError", err)
	}
	if _, _, err := g.Primary(ctx); !storeguard.IsStale(err) {
		t.Errorf("Primary = %v, want a StaleError", err)
	}
	if err := g.Reassert(ctx, record, storeguard.Claim{Epoch: 5, InSync: record.InSync}); !storeguard.IsStale(err) {
		t.Errorf("Reassert = %v, want a StaleError", err)
	}
}
