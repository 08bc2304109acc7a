package lifecycle

import "slices"

// A Plan is an operator's consent to the loss of data. It comes from a command, and ends with the
// process. The zero value consents to nothing, so the replica waits instead of losing a write.
type Plan struct {
	// Replaces is the ID of a group whose state may be discarded once it is down, or 0.
	Replaces uint64
	// Restores is set if a new group gets its state from a snapshot or an old journal.
	Restores bool
	// AcceptStale allows a recovery from a journal that is known to lack acknowledged writes.
	AcceptStale bool
	// Without names the in-sync replicas whose journals a recovery need not wait for.
	Without []string
}

// abandons reports whether the operator has named the replica.
func (p Plan) abandons(name string) bool { return slices.Contains(p.Without, name) }
