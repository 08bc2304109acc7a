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

// wantNoMismatches checks that no replica has detected a digest mismatch with the primary.
func wantNoMismatches(t *testing.T, c *understudytest.Cluster, replicas int) {
	t.Helper()
	time.Sleep(time.Second) // digests travel with heartbeats
	for i := range replicas {
		if n := c.Replica(i).Status().Mismatches; n > 0 {
			t.Errorf("replica %d has %d digest mismatches, want 0", i, n)
		}
	}
}

// Streams that are canceled together end one at a time, with the same output on every replica.
func TestSimultaneousStreamAbortsAreDeterministic(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &logRecorder{}
		c := newReflected(t, 3, registerRoom, log.option())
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
		wantNoMismatches(t, c, 3)
		cancel()
		time.Sleep(2 * time.Second)
		wantNoMismatches(t, c, 3)
		if n := len(c.State(0).(*testservice.Room).Lines()); n != 10 {
			t.Errorf("got %d chat lines, want 10", n)
		}
		if got := log.lines("handler output differs"); len(got) > 0 {
			t.Errorf("unexpected digest mismatch: %q", got)
		}
	})
}

// After a digest mismatch a backup copies the primary's state, because another backup may have the
// same wrong state.
func TestBackupResyncsFromPrimaryAfterDigestMismatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex
		var snapshots []int
		c := newReflected(t, 5, registerHooked(func(h *hooked) {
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
				snapshots = append(snapshots, h.host)
				return h.ledger.Snapshot()
			}
		}), understudytest.AllowMismatches())
		conn := c.Dial("client")
		snapshots = nil
		if _, err := add(t.Context(), conn, "apples"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		c.AwaitInSync(5)
		mu.Lock()
		defer mu.Unlock()
		// Each backup takes one snapshot, to compare it. The primary takes two for each backup.
		slices.Sort(snapshots)
		if !slices.Equal(snapshots, []int{0, 0, 0, 0, 0, 0, 0, 0, 1, 2, 3, 4}) {
			t.Errorf("snapshots were taken by replicas %v, want 8 by the primary and 1 by each backup", snapshots)
		}
		c.AwaitExecuted()
		for i := range 5 {
			got := c.State(i).(*hooked).ledger.entries
			want := c.State(0).(*hooked).ledger.entries
			if !slices.Equal(got, want) || len(snapshots) < 4 {
				t.Errorf("after %d snapshots replica %d has %v, the primary %v", len(snapshots), i, got, want)
			}
		}
	})
}

// A backup compares its state only once the primary has sent a digest.
func TestCompareWorksBeforeTheFirstCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 2, registerHooked(func(*hooked) {}))
		if err := c.Compare(); err != nil {
			t.Error(err)
		}
	})
}
