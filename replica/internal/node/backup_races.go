package node

import (
	"context"
	"hash/fnv"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// raceLoop runs a backup's races for as long as its replication stream lasts, whenever the primary
// requests them. Package membership describes the slow primary rule.
func (in *incarnation) raceLoop(ctx context.Context, u *member.Upstream) {
	// Races at regular times could all fall between the primary's regular stalls. The seed keeps a
	// simulation repeatable, because its clocks are.
	name := fnv.New64a()
	_, _ = name.Write([]byte(in.self.Name)) // a hash returns no error
	random := rand.New(rand.NewPCG(name.Sum64(), uint64(in.n.clock())))

	for u.AwaitRaceRequest(ctx) {
		delay := time.Duration(random.Int64N(int64(2 * membership.RaceInterval)))
		if closedWithin(delay, ctx.Done()) {
			return
		}
		in.race(u)
	}
}

// race pings the primary and the other backups at the same moment. A pause of this replica
// therefore delays all pings, and blames nobody.
func (in *incarnation) race(u *member.Upstream) {
	rivals := u.Rivals()
	if len(rivals) == 0 {
		u.RecordRace(0, nil)
		return
	}

	// All pings count from one reading of the clock, in case the pause falls between their starts.
	began := in.n.clock()
	peers := append([]election.Replica{u.Primary}, rivals...)
	took := make([]time.Duration, len(peers))
	var all sync.WaitGroup
	for i, r := range peers {
		all.Go(func() { took[i] = in.timePing(r, began) })
	}
	all.Wait()

	u.RecordRace(took[0], took[1:])
}

// timePing returns the time from began until r has answered a ping. A failed ping counts as a
// timeout, or a stopped backup would win every race by refusing the connection.
func (in *incarnation) timePing(r election.Replica, began time.Duration) time.Duration {
	timeout := in.m.Timeouts().Race()
	response := in.poll(in.ctx, identityQuery(timeout), r)[0]

	took := in.n.clock() - began
	if response.Err != nil {
		return max(took, timeout)
	}
	return took
}
