package transport

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/election"
)

// checkSeed returns an error if a seed may lead to another deployment than the client's live
// groups; see isLive. Such a group can still serve, although its replicas have lost the store or
// their connections were reset. The client must not leave it for a restored copy.
//
// The rule is that a seed must show the ID of one of the client's groups, as long as any of them is
// live. It can thus announce that one shard was restored while the others serve. view is the seed's
// first record, and askedAt the time before the dial, whose duration says nothing about the groups.
func (s *seedStore) checkSeed(ctx context.Context, seed source, view election.State, askedAt time.Time) error {
	live := slices.DeleteFunc(s.c.openGroups(), func(g *groupConn) bool { return !g.isLive(askedAt) })
	if len(live) == 0 || s.c.hasGroupID(view.Group.ID) {
		return nil
	}

	others := slices.DeleteFunc(live, func(g *groupConn) bool { return g == s.c })
	if len(others) == 0 {
		return errOtherDeployment(view.Group.ID, s.c)
	}

	// Ask for one group only, because there can be hundreds. The next attempt may choose another.
	g := others[rand.IntN(len(others))]
	got, err := s.readGroupID(ctx, seed, g.name)
	if err == nil && !g.hasGroupID(got) {
		return errOtherDeployment(got, g)
	}
	return err
}

// errOtherDeployment describes a seed that shows the ID got for a live group.
func errOtherDeployment(got uint64, live *groupConn) error {
	return fmt.Errorf("it leads to group %x, but group %x may still serve; correct the seed or, if that "+
		"group was replaced, stop its replicas", got, live.acceptedRecord().Group.ID)
}

// isLive reports whether the group was confirmed within seedTimeout before the given time, and is
// not down. The empty replicas of a group that is down answer until they replace it, so calls would
// otherwise fail although the replacement serves.
func (c *groupConn) isLive(at time.Time) bool {
	confirmedAt := c.seeds.confirmedAt.Load()
	isRecent := confirmedAt != nil && at.Sub(*confirmedAt) < seedTimeout
	exists := c.acceptedRecord().Group.ID != 0 // the service's record may have only the shard map
	return isRecent && exists && !c.client.IsDown()
}

// confirm records that a replica of answeredBy has supplied the record. That confirms both groups:
// the watch of answeredBy may be waiting for a slow seed, and cannot confirm it meanwhile.
func (s *seedStore) confirm(answeredBy *groupConn) {
	now := time.Now()
	s.confirmedAt.Store(&now)
	answeredBy.seeds.confirmedAt.Store(&now)
}

// hasGroupID reports whether the client knows the group by the given ID.
func (c *groupConn) hasGroupID(id uint64) bool {
	return id != 0 && id == c.acceptedRecord().Group.ID
}
