package membership

import (
	"fmt"
	"strings"
)

// A Standing is the set of conditions that limit what a replica may do for its group. Each replica
// determines its own standing and sends it to its peers as a number, so the value of a condition
// must never change. The zero value has no limits.
type Standing uint32

// The conditions. A new one keeps a replica from becoming primary unless Obstacles exempts it.
const (
	// Quarantined means that the replica's output has differed from the primary's, or that its
	// journal has the log of another version.
	Quarantined Standing = 1 << iota
	// NeverPrimary means that an operator has excluded the replica from the primary role.
	NeverPrimary
	// LogIncomplete means that the replica has restarted from its journal, has not caught up, and
	// may lack acknowledged entries.
	LogIncomplete
	// Passive means that the replica logs requests, but executes them only to take over.
	Passive
	// Lagging means that the replica needs more than the failure timeout to execute its backlog.
	Lagging
	// JournalFailed means that the replica can store nothing more, and keeps its state in memory.
	JournalFailed
	// Stopping means that the replica has begun a graceful stop.
	Stopping
)

// descriptions completes the sentence "The replica is ..." for each condition, in their order.
var descriptions = []string{
	"quarantined",
	"marked never-primary",
	"recovering with an incomplete log",
	"passive",
	"lagging",
	"running with a failed journal",
	"stopping",
}

// If returns s if applies is true, and otherwise the zero Standing.
func (s Standing) If(applies bool) Standing {
	if applies {
		return s
	}
	return 0
}

// Has reports whether s has any of the conditions in c.
func (s Standing) Has(c Standing) bool { return s&c != 0 }

// Obstacles returns the conditions in s that keep the replica from becoming primary. The others
// only delay its takeover. A condition that only a newer release knows is an obstacle.
func (s Standing) Obstacles() Standing { return s &^ (LogIncomplete | Passive | Lagging) }

// Faults returns the obstacles in s that no operator has chosen.
func (s Standing) Faults() Standing { return s.Obstacles() &^ (NeverPrimary | Stopping) }

// MayLead reports whether the replica may become primary, by a campaign or by a handover.
func (s Standing) MayLead() bool { return s.Obstacles() == 0 }

// MayDefineState reports whether the replica may become a primary whose state is correct by
// definition: it creates a group, restores a snapshot, or is promoted by an operator. A quarantine
// is no obstacle to that.
func (s Standing) MayDefineState() bool { return (s &^ Quarantined).MayLead() }

// HasGoodCopy reports whether the replica has all acknowledged entries and no known mismatch.
func (s Standing) HasGoodCopy() bool { return !s.Has(Quarantined | LogIncomplete) }

// MayDonate reports whether a joiner may fetch the replica's checkpoint.
func (s Standing) MayDonate() bool { return !s.Has(Quarantined | Passive) }

// IsSlowToServe reports whether the replica should let another backup campaign first.
func (s Standing) IsSlowToServe() bool { return s.Has(Passive | Lagging) }

// String completes the sentence "The replica is ...". It returns "" for the zero Standing.
func (s Standing) String() string {
	var all []string
	for i, text := range descriptions {
		if s.Has(1 << i) {
			all = append(all, text)
		}
	}
	if unknown := s >> len(descriptions) << len(descriptions); unknown != 0 {
		all = append(all, fmt.Sprintf("restricted by a newer release (%#x)", uint32(unknown)))
	}
	return strings.Join(all, " and ")
}

// An IneligibleError refuses to make a replica the primary because of its standing.
type IneligibleError struct{ Standing Standing }

func (e IneligibleError) Error() string {
	return fmt.Sprintf("replica: the successor is %v", e.Standing.Obstacles())
}
