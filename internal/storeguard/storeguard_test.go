package storeguard_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/storeguard"
)

func member(name string) election.Member { return election.Member{Name: name, Incarnation: 1} }

// group creates a group with primary a and in-sync backup b.
func group(t *testing.T, store *memory.Store) (client *memory.Client, epoch uint64) {
	t.Helper()
	client = store.Client("g")
	for _, name := range []string{"a", "b"} {
		r, err := client.Register(t.Context(), election.Replica{Member: member(name), Addr: name + ":1"},
			election.Member{})
		if err != nil {
			t.Fatal(err)
		}
		if name == "a" {
			if epoch, err = client.Create(t.Context(), election.Group{ID: 0xfeed}, r); err != nil {
				t.Fatal(err)
			}
		}
	}
	if err := client.AddInSync(t.Context(), epoch, member("b")); err != nil {
		t.Fatal(err)
	}
	return client, epoch
}

func TestRolledBackStoreIsRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		store := memory.NewStore()
		client, epoch := group(t, store)
		guard := storeguard.New(client)
		if _, err := guard.Read(ctx); err != nil {
			t.Fatal(err)
		}
		old := store.Backup()
		if err := guard.RemoveInSync(ctx, epoch, member("b")); err != nil {
			t.Fatal(err)
		}
		store.Restore(old)
		wantStale := func(what string, err error) {
			t.Helper()
			if !storeguard.IsStale(err) || !strings.Contains(err.Error(), "--replaces feed") {
				t.Errorf("%s = %v, want a StaleError with the remedy", what, err)
			}
		}
		_, err := guard.Read(ctx)
		wantStale("Read", err)
		wantStale("AddInSync", guard.AddInSync(ctx, epoch, member("b")))
		wantStale("RemoveInSync", guard.RemoveInSync(ctx, epoch, member("b")))
		if _, err := storeguard.New(client).Read(ctx); err != nil {
			t.Errorf("Read by a new guard = %v, want nil", err)
		}
		// Learning an older version has no effect. Learning a newer one exposes the rollback.
		other := storeguard.New(client)
		if _, err := other.Read(ctx); err != nil {
			t.Fatal(err)
		}
		guard.Learn(other.Known())
		other.Learn(storeguard.Version{Group: 1, Revision: 1 << 40})
		if _, err := other.Read(ctx); err != nil {
			t.Errorf("Read after learning another group's version = %v, want nil", err)
		}
		other.Learn(guard.Known())
		_, err = other.Read(ctx)
		wantStale("Read after learning a newer version", err)
		stale := storeguard.Version{Epoch: epoch + 100, InSyncRevision: other.Known().InSyncRevision - 1}
		if err := guard.CheckElection(stale); err == nil {
			t.Error("CheckElection accepted an epoch started from stale data")
		}
	})
}

func TestWatchReportsStaleStoreAndRecovery(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		store := memory.NewStore()
		client, _ := group(t, store)
		guard := storeguard.New(client)
		views := guard.Watch(ctx)
		newest := func() (s election.State) {
			time.Sleep(time.Second)
			select {
			case s = <-views:
			default:
			}
			return s
		}
		first := newest()
		if first.StoreError != nil || first.Group.ID != 0xfeed {
			t.Fatalf("initial state = %+v, want group feed without StoreError", first)
		}
		good := store.Backup()
		store.Restore(nil)
		if s := newest(); !storeguard.IsStale(s.StoreError) || s.Group != first.Group || len(s.InSync) != 2 {
			t.Errorf("state of emptied store = %+v, want the last valid state with StoreError", s)
		} else if s.Epoch != first.Epoch { // a client accepts no reply from below this epoch
			t.Errorf("state of emptied store has epoch %d, want %d", s.Epoch, first.Epoch)
		}
		if s := newest(); s.Revision != 0 {
			t.Errorf("stale store was reported twice: %+v", s)
		}
		if _, _, err := guard.Primary(ctx); !storeguard.IsStale(err) {
			t.Errorf("Primary = %v, want a StaleError", err)
		}
		store.Restore(good)
		if s := newest(); s.StoreError != nil || s.Epoch != first.Epoch {
			t.Errorf("state of repaired store = %+v, want the original epoch without StoreError", s)
		}
		cancel()
		for range views {
		}
	})
}

func TestHandoverFromAnOutdatedViewDoesNotBlameTheStore(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		client, epoch := group(t, memory.NewStore())
		guard := storeguard.New(client)
		seen, err := guard.Read(t.Context())
		if err == nil {
			err = guard.AddInSync(t.Context(), epoch, member("b"))
		}
		if err != nil {
			t.Fatal(err)
		}
		_, err = guard.Handover(t.Context(), seen, member("b"), 1, false, election.Group{})
		if !errors.Is(err, election.ErrStaleView) {
			t.Errorf("Handover = %v, want ErrStaleView, after which the primary tries again", err)
		}
	})
}
