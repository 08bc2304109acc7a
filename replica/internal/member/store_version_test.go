package member

import (
	"slices"
	"testing"

	"github.com/understudy-rpc/understudy/election"
)

// A revoked member may be missing a request whose side effect has run. A repair of the store must
// not make it eligible again.
func TestClaimOmitsRevokedMember(t *testing.T) {
	pr := &Primary{m: newTestBackup(t), Tracker: &Tracker{peers: peerSet{}}}
	revoked := election.Member{Name: "b", Incarnation: 1}
	pr.Tracker.peers.add(revoked, stageInSync).revoked = true
	if claim, _ := pr.Claim(); slices.Contains(claim.InSync, revoked) {
		t.Errorf("the claim lists %v as in-sync", revoked)
	}
}
