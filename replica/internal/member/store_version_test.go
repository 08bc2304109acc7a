package member

import (
	"slices"
	"testing"

	"github.com/understudy-rpc/understudy/election"
)

// A revoked member may be missing a request whose side effect has run. A repair of the store must
// not make it eligible again.
func TestClaimOmitsRevokedMember(t *testing.T) {
	l := &Leading{m: backup(t), Roster: &Roster{peers: others{}}}
	revoked := election.Member{Name: "b", Incarnation: 1}
	l.Roster.peers.add(revoked, inSync).revoked = true
	if claim, _ := l.Claim(); slices.Contains(claim.InSync, revoked) {
		t.Errorf("the claim lists %v as in-sync", revoked)
	}
}
