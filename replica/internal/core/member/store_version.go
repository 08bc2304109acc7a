package member

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/storeguard"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Replicas and clients exchange the newest store version that they have seen, to detect an etcd
// that was rolled back.

func storeVersionToProto(m storeguard.Version) *pb.StoreVersion {
	return &pb.StoreVersion{Revision: m.Revision, Epoch: m.Epoch, InSyncRevision: m.InSyncRevision}
}

func storeVersionFromProto(group uint64, m *pb.StoreVersion) storeguard.Version {
	return storeguard.Version{Group: group, Revision: m.GetRevision(), Epoch: m.GetEpoch(),
		InSyncRevision: m.GetInSyncRevision()}
}

func newEpochToProto(e orderstate.Epoch, primary election.Member, rev int64) *pb.NewEpoch {
	return &pb.NewEpoch{Epoch: uint64(e), Primary: primary.Name, Incarnation: primary.Incarnation, InSyncRevision: rev}
}

// storeVersion returns the newest known store version, for sending to a peer.
func (cm *common) storeVersion() *pb.StoreVersion {
	v := storeVersionToProto(cm.Store.Known())
	v.Generation = cm.Store.Generation()
	return v
}

// recoverStoreVersion restores a store version from a journal of the given group.
func (cm *common) recoverStoreVersion(group uint64, v *pb.StoreVersion) {
	cm.Store.Learn(storeVersionFromProto(group, v))
	cm.Store.Fence(v.GetGeneration())
}

// Fence is like storeguard.Store.Fence, but returns only when the fence is in the journal. The old
// store could otherwise elect this replica after a restart.
func (m *State) Fence(ctx context.Context, generation int64) (previous int64, err error) {
	previous = m.Store.Fence(generation)
	if generation == 0 {
		return previous, nil
	}
	number, err := m.appendStoreVersion()
	if err == nil {
		err = m.Journal.Await(ctx, number)
	}
	return previous, err
}

// appendStoreVersion returns the number of the new record, or 0 if the member journals no state.
func (m *State) appendStoreVersion() (number uint64, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.role.history() != nil {
		number = m.Journal.WriteStoreVersion(m.storeVersion())
	}
	if number == 0 {
		return 0, context.Cause(m.ctx)
	}
	return number, nil
}

// ObserveStoreVersion records a store version received from a peer. m may be nil.
func (cm *common) ObserveStoreVersion(m *pb.StoreVersion) {
	if m != nil {
		cm.Store.Learn(storeVersionFromProto(cm.group, m))
	}
}

// sealedStoreVersion returns the store version with a MAC, so that a client can forward it.
func (cm *common) sealedStoreVersion() *pb.StoreVersion {
	m := cm.storeVersion()
	cm.seal.SignStoreVersion(m)
	return m
}

// observeClientStoreVersion records a store version forwarded by a client, if its MAC is valid.
func (cm *common) observeClientStoreVersion(hello *pb.Hello) {
	switch m := hello.GetStoreVersion(); {
	case m == nil:
	case cm.seal.VerifyStoreVersion(m):
		cm.ObserveStoreVersion(m)
	default:
		cm.Stats.AuthFailures.Add(1)
	}
}

// abandonStaleElection ends an incarnation that was elected by a store older than a peer has seen.
func (cm *common) abandonStaleElection(peer election.Member, m *pb.StoreVersion) error {
	cm.Store.Reset(storeVersionFromProto(cm.group, m))
	err := fmt.Errorf("replica: elected from stale etcd data: %v has seen the in-sync set change at revision %d",
		peer, m.GetInSyncRevision())
	cm.end(err)
	return err
}

// StoreIsStale reports whether the latest view of the store was rejected.
func (m *State) StoreIsStale() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.storeErr != nil
}

// Claim returns the record that the store should hold, and the other replicas that may have been
// electable in this epoch. Those include joiners whose admission has an unknown outcome.
func (pr *Primary) Claim() (c storeguard.Claim, members []election.Member) {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	c = storeguard.Claim{Epoch: uint64(pr.Epoch), InSyncRevision: pr.m.electedAt}
	byName := pr.peers().Electable()
	byName[pr.m.Self.Name] = pr.m.Self
	c.InSync = slices.Collect(maps.Values(byName))
	return c, pr.peers().Members()
}
