package record

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// A Change is the result of a transition. It is valid only while the record is the one that the
// transition read, and the registrations named in Unchanged are too.
type Change struct {
	// State is the group after the transition.
	State
	// Unchanged lists the names whose registration, or its absence, the transition relies on.
	Unchanged []string
}

// next starts a transition from s that relies on the registrations of the given names.
func (s State) next(unchanged ...string) Change {
	s.Revision++
	return Change{s, unchanged}
}

// nextInSync is like next, but the transition also advances InSyncRevision.
func (s State) nextInSync(unchanged ...string) Change {
	c := s.next(unchanged...)
	c.InSyncRevision = c.Revision
	return c
}

func (c *Change) startEpoch(primary Replica, first uint64) {
	c.Primary = primary.Member
	c.Versions = primary.Versions
	c.Epoch = uint64(c.Revision)
	c.FirstOrderNum = first
}

// add puts r in the in-sync set, in place of any other incarnation of its name. If r is not
// registered, it is kept in Unregistered, provided that it has an address.
func (c *Change) add(r Replica) {
	if i := slices.IndexFunc(c.InSync, func(m Member) bool { return m.Name == r.Name }); i >= 0 {
		c.remove(c.InSync[i])
	}
	c.InSync = append(slices.Clip(c.InSync), r.Member)
	slices.SortFunc(c.InSync, func(a, b Member) int { return cmp.Compare(a.Name, b.Name) })
	if _, ok := c.registered(r.Member); !ok && r.Validate() == nil {
		c.Unregistered = append(slices.Clip(c.Unregistered), r)
		slices.SortFunc(c.Unregistered, byName)
	}
}

// remove takes m out of the in-sync set, but no other incarnation of its name.
func (c *Change) remove(m Member) {
	c.InSync = without(c.InSync, func(other Member) bool { return other == m })
	c.Unregistered = without(c.Unregistered, func(r Replica) bool { return r.Member == m })
}

// without returns a copy of s that lacks the matching elements, or nil if none remain.
func without[T any](s []T, matches func(T) bool) []T {
	return append([]T(nil), slices.DeleteFunc(slices.Clone(s), matches)...)
}

func byName(a, b Replica) int { return cmp.Compare(a.Name, b.Name) }

// registered returns the live registration of exactly the incarnation m, if it has one.
func (s State) registered(m Member) (Replica, bool) {
	r, ok := s.Replica(m.Name)
	return r, ok && r.Member == m
}

// lastRegistration returns the live or last registration of m, or m without an address.
func (s State) lastRegistration(m Member) Replica {
	for _, r := range slices.Concat(s.Replicas, s.Unregistered) {
		if r.Member == m {
			return r
		}
	}
	return Replica{Member: m}
}

// matches reports whether s has the same group, epoch and in-sync set as seen.
func (s State) matches(seen State) bool {
	return s.Group.ID == seen.Group.ID && s.Epoch == seen.Epoch && s.InSyncRevision == seen.InSyncRevision
}

// checkComplete returns a *MalformedError if the record has members but no group. Such a record
// must not be reused, because a replica may still hold the group's log.
func (s State) checkComplete() error {
	hasMembers := s.Epoch != 0 || len(s.InSync) > 0
	if s.Group.IsZero() && hasMembers {
		return &MalformedError{Key: "group", Reason: "is missing, but the record has a primary or in-sync members"}
	}
	return nil
}

// AllowCreate sets State.MayCreate, which tells replicas that the group is new and not lost. Create
// and Repair clear it, so it counts once. AllowCreate returns ErrExists if the group exists, and
// ErrAlive if a replica is registered, which may serve a group whose record the store has lost.
func AllowCreate(s State) (Change, error) {
	switch err := s.checkComplete(); {
	case err != nil:
		return Change{}, err
	case !s.Group.IsZero():
		return Change{}, ErrExists
	case len(s.Replicas) > 0 && !s.MayCreate:
		return Change{}, ErrAlive
	}
	c := s.next()
	c.MayCreate = true
	return c, nil
}

