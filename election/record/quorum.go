package record

import (
	"fmt"
	"strings"
)

// The values of Group.Durability for synced journals. Handover can change one to the other.
const (
	// Synced means that every in-sync replica holds an entry before a reply at Stable.
	Synced = "sync"
	// QuorumSynced means that one of them may lack the entry (the quorum commit rule).
	QuorumSynced = "sync-quorum"
)

// HasQuorumCommit reports whether quorum commit is on. It takes effect while the in-sync set is
// larger than a floor of at least two.
func (g Group) HasQuorumCommit() bool { return g.Durability == QuorumSynced }

// HasSyncedJournals reports whether each in-sync replica syncs an entry before it acknowledges it.
func (g Group) HasSyncedJournals() bool { return g.Durability == Synced || g.HasQuorumCommit() }

// MembersMayLag reports whether one in-sync member may lack acknowledged entries although it has
// never restarted (the quorum commit rule). Any two members together have them all.
func (s State) MembersMayLag() bool {
	return s.Group.HasQuorumCommit() && s.Group.JournalsMayLag() && len(s.InSync) > 2
}

// CheckQuorumCommit returns an *InvalidError unless the other settings of g allow quorum commit to
// be turned on.
func (g Group) CheckQuorumCommit() error {
	switch {
	case g.Level != "Stable":
		return invalidQuorumCommit("needs the level Stable, not %s", g.Level)
	case !g.HasSyncedJournals():
		return invalidQuorumCommit("needs a journal with disk.Sync at every replica")
	case g.MinInSync == 1:
		return invalidQuorumCommit("needs a minimum of at least 2 in-sync replicas, not 1")
	}
	return nil
}

// CheckQuorumChange returns an *InvalidError if a handover with the settings in raise would turn
// quorum commit on although the group or a replica does not allow that, or would leave it on below
// Stable.
func (s State) CheckQuorumChange(raise Group) error {
	next := s.Group.Raised(raise)
	if s.Group.HasQuorumCommit() {
		if next.HasQuorumCommit() && next.Level != s.Group.Level {
			return invalidQuorumCommit("needs the level Stable; turn it off before you change the level")
		}
		return nil
	}
	if !raise.HasQuorumCommit() {
		return nil
	}

	if err := next.CheckQuorumCommit(); err != nil {
		return err
	}

	// A running replica does not check the durability again, so it could be elected.
	if names := s.lacking(Replica.hasSyncedJournal); len(names) > 0 {
		return invalidQuorumCommit("needs every replica to run with disk.Sync; reconfigure or start %s",
			strings.Join(names, ", "))
	}
	return nil
}

func (r Replica) hasSyncedJournal() bool { return r.Durability == Synced }

func invalidQuorumCommit(format string, args ...any) error {
	return &InvalidError{Field: "setting", Reason: "quorum commit " + fmt.Sprintf(format, args...)}
}
