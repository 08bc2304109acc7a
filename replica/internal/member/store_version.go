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
func storeVersionToProto(m storeguard.Version) *pb.StoreVersion {
	return &pb.StoreVersion{Revision: m.Revision, Epoch: m.Epoch, InSyncRevision: m.InSyncRevision}
}

func storeVersionFromProto(group uint64, m *pb.StoreVersion) storeguard.Version {
	return storeguard.Version{Group: group, Revision: m.GetRevision(), Epoch: m.GetEpoch(), InSyncRevision: m.GetInSyncRevision()}
}

// newEpochToProto is what sources and peers are told of an epoch.
func newEpochToProto(e orderstate.Epoch, primary election.Member, fence int64) *pb.NewEpoch {
	return &pb.NewEpoch{Epoch: uint64(e), Primary: primary.Name, Incarnation: primary.Incarnation, InSyncRevision: fence}
}

// mark is how far this replica has seen the store, for another one.
func (cm *common) storeVersion() *pb.StoreVersion { return storeVersionToProto(cm.Store.Known()) }

// Learn takes another replica's mark of the store.
func (cm *common) ObserveStoreVersion(m *pb.StoreVersion) {
	if m != nil {
		cm.Store.Learn(storeVersionFromProto(cm.group, m))
	}
}

// sealedMark is how far this replica has seen the store, for a source to bring to other replicas.
func (cm *common) sealedStoreVersion() *pb.StoreVersion {
	m := cm.storeVersion()
	cm.seal.SignStoreVersion(m)
	return m
}

// broughtBy takes a mark that a source brings: if a replica of this group has sealed it.
func (cm *common) observeClientStoreVersion(hello *pb.Hello) {
	switch m := hello.GetStoreVersion(); {
	case m == nil:
	case cm.seal.VerifyStoreVersion(m):
		cm.ObserveStoreVersion(m)
	default:
		cm.Stats.AuthFailures.Add(1)
	}
}

// disown ends an incarnation that was elected by a store which lacked what a peer has seen: it
// isn't the primary of anything.
func (cm *common) abandonStaleElection(peer election.Member, m *pb.StoreVersion) error {
	cm.Store.Reset(storeVersionFromProto(cm.group, m))
	err := fmt.Errorf("replica: elected by a store from before: %v has seen a change of who is in-sync at revision %d",
		peer, m.GetInSyncRevision())
	cm.end(err)
	return err
}

// StoreIsStale reports whether the latest view of the store was rejected.
func (m *Member) StoreIsStale() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.storeErr != nil
}

// Claim returns the record that the store should hold, and the other replicas that may have been
// electable in this epoch. Those include joiners whose admission has an unknown outcome.
func (pr *Primary) Claim() (c storeguard.Claim, members []election.Member) {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	c = storeguard.Claim{Epoch: uint64(pr.Epoch), InSyncRevision: pr.m.fence}
	// The store holds one incarnation per name. Until its eviction, a former one is a peer too.
	byName := map[string]election.Member{}
	for _, p := range pr.Tracker.peers {
		if p.stage.isMember() {
			members = append(members, p.member)
		}
		if p.stage == stageInSync && !p.revoked && (p.stream != nil || byName[p.member.Name].IsZero()) {
			byName[p.member.Name] = p.member
		}
	}
	byName[pr.m.Self.Name] = pr.m.Self
	c.InSync = slices.Collect(maps.Values(byName))
	return c, members
}
