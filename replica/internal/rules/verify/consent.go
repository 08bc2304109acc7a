package verify

import (
	"fmt"

	"github.com/understudy-rpc/understudy/orderstate"
)

// consentKey takes the place of the method in the mismatch that stands for a missing consent.
const consentKey = "(version)"

// RequireConsent quarantines a replica of version own whose journal has entries, from first on,
// that a replica of version logged has written.
//
// A replay by another version can store other data and still return the same replies, which no
// checksum detects outside of tables. The replica therefore does not replay that log to become
// primary until an operator consents. It still offers the log to a takeover, and then replaces its
// state with that primary's. A stateless service has nothing that a replay could change.
func (q *Quarantine) RequireConsent(first orderstate.OrderNum, logged, own string) {
	if q.Stateless {
		return
	}
	q.logVersion = logged
	detail := fmt.Sprintf("its journal has the log of version %q, which version %q may replay differently", logged, own)
	q.Add(Verdict{Replace: true,
		Mismatch: &Mismatch{First: first, Last: first, Method: consentKey, Detail: detail, Replayed: true}})
}

// LogVersion returns the version whose log awaits consent, or nil if none does.
func (q *Quarantine) LogVersion() *string {
	if _, required := q.pending[consentKey]; !required {
		return nil
	}
	return new(q.logVersion)
}

// Consent undoes RequireConsent, and reports whether consent was required. The replay is still
// verified, so a mismatch quarantines the replica again.
func (q *Quarantine) Consent() (required bool) {
	_, required = q.pending[consentKey]
	delete(q.pending, consentKey)

	// The other version may have started other tasks, so the next primary must hold those back. It
	// does so if isAccepted records that an operator has accepted a replay that may differ.
	q.replay.isAccepted = q.replay.isAccepted || required
	return required
}
