package member

import (
	"fmt"
	"maps"
	"slices"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/storeguard"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// This file has the marks by which replicas and sources tell each other what they have seen of the
// store.

// markToProto is a mark as it travels between replicas.
func markToProto(m storeguard.Mark) *pb.StoreMark {
	return &pb.StoreMark{Revision: m.Revision, Epoch: m.Epoch, Fence: m.Fence}
}

func markFromProto(group uint64, m *pb.StoreMark) storeguard.Mark {
	return storeguard.Mark{Group: group, Revision: m.GetRevision(), Epoch: m.GetEpoch(), Fence: m.GetFence()}
}

// newEpochToProto is what sources and peers are told of an epoch.
func newEpochToProto(e orderstate.Epoch, primary election.Member, fence int64) *pb.NewEpoch {
	return &pb.NewEpoch{Epoch: uint64(e), Primary: primary.Name, Incarnation: primary.Incarnation, Fence: fence}
}

// mark is how far this replica has seen the store, for another one.
func (e *common) mark() *pb.StoreMark { return markToProto(e.Store.Known()) }

// Learn takes another replica's mark of the store.
func (e *common) Learn(m *pb.StoreMark) {
	if m != nil {
		e.Store.Learn(markFromProto(e.group, m))
	}
}

// sealedMark is how far this replica has seen the store, for a source to bring to other replicas.
func (e *common) sealedMark() *pb.StoreMark {
	m := e.mark()
	e.seal.CloseMark(m)
	return m
}

// broughtBy takes a mark that a source brings: if a replica of this group has sealed it.
func (e *common) broughtBy(hello *pb.Hello) {
	switch m := hello.GetMark(); {
	case m == nil:
	case e.seal.OpenMark(m):
		e.Learn(m)
	default:
		e.Stats.Forged.Add(1)
	}
}

// disown ends an incarnation that was elected by a store which lacked what a peer has seen: it
// isn't the primary of anything.
func (e *common) disown(peer election.Member, m *pb.StoreMark) error {
	e.Store.Relearn(markFromProto(e.group, m))
	err := fmt.Errorf("replica: elected by a store from before: %v has seen a change of who is in-sync at revision %d",
		peer, m.GetFence())
	e.end(err)
	return err
}

// StoreIsStale reports whether the latest view of the store was rejected.
func (m *Member) StoreIsStale() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.suspect != nil
}

// Claim returns the record that the store should hold, and the other replicas that may have been
// electable in this epoch. Those include joiners whose admission has an unknown outcome.
func (l *Leading) Claim() (c storeguard.Claim, members []election.Member) {
	l.m.mu.Lock()
	defer l.m.mu.Unlock()
	c = storeguard.Claim{Epoch: uint64(l.Epoch), ElectionFence: l.m.fence}
	// The store holds one incarnation per name. Until its eviction, a former one is a peer too.
	byName := map[string]election.Member{}
	for _, p := range l.Roster.peers {
		if p.stage.isMember() {
			members = append(members, p.member)
		}
		if p.stage == inSync && !p.revoked && (p.stream != nil || byName[p.member.Name].IsZero()) {
			byName[p.member.Name] = p.member
		}
	}
	byName[l.m.Self.Name] = l.m.Self
	c.InSync = slices.Collect(maps.Values(byName))
	return c, members
}
