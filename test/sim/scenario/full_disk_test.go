package scenario

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	disks "github.com/understudy-rpc/understudy/journal"
)

// fullDisks returns the number of disks that report that they are full.
func (g *diskGroup) fullDisks() int {
	count := 0
	for _, disk := range g.disks {
		copied := disk.Copy()
		if copied.Open().Full() {
			count++
		}
		copied.Crash()
	}
	return count
}

// The disks of a group fill together, so a handover cannot help. Without a checkpoint, the journals
// would use up their reserves, and then all fail.
func TestFullDisksAbortOnlyTheStreamsThatPreventACheckpoint(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newDiskGroupOf(t, registerRoom, disks.Sync)
		conn := g.Dial("client")
		talk, err := openStream(t.Context(), conn, "Talk") // it has a StreamState, unlike the upload
		wantOutcome(t, err, "")
		say := func(text string) {
			t.Helper()
			wantOutcome(t, testservice.Send(talk, text), "")
			_, err := testservice.Receive(talk)
			wantOutcome(t, err, "")
		}
		say("ann")
		upload, err := openStream(t.Context(), conn, "Upload")
		wantOutcome(t, err, "")
		for g.fullDisks() < 3 {
			for range 100 {
				wantOutcome(t, testservice.Send(upload, "x"), "")
				time.Sleep(time.Millisecond)
			}
		}
		say("the disks are full")

		time.Sleep(15 * time.Second)
		if n := g.fullDisks(); n > 0 {
			t.Fatalf("%d disks are still full, in epoch %d", n, g.View().Epoch)
		}
		if _, err := testservice.Receive(upload); status.Code(err) != codes.Aborted {
			t.Errorf("the upload returned %v, want Aborted", err)
		}
		say("the disks have space")

		want := g.State(g.Primary()).(*testservice.Room).Lines()
		g.cutPower(0, 1, 2)
		g.AwaitInSync(3)
		got := g.State(g.Primary()).(*testservice.Room).Lines()
		if len(want) != 3 || len(got) < 3 || !slices.Equal(got[:3], want) {
			t.Errorf("the chat has the lines %q after a power failure, and had %q before", got, want)
		}
	})
}
