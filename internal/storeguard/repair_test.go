package storeguard_test

import (
	"context"
	"errors"
	"testing"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/storeguard"
)

// forgetfulStore is rolled back immediately after each eviction.
type forgetfulStore struct {
	election.Election
	store *memory.Store
}

func (f forgetfulStore) RemoveInSync(ctx context.Context, epoch uint64, members ...election.Member) error {
	defer f.store.Restore(f.store.Backup())
	return f.Election.RemoveInSync(ctx, epoch, members...)
}

func TestRollbackOfUnreadWriteIsDetected(t *testing.T) {
	t.Parallel()
	store := memory.NewStore()
	client, epoch := group(t, store)
	guard := storeguard.New(forgetfulStore{client, store})
	if err := guard.RemoveInSync(t.Context(), epoch, member("b")); !election.IsUnknown(err) {
		t.Fatalf("RemoveInSync = %v, want an unknown outcome because the store was rolled back", err)
	}
	stale := store.State("g")
	if err := guard.Reassert(t.Context(), stale, storeguard.Claim{Epoch: epoch, InSync: stale.InSync}); err != nil {
		t.Errorf("Reassert after the rollback = %v, want nil", err)
	}
}

func TestReassertRejectsDivergedStoreRecord(t *testing.T) {
	t.Parallel()
	for name, diverge := range map[string]func(*storeguard.Store, *election.State){
		"the predecessor wrote after the election": func(_ *storeguard.Store, s *election.State) {
			s.Epoch--
			s.InSyncRevision++
		},
		"another primary has the same epoch": func(_ *storeguard.Store, s *election.State) { s.Primary = member("b") },
		"the election missed an eviction": func(guard *storeguard.Store, s *election.State) {
			guard.Learn(storeguard.Version{Group: s.Group.ID, Epoch: s.Epoch - 1, InSyncRevision: s.InSyncRevision + 1})
		},
	} {
		client, epoch := group(t, memory.NewStore())
		guard := storeguard.New(client)
		s, err := guard.Read(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		claim := storeguard.Claim{Epoch: epoch, InSyncRevision: s.InSyncRevision, InSync: s.InSync}
		diverge(guard, &s)
		if err := guard.Reassert(t.Context(), s, claim); !errors.Is(err, storeguard.ErrDiverged) {
			t.Errorf("%s: Reassert = %v, want ErrDiverged", name, err)
		}
	}
}
