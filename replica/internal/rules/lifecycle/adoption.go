package lifecycle

import (
	"errors"

	"github.com/understudy-rpc/understudy/election/record"
)

// Adoption holds the inputs from which a takeover resolves an [AdoptPeer] whose write to the store
// had an unknown outcome. The takeover repeats that write, and reads the record if it fails again.
type Adoption struct {
	Peer  record.Member // the incarnation to add
	Epoch uint64        // of the takeover

	WriteErr error        // of the repeated write
	View     record.State // read after that write; valid if ReadErr is nil
	ReadErr  error
}

// Outcome reports whether the outcome is known. If so, err is nil if the store lists the peer as
// in-sync, and otherwise the reason why it never will.
//
// The takeover must not continue until then. The store could list an incarnation for which the
// primary never waits, and which could later be elected or supply a second log.
func (a Adoption) Outcome() (isKnown bool, err error) {
	switch {
	case a.ReadErr != nil:
		return false, nil
	case a.View.Epoch != a.Epoch:
		return true, record.ErrDeposed
	case a.View.IsInSync(a.Peer):
		return true, nil
	case errors.Is(a.WriteErr, record.ErrNotRegistered):
		// The registration ended before the read, so no earlier attempt can commit after it.
		return true, a.WriteErr
	}
	return false, nil
}