// Create creates the group g with self as its primary and only in-sync member. If a group exists,
// Create returns ErrExists, unless g.Replaces starts with its ID. In that case g replaces it, or
// Create returns ErrAlive if an eligible replica is still registered. It returns ErrNotRegistered
// unless self is registered.
func Create(s State, g Group, self Member) (Change, error) {
	if err := cmp.Or(g.Validate(), s.checkComplete()); err != nil {
		return Change{}, err
	}

	replaced, _, _ := strings.Cut(g.Replaces, ",")
	r, ok := s.registered(self)
	switch exists := !s.Group.IsZero(); {
	case exists && replaced != encodeHex(s.Group.ID):
		return Change{}, ErrExists
	case exists && !s.IsDown():
		return Change{}, ErrAlive
	case !ok:
		return Change{}, ErrNotRegistered
	}

	// The commit must fail if a member of the replaced group registers meanwhile, because that
	// member may still have the state. Unchanged lists the registrations that the commit compares.
	c := s.nextInSync(self.Name)
	for _, former := range s.InSync {
		if former.Name != self.Name {
			c.Unchanged = append(c.Unchanged, former.Name)
		}
	}

	c.Group = g
	c.MayCreate = false // an operator's permission to create the group counts once
	c.InSync = nil
	c.Unregistered = nil
	c.add(r)
	c.startEpoch(r, 0)
	return c, nil
}

// Elect makes self the primary of a new epoch (the atomic election rule), and removes the former
// primary from the in-sync set unless keepFormer is set or the floor needs its journal. If self is
// eligible only through Replica.RecoveredFrom, it replaces that incarnation in the set and removes
// no other member, because the others may also recover and must be consulted.
//
// Elect returns ErrElectionLost if the epoch differs from seen or there is no group, ErrPrimary if
// self is already the primary, and ErrNotRegistered or ErrNotInSync if self is not eligible. It
// returns an *InvalidError if self has recovered a journal that is less durable than the group.
func Elect(s State, self Member, seen uint64, keepFormer bool) (Change, error) {
	c := s.next(self.Name)
	r, ok := s.registered(self)
	switch {
	case s.Group.IsZero() || s.Epoch == 0 || s.Epoch != seen:
		// Two backups that have seen the same primary fail must not both replace it.
		return Change{}, ErrElectionLost
	case s.Primary == self:
		return Change{}, ErrPrimary
	case !ok:
		return Change{}, ErrNotRegistered
	case !s.Eligible(r):
		// The primary does not wait for an evicted replica, which may thus lack acknowledged
		// writes.
		return Change{}, ErrNotInSync
	case !s.IsInSync(self):
		// self has restarted from the journal of an in-sync incarnation, and replaces that one.
		if err := s.checkDurability(r); err != nil { // it may have been raised while self was recovering
			return Change{}, err
		}
		c.add(r)
	case !keepFormer && !s.needsPrimaryJournal():
		c.remove(s.Primary)
	}
	c.startEpoch(r, 0)
	return c, nil
}

// checkInSyncChange returns an error unless the primary of epoch may add or remove m.
func (s State) checkInSyncChange(epoch uint64, m Member) error {
	if err := m.Validate(); err != nil {
		return err
	}

	// A deposed primary may still be running. It could otherwise add a joiner that lacks its
	// successor's writes, or evict the replicas that have them.
	if s.Epoch == 0 || s.Epoch != epoch {
		return ErrDeposed
	}
	return s.checkComplete()
}

// AddInSync adds m to the in-sync set, replacing any other incarnation of its name. It returns
// ErrDeposed if epoch is not current, ErrNotRegistered if m is not registered, and an *InvalidError
// if m is less durable than the group. The third member sets the default Group.MinInSync.
func AddInSync(s State, epoch uint64, m Member) (Change, error) {
	if err := s.checkInSyncChange(epoch, m); err != nil {
		return Change{}, err
	}
	r, ok := s.registered(m)
	if !ok {
		return Change{}, ErrNotRegistered
	}
	if err := s.checkDurability(r); err != nil { // it may have been raised while m was joining
		return Change{}, err
	}
	c := s.nextInSync(m.Name)
	c.add(r)
	c.applyDefaultFloor()
	return c, nil
}

// RemoveInSync removes exactly the given incarnations from the in-sync set, if present. It returns
// ErrDeposed if epoch is not current and ErrPrimary if one of them is the primary.
func RemoveInSync(s State, epoch uint64, members ...Member) (Change, error) {
	if len(members) == 0 {
		return Change{}, &InvalidError{Field: "member", Reason: "is missing"}
	}
	c := s.nextInSync()
	for _, m := range members {
		if err := s.checkInSyncChange(epoch, m); err != nil {
			return Change{}, err
		}
		if m == s.Primary {
			return Change{}, ErrPrimary
		}
		c.remove(m)
	}
	return c, nil
}

