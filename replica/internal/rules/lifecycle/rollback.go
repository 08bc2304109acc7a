package lifecycle

import (
	"math"
	"slices"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/orderstate"
)

// A Log identifies the entries that a replica has, including those in its checkpoint.
type Log struct {
	Starts []orderstate.Start // of the epochs that ordered the entries; the oldest may be omitted
	Last   orderstate.OrderNum
}

// refutes reports whether p shows that l has lost a stable entry of group g, without an operator's
// consent. An epoch assigns each order number once, so the two identify an entry.
func refutes(p record.Proof, l Log, g record.Group) bool {
	// A proof is void if it belongs to a replaced group, or precedes a forced recovery.
	if p.IsZero() || p.Group != g.ID || p.Epoch < g.LossAcceptedBefore {
		return false
	}

	// The length alone is not enough: a log that was rolled back may have grown past k again, with
	// other entries in place of the acknowledged ones.
	k := orderstate.OrderNum(p.OrderNum)
	epoch := orderstate.EpochAt(l.Starts, k) // 0 if the log no longer knows
	isReplaced := epoch != 0 && uint64(epoch) != p.Epoch
	return k > l.Last || isReplaced
}

// Missing returns the proofs in view whose entries l lacks, newest first. It omits those whose loss
// an operator has accepted.
func (l Log) Missing(view record.State) (missing []record.Proof) {
	if refutes(view.Group.Proof, l, view.Group) {
		missing = append(missing, view.Group.Proof)
	}
	for _, r := range view.Replicas {
		if refutes(r.Proof, l, view.Group) {
			missing = append(missing, r.Proof)
		}
	}
	slices.SortStableFunc(missing, func(a, b record.Proof) int { return b.Compare(a) })
	return missing
}

// MayReplaceJournal reports whether a joiner whose journal has the proof p may take the state of
// group g, whose primary has sent the given epoch starts. A journal that is ahead only by entries
// that never were stable is no obstacle, because any failover can drop those.
func MayReplaceJournal(p record.Proof, starts []orderstate.Start, g record.Group) bool {
	return !refutes(p, Log{Starts: starts, Last: math.MaxUint64}, g)
}

// Rollback holds the inputs from which an elected replica decides whether its log may serve (the
// rollback proof rule). A volume that was rolled back looks intact by itself, so the replica checks
// its log against the proof in every registration, including those of evicted replicas.
//
// The group waits in a takeover. Its epoch has not started there, so an intact in-sync replica that
// returns can still supply the missing entries.
type Rollback struct {
	View  record.State
	Epoch uint64 // in which this replica was elected
	Log   Log    // in a takeover, the one that it would select now

	TakingOver bool // the epoch has not started
}

// A RollbackAction is what an elected replica does about the proofs. It neither starts its epoch
// nor admits a call unless the action is Proceed.
type RollbackAction uint8

const (
	// Proceed means that no proof is an obstacle.
	Proceed RollbackAction = iota
	// RecordProof means to write the proof to the group's record, so that the group stays stopped
	// if the holder's registration ends.
	RecordProof
	// AwaitEntries means to wait for an intact peer or for an operator.
	AwaitEntries
	// Resign means to end the incarnation. The takeover of its successor then waits.
	Resign
)

// Next returns the next action and, unless that is Proceed, the newest proof that the log lacks.
func (r Rollback) Next() (RollbackAction, record.Proof) {
	missing := r.Log.Missing(r.View)
	deposed := r.View.Epoch > r.Epoch
	switch {
	case len(missing) == 0, deposed && !r.TakingOver: // a former primary lacks its successor's entries
		return Proceed, record.Proof{}
	case deposed: // the successor's takeover checks the proofs
		return Resign, missing[0]
	case r.View.Group.Proof != missing[0]: // the proof must outlast its holder's registration
		return RecordProof, missing[0]
	case !r.TakingOver: // only a takeover can still obtain the entries
		return Resign, missing[0]
	}
	return AwaitEntries, missing[0]
}
