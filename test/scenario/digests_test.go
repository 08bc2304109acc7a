package scenario

import (
	"context"
	"fmt"
	"io"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/understudytest"
)

// agrees says so if a replica has found that its turns say something else than the primary's.
func agrees(t *testing.T, c *understudytest.Cluster, replicas int) {
	t.Helper()
	time.Sleep(time.Second) // digests travel with heartbeats
	for i := range replicas {
		if n := c.Replica(i).Status().Differing; n > 0 {
			t.Errorf("replica %d has found %d turns that differ", i, n)
		}
	}
}

// Streaming calls whose callers go at once end one after the other, and say the same on every
// replica.
func TestCallsThatBreakTogetherSayTheSame(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &logged{}
		c := understudytest.New(t, 3, registerRoom, log.to())
		conn := c.Dial("client")
		ctx, cancel := context.WithCancel(t.Context())
		for i := range 5 {
			stream, err := openStream(ctx, conn, "Talk")
			if err == nil {
				err = testservice.Send(stream, fmt.Sprint("caller", i))
			}
			if err == nil {
				_, err = testservice.Receive(stream)
			}
			if err != nil {
				t.Fatal(err)
			}
		}
		agrees(t, c, 3)
		cancel()
		time.Sleep(2 * time.Second)
		agrees(t, c, 3)
		if n := len(c.State(0).(*testservice.Room).Lines()); n != 10 {
			t.Errorf("%d lines were said", n)
		}
		if got := log.lines("has said something else"); len(got) > 0 {
			t.Errorf("%q", got)
		}
	})
}

// Who has differed from the primary gets its state from that one, and not from another replica that
// may have differed, too.
func TestWhoDiffersHasThePrimarysState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex
		var gave []int
		c := understudytest.New(t, 5, registerHooked(func(h *hooked) {
			h.handle = func(ctx context.Context, name string) (int64, error) {
				if name == "apples" && h.host > 0 {
					name = "pears"
					_, _ = h.ledger.add(ctx, name)
				}
				return h.ledger.add(ctx, name)
			}
			h.snapshot = func() (func(io.Writer) error, error) {
				mu.Lock()
				defer mu.Unlock()
				gave = append(gave, h.host)
				return h.ledger.Snapshot()
			}
		}))
		conn := c.Dial("client")
		gave = nil
		if _, err := add(t.Context(), conn, "apples"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		c.AwaitInSync(5)
		mu.Lock()
		defer mu.Unlock()
		// Each backup takes one snapshot, to compare it. The primary takes two for each backup.
		if slices.Sort(gave); !slices.Equal(gave, []int{0, 0, 0, 0, 0, 0, 0, 0, 1, 2, 3, 4}) {
			t.Errorf("replicas %v took snapshots", gave)
		}
		c.AwaitExecuted()
		for i := range 5 {
			got, want := c.State(i).(*hooked).ledger.entries, c.State(0).(*hooked).ledger.entries
			if !slices.Equal(got, want) || len(gave) < 4 {
				t.Errorf("after %d snapshots replica %d has %v, the primary %v", len(gave), i, got, want)
			}
		}
	})
}
