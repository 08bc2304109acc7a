package member

import (
	"slices"
	"testing"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// A member that was removed from the in-sync set may be missing a request whose side effect has
// run. Repairing a rolled-back store must not make it electable again.
func TestClaimOmitsRevokedMember(t *testing.T) {
	pr := newTestPrimary(t).primary()
	revoked := election.Member{Name: "b", Incarnation: 1}
	pr.peers().AddInSync(revoked)
	pr.Backups.FinishEviction(FailedMember{revoked, membership.ErrBlocksJoiner})
	if claim, _ := pr.Claim(); slices.Contains(claim.InSync, revoked) {
		t.Errorf("Claim lists the revoked member %v as in-sync, want it omitted", revoked)
	}
}