// Handover makes `to` the primary of a new epoch (the atomic handover rule). first is that epoch's
// first order number and must not be 0. The former primary stays in sync unless removeFormer is
// set. A nonzero Level, Protocol, ClientProtocol or FailureTimeout in raise replaces the group's.
// Its Durability can turn quorum commit on or off; see [State.CheckQuorumChange].
//
// Handover returns ErrDeposed if the epoch has changed since seen, and ErrStaleView if the in-sync
// set or the successor's registration has. An unsuitable successor results in ErrNotInSync,
// ErrNotRegistered or ErrPrimary, and an unsupported protocol in ErrOutdated.
func Handover(s, seen State, to Member, first uint64, removeFormer bool, raise Group) (Change, error) {
	if err := seen.CheckHandover(to, first, raise); err != nil {
		return Change{}, err
	}
	r, ok := s.Replica(to.Name)
	switch {
	case s.Epoch != seen.Epoch:
		return Change{}, ErrDeposed
	case !s.matches(seen), ok && r != seen.lastRegistration(to):
		return Change{}, ErrStaleView
	}
	if err := s.CheckHandover(to, first, raise); err != nil {
		return Change{}, err
	}
	c := s.nextInSync(to.Name)
	if removeFormer {
		c.remove(s.Primary)
	}
	c.Group = s.Group.Raised(raise)
	c.startEpoch(r, first)
	return c, nil
}

// Configure applies a Setting to the group. It returns ErrStaleView if there is no group, or if
// Epoch or InSyncRevision has changed since seen.
func Configure(s, seen State, setting Setting) (Change, error) {
	switch {
	case setting == nil:
		return Change{}, &InvalidError{Field: "setting", Reason: "is nil"}
	case s.Group.IsZero() || !s.matches(seen):
		return Change{}, ErrStaleView
	}
	g, err := setting.apply(s)
	if err = cmp.Or(err, g.Validate()); err != nil {
		return Change{}, err
	}
	c := s.nextInSync()
	c.Group = g
	return c, nil
}

// maxSkipped limits State.Skipped, so that it cannot fill the record.
const maxSkipped = 1000

// Skip adds the ID of a log entry to State.Skipped, or removes it if skip is false. The group need
// not exist. A malformed ID, or more than 1,000 of them, is an *InvalidError.
func Skip(s State, entry string, skip bool) (Change, error) {
	if _, err := ParseEntryID(entry); err != nil {
		return Change{}, err
	}
	c := s.next()
	c.Skipped = without(s.Skipped, func(other string) bool { return other == entry })
	if !skip {
		return c, nil
	}
	if len(c.Skipped) >= maxSkipped {
		return Change{}, &InvalidError{Field: "entry", Reason: fmt.Sprintf("%d are already skipped", maxSkipped)}
	}
	c.Skipped = append(c.Skipped, entry)
	slices.Sort(c.Skipped)
	return c, nil
}

// SetWatermark replaces State.Watermark. It returns ErrNotInSync unless w.Member is in sync.
func SetWatermark(s State, w Watermark) (Change, error) {
	if err := w.Member.Validate(); err != nil {
		return Change{}, err
	}
	if !s.IsInSync(w.Member) {
		return Change{}, ErrNotInSync
	}
	c := s.next()
	c.Watermark = w
	return c, nil
}

// SetShardMap replaces State.ShardMap. The group need not exist, and replacing the group keeps the
// map. It returns ErrStaleView unless m.Version is one more than the stored version, and the errors
// of ShardMap.Validate.
func SetShardMap(s State, m ShardMap) (Change, error) {
	if err := m.Validate(); err != nil {
		return Change{}, err
	}
	if m.Version != s.ShardMap.Version+1 {
		return Change{}, ErrStaleView
	}
	c := s.next()
	c.ShardMap = m
	return c, nil
}

// Repair replaces seen, the contents of a store that was rolled back or emptied, with the Group,
// Primary, Epoch, FirstOrderNum, Versions, InSync and Skipped of want, and with want.ShardMap if
// its version is higher. The new InSyncRevision, and all later revisions and epochs of the group,
// exceed want.Revision. The caller must know that want is the group's latest record.
//
// Repair returns ErrStaleView if Epoch or InSyncRevision has changed since seen, and the errors of
// State.CheckRepair.
func Repair(s, seen, want State) (Change, error) {
	if err := seen.CheckRepair(want); err != nil {
		return Change{}, err
	}
	if !s.matches(seen) {
		return Change{}, ErrStaleView
	}
	s.Revision = max(s.Revision, want.Revision)
	c := s.nextInSync()
	c.Group = want.Group
	c.Skipped = slices.Sorted(slices.Values(want.Skipped))
	c.Primary = want.Primary
	c.Versions = want.Versions
	c.Epoch = want.Epoch
	c.FirstOrderNum = want.FirstOrderNum
	c.MayCreate = false
	c.InSync = nil
	c.Unregistered = nil
	for _, m := range want.InSync {
		r, ok := want.Locate(m)
		if !ok {
			r = s.lastRegistration(m)
		}
		c.add(r)
	}
	if want.ShardMap.Version > s.ShardMap.Version {
		c.ShardMap = want.ShardMap
	}
	return c, nil
}
