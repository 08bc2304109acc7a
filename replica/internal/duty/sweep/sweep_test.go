package sweep

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/replica/internal/locks"
)

func TestStuckHandlerDelaysOnlyItsOwnTombstone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		table := locks.New(locks.Config{})
		handler := &locks.Request{Keys: []string{"stuck/row"}}
		table.TryAcquire(handler)
		stuck := counter{key: "stuck"}
		s := &sweeper{pending: map[counter]struct{}{stuck: {}}}

		if _, _, err := s.lockBatch(ctx, table); err == nil || ctx.Err() != nil {
			t.Fatalf("lockBatch = %v, want it to give up before the deadline", err)
		}
		if !table.TryAcquire(&locks.Request{Keys: []string{"stuck/other"}}) {
			t.Error("the sweeper blocks a call that does not conflict with the handler")
		}

		free := counter{key: "free"}
		s.pending[free] = struct{}{}
		if batch, _, err := s.lockBatch(ctx, table); !slices.Equal(batch, []counter{free}) {
			t.Errorf("lockBatch = %v, %v; want the free key", batch, err)
		}
	})
}

func TestSweeperWaitsForBusyKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table := locks.New(locks.Config{})
		handler := new(locks.Request)
		table.TryAcquire(handler)
		time.AfterFunc(time.Millisecond, func() { table.Free(handler) })
		s := &sweeper{pending: map[counter]struct{}{{key: "a"}: {}, {key: "b"}: {}}}

		batch, unlock, err := s.lockBatch(t.Context(), table)
		if len(batch) != 2 {
			t.Fatalf("lockBatch = %v, %v; want both keys", batch, err)
		}
		unlock()
		if held, _ := table.Len(); held != 0 {
			t.Errorf("%d requests hold keys after unlock, want 0", held)
		}
	})
}
