package record

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// A State is a linearizable view of a group at one revision. The caller owns it.
type State struct {
	// Revision is the group's revision at this view. It decreases only if the store was replaced or
	// restored from a backup.
	Revision int64
	// Group is zero when the group doesn't exist yet.
	Group Group
	// MayCreate reports whether an operator has allowed the group to be created; see AllowCreate.
	MayCreate bool `json:",omitempty"`
	// Primary is zero when there is none.
	Primary Member
	// Epoch is the revision of the transition that chose Primary, or 0 when there is none.
	Epoch uint64
	// FirstOrderNum is the epoch's first order number as set by Handover, or 0 after an election.
	FirstOrderNum uint64
	// Versions is the primary's Replica.Versions.
	Versions string
	// InSyncRevision is the revision of the last Create, AddInSync, RemoveInSync, Handover,
	// Configure or Repair, or 0 if there is no group.
	InSyncRevision int64
	// InSync lists the primary and the members eligible for election, sorted by name.
	InSync []Member
	// Replicas lists the replicas with a live registration, sorted by name.
	Replicas []Replica
	// Unregistered lists the last registrations of the in-sync members that have no live one,
	// sorted by name. Such a member may have stopped, or may be serving without access to the
	// store.
	Unregistered []Replica
	// Skipped lists the IDs of the entries that replicas must not execute, sorted. See Skip.
	Skipped []string
	// Watermark records how far one member's journal is known to be durable, or is zero. That
	// member may no longer be in sync.
	Watermark Watermark
	// ShardMap is zero unless this is the name of a sharded service. A malformed map is omitted.
	ShardMap ShardMap `json:",omitzero"`
	// StoreError, if not nil, explains why the store is considered stale; the other fields then
	// hold the last valid view. It is set by wrappers that detect rollbacks, never by this package.
	StoreError error
}

// Clone returns a copy of s that shares no memory with it, so that each can have its own owner.
func (s State) Clone() State {
	s.InSync = slices.Clone(s.InSync)
	s.Replicas = slices.Clone(s.Replicas)
	s.Unregistered = slices.Clone(s.Unregistered)
	s.Skipped = slices.Clone(s.Skipped)
	s.ShardMap = s.ShardMap.Clone()
	return s
}

// IsDown reports whether the group exists but no registered replica is eligible for election.
// Members that cannot reach the store may still be serving; see Unregistered.
func (s State) IsDown() bool {
	return !s.Group.IsZero() && !slices.ContainsFunc(s.Replicas, s.Eligible)
}

// Eligible reports whether r can be elected: it is in sync, or has recovered the state of an
// in-sync member.
func (s State) Eligible(r Replica) bool { return slices.ContainsFunc(s.InSync, r.Is) }

// CheckHandover checks the preconditions of [Handover] against s. to is the successor, first is the
// first order number of its epoch, and raise has the settings that change with the handover.
func (s State) CheckHandover(to Member, first uint64, raise Group) error {
	if err := to.Validate(); err != nil {
		return err
	}
	if err := raise.validateSettings(); err != nil {
		return err
	}

	r, ok := s.Replica(to.Name)
	switch {
	case first == 0:
		return &InvalidError{Field: "first order number", Reason: "is 0"}
	case s.Epoch == 0: // the record has no primary
		return ErrDeposed
	case to == s.Primary:
		return ErrPrimary
	case !s.IsInSync(to): // it may lack acknowledged writes
		return ErrNotInSync
	case !ok || r.Member != to: // its registration has expired, or it has restarted
		return ErrNotRegistered
	}
	return cmp.Or(s.checkProtocol(raise.Protocol), s.CheckQuorumChange(raise))
}

// maxRevision bounds the revision that Repair accepts, so that adding the offset cannot overflow.
const maxRevision = 1 << 62

// CheckRepair returns an *InvalidError unless Repair may replace s with want: a valid record of the
// same group, if s has one, in the same or a later epoch.
//
// A primary repairs the record after the store was rolled back or has lost it.
func (s State) CheckRepair(want State) error {
	for _, m := range want.InSync {
		if err := m.Validate(); err != nil {
			return err
		}
	}

	isOtherGroup := !s.Group.IsZero() && want.Group.ID != s.Group.ID
	isSecondPrimary := want.Epoch == s.Epoch && want.Primary != s.Primary
	switch {
	case isOtherGroup, want.Epoch < s.Epoch, isSecondPrimary:
		return &InvalidError{Field: "record", Reason: "does not follow the one in the store"}
	case !want.IsInSync(want.Primary), want.Epoch > uint64(max(want.Revision, 0)):
		// A primary is always in sync, and its epoch is the revision of its election, which cannot
		// be later than the record's.
		return &InvalidError{Field: "record", Reason: "is inconsistent"}
	case want.Revision > maxRevision: // later revisions could overflow
		return &InvalidError{Field: "revision", Reason: "is too large"}
	case !want.ShardMap.IsZero():
		if err := want.ShardMap.Validate(); err != nil {
			return err
		}
	}
	return cmp.Or(want.Group.Validate(), ValidText("versions", want.Versions, maxVersions))
}

// checkProtocol returns ErrOutdated unless every in-sync or registered replica is known to support
// the protocol version.
func (s State) checkProtocol(protocol uint32) error {
	if protocol == 0 {
		return nil
	}
	old := s.lacking(func(r Replica) bool { return r.Protocol >= protocol })
	if old == nil {
		return nil
	}
	return fmt.Errorf("%w %d or are not registered: %s", ErrOutdated, protocol, strings.Join(old, ", "))
}

// lacking returns the names of the registered replicas without a capability, and those of the
// in-sync members that are not registered.
func (s State) lacking(isCapable func(Replica) bool) (names []string) {
	for _, r := range s.Replicas {
		if !isCapable(r) {
			names = append(names, r.Name)
		}
	}
	for _, m := range s.InSync {
		if _, ok := s.registered(m); !ok {
			names = append(names, m.Name)
		}
	}
	return names
}

// IsInSync reports whether this incarnation of m is in sync.
func (s State) IsInSync(m Member) bool {
	for _, other := range s.InSync {
		if other == m {
			return true
		}
	}
	return false
}

// Replica returns the replica registered under name, regardless of its incarnation.
func (s State) Replica(name string) (Replica, bool) {
	for _, r := range s.Replicas {
		if r.Name == name {
			return r, true
		}
	}
	return Replica{}, false
}

// Addressable returns Replicas, followed by those of Unregistered whose name is not taken.
func (s State) Addressable() []Replica {
	all := slices.Clip(s.Replicas)
	for _, r := range s.Unregistered {
		if _, taken := s.Replica(r.Name); !taken {
			all = append(all, r)
		}
	}
	return all
}

// Locate returns the entry of Addressable for exactly the incarnation m.
func (s State) Locate(m Member) (Replica, bool) {
	for _, r := range s.Addressable() {
		if r.Member == m {
			return r, true
		}
	}
	return Replica{}, false
}

// A Watermark records a position that one member's journal has reached. If that incarnation's
// journal later ends before this position, it is stale. A watermark describes only one incarnation,
// so it stays valid after elections, a rollback of the store, or the replacement of the group.
type Watermark struct {
	// Member is the incarnation that wrote the journal.
	Member Member `json:"member"`
	// OrderNum is the order number up to which the journal is durable.
	OrderNum uint64 `json:"orderNum"`
}
