package scenario

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy"
	disks "github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/understudytest"
)

// The primary may hold the last copy of the state, which an operator is about to save.
func TestPrimaryWithFailedJournalRefusesToChangeSlots(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		d, journals := newDisks(t, disks.Sync)
		g := newRowGroup(t, 3, understudytest.Level(understudy.Stable), journals)
		defer g.release()
		primary := g.Primary()
		admin := adminOf(t, g.Cluster, primary)
		for i := range 3 {
			d.disk(i).Break()
			defer g.Kill(i) // a graceful stop would report the failure
		}
		time.Sleep(10 * time.Second)
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		before := g.Replica(primary).Status()
		_, err := admin.AdoptSlots(ctx, &pb.AdoptSlotsRequest{Group: before.Group, Slots: allSlots(1)})
		if after := g.Replica(primary).Status(); after.Executed != before.Executed {
			t.Errorf("the primary executed up to entry %d, want %d", after.Executed, before.Executed)
		}
		wantStatus(t, err, codes.Unavailable)
	})
}
