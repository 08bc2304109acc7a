package record

import "cmp"

// A Proof names the last entry that one journal knows to be stable. Every in-sync replica had that
// entry and all earlier ones, so a log that lacks it has lost acknowledged writes (the rollback
// proof rule). The zero value proves nothing.
//
// As a Setting, a Proof replaces Group.Proof.
type Proof struct {
	// Holder is the name of the replica that has the journal.
	Holder string `json:"holder"`
	// Group is the ID of the group that wrote the journal.
	Group uint64 `json:"group,string"`
	// Epoch is the epoch that ordered the entry.
	Epoch uint64 `json:"epoch"`
	// OrderNum is the entry's order number.
	OrderNum uint64 `json:"orderNum"`
}

// IsZero reports whether p is the zero Proof.
func (p Proof) IsZero() bool { return p == Proof{} }

func (p Proof) validate() error {
	if p.IsZero() {
		return nil
	}
	if err := checkRevision(int64(p.Epoch), 1); err != nil {
		return &InvalidError{Field: "epoch of the proof", Reason: err.Error()}
	}
	return ValidName(p.Holder)
}

func (p Proof) apply(s State) (Group, error) {
	s.Group.Proof = p
	return s.Group, nil
}

// AcceptLoss is the Setting that records an operator's consent to the loss of entries. It sets
// Group.Forced.
type AcceptLoss struct {
	Before    uint64 // the entries were ordered before this epoch; raises Group.LossAcceptedBefore
	CallsLost bool   // sets Group.CallsLost
}

func (a AcceptLoss) apply(s State) (Group, error) {
	s.Group.LossAcceptedBefore = max(s.Group.LossAcceptedBefore, a.Before)
	hasPendingLoss := s.Group.Forced && s.Group.CallsLost
	s.Group.CallsLost = a.CallsLost || hasPendingLoss
	s.Group.Forced = true
	return s.Group, nil
}

// Compare orders proofs by their entries, oldest first.
func (p Proof) Compare(other Proof) int {
	return cmp.Or(cmp.Compare(p.Epoch, other.Epoch), cmp.Compare(p.OrderNum, other.OrderNum))
}
