package understudytest_test

import (
	"testing"
	"testing/synctest"

	"github.com/understudy-rpc/understudy/understudytest"
)

func TestRestoreSnapshotReturnsToTheSavedState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerCounter)
		wantCount := func(host string, want int64) {
			t.Helper()
			if got, err := add(t.Context(), c.Dial(host), "apples"); err != nil || got != want {
				t.Fatalf("add() = %d, %v; want %d", got, err, want)
			}
		}
		wantCount("before", 1)
		snapshot, err := c.SaveSnapshot()
		if err != nil {
			t.Fatal(err)
		}
		wantCount("lost", 2)

		c.PowerCut(0, 1, 2)
		wait := c.RestoreSnapshot(0, snapshot)
		if err := wait(); err != nil {
			t.Fatal(err)
		}
		c.Start(1)
		c.AwaitInSync(2)
		wantCount("after", 2)
	})
}
