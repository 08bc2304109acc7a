package scenario

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// Before it answers Inspect, the primary verifies that it has no successor. Either its backups or
// the store can show that, so an operator must get an answer while one of them fails.
func TestPrimaryVerifiesItselfWithItsBackupsOrTheStore(t *testing.T) {
	const distance = 30 * time.Millisecond

	stopStore := func(g *quorumGroup) { g.Store().SetDown(true) }
	moveBackup := func(g *quorumGroup) { moveAway(g.Cluster, 2, distance) }
	silenceBackup := func(g *quorumGroup) { g.Network().Partition(simnet.Link{From: "replica2", To: "replica0"}) }
	silenceBackups := func(g *quorumGroup) {
		silenceBackup(g)
		g.Network().Partition(simnet.Link{From: "replica1", To: "replica0"})
	}

	quorumCommit := []replica.Option{replica.WithQuorumCommit()}
	shortTimeout := []replica.Option{replica.WithFailureTimeout(100 * time.Millisecond)}

	for name, tc := range map[string]struct {
		options []replica.Option
		fault   func(*quorumGroup)
		within  time.Duration
	}{
		"no store":                      {nil, stopStore, undelayed},
		"distant backup":                {nil, moveBackup, 2*distance + undelayed},
		"silent backup":                 {nil, silenceBackup, afterStoreRead},
		"silent backups":                {nil, silenceBackups, afterStoreRead},
		"quorum commit, silent backup":  {quorumCommit, silenceBackup, undelayed},
		"quorum commit, silent backups": {quorumCommit, silenceBackups, afterStoreRead},
		"short timeout, no store":       {shortTimeout, stopStore, undelayed},
		"short timeout, silent backup":  {shortTimeout, silenceBackup, afterStoreRead},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				g := newQuorumGroup(t, understudytest.ReplicaOptions(tc.options...))
				admin := adminOf(t, g.Cluster, 0)
				tc.fault(g)

				ctx, cancel := context.WithTimeout(t.Context(), tc.within)
				defer cancel()
				_, err := admin.Inspect(ctx, &pb.InspectRequest{Group: g.Group()})
				mustSucceed(t, err)
			})
		})
	}
}
