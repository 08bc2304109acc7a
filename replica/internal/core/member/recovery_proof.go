package member

import (
	"context"
	"fmt"
	"slices"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lifecycle"
)

// logOf describes h. The result stays valid when h changes.
func logOf(h *orderstate.History) lifecycle.Log {
	return lifecycle.Log{Starts: slices.Clone(h.Starts()), Last: h.Last()}
}

// Rollback returns the inputs of the rollback proof rule. They are zero unless this replica is the
// primary or is taking over.
func (m *State) Rollback() lifecycle.Rollback {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.rollback()
}

// rollback is Rollback for a caller that holds mu. A takeover is judged by the log that it has
// collected so far, and not only by this replica's own.
func (m *State) rollback() lifecycle.Rollback {
	switch role := m.role.(type) {
	case *Primary:
		return lifecycle.Rollback{View: m.view, Epoch: uint64(role.Epoch), Log: logOf(role.history())}
	case *Takeover:
		r := lifecycle.Rollback{View: m.view, Epoch: uint64(role.election.Epoch), Log: logOf(role.history()),
			TakingOver: true}
		r.Log.Last = role.state.NextOrderNum() - 1
		if isOlder(m.view, role.election.View) { // the watch lags
			r.View = role.election.View
		}
		return r
	}
	return lifecycle.Rollback{}
}

// lacksStableEntries reports whether a proof keeps this elected replica from serving.
func (m *State) lacksStableEntries() bool {
	action, _ := m.rollback().Next()
	return action != lifecycle.Proceed
}

// AwaitProof waits until a proof keeps this elected replica from serving, and returns the inputs of
// the decision. It fails only if ctx or the incarnation ends.
func (m *State) AwaitProof(ctx context.Context) (lifecycle.Rollback, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if err := m.await(ctx, m.lacksStableEntries); err != nil {
		return lifecycle.Rollback{}, err
	}
	return m.rollback(), nil
}

// AwaitsOperator reports whether a proof has stopped the group, and this replica cannot expect the
// missing entries from a peer.
func (m *State) AwaitsOperator() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return !m.unobtainableProof().IsZero()
}

// unobtainableProof returns the proof behind AwaitsOperator, or the zero value.
func (m *State) unobtainableProof() record.Proof {
	if !m.lacksStableEntries() {
		return record.Proof{}
	}

	// Only a takeover that is still collecting logs can gain the entry of a proof.
	r := m.rollback()
	t := m.takeover()
	for _, p := range r.Log.Missing(r.View) {
		if t == nil || t.collected || !t.mayObtain(p, r.View) {
			return p
		}
	}
	return record.Proof{}
}

// mayObtain reports whether the holder of p is an in-sync peer, or a peer has shown the entry of p.
// The proof p names a stable entry in its holder's journal, which the new primary's log must
// include.
func (t *Takeover) mayObtain(p record.Proof, view election.State) bool {
	for _, peer := range t.members {
		if peer.Member.Name == p.Holder {
			return true
		}
		if log, isShown := t.logs[peer.Member]; isShown && !slices.Contains(log.Missing(view), p) {
			return true
		}
	}
	return false
}

// describeProof completes the sentence "The replica is ..." for a log that lacks the entry of p.
func describeProof(p record.Proof) string {
	return fmt.Sprintf("waiting for an operator: the group lacks acknowledged writes that the journal of %s has "+
		"(entry %d)", p.Holder, p.OrderNum)
}

// ProofRemedy is the remedy for a group that a proof has stopped.
const ProofRemedy = "to keep the data, start the in-sync replicas with their current directories, or pass the " +
	"newest journal to understudyctl snapshot restore; to discard it, use understudyctl force-recover --accept-stale"
