// Package election elects at most one primary per epoch and durably records which replicas are
// eligible.
//
// An epoch number is the revision of the transaction that started the epoch, so it keeps increasing
// across restarts. Each group has these keys under /understudy/<group>/ (see [WithPrefix]):
//
//	key              content                             written by
//	id               the Group record                    Create, SetForced, the in-sync changes
//	primary          the primary; ModRevision = epoch    Create, Elect, Handover
//	insync/<name>    a member eligible for election      Create, Elect, AddInSync, RemoveInSync, Handover
//	address/<name>   that member's last registration     the same transactions
//	replicas/<name>  a live replica's address (leased)   Register
//	skip/<entry>     a poison entry to skip              Skip
//	skipfence        empty; fences delayed writes        Skip
//	watermark        how far one journal is durable      SetWatermark
//	shardmap         the ShardMap of a sharded service   SetShardMap
//
// Repair rewrites the unleased keys in a store that was rolled back or emptied. The value of
// `primary` then holds the preserved epoch, and an offset that is added to all of etcd's revisions
// from then on, so that the group's revisions and epochs keep increasing.
//
// A replica registers, then either creates the group or waits for the primary to add it to the
// in-sync set. When the primary fails, the in-sync replicas campaign:
//
//	e := election.NewEtcd(client, "greeter")
//	self, err := e.Register(ctx, me, election.Member{})
//	epoch, err := e.Create(ctx, group, self)            // ErrExists: join the group instead
//	state, err := e.Read(ctx)
//	epoch, err = e.Elect(ctx, self, state.Epoch, false) // ErrElectionLost: another replica won
//
// A registration lease is only a liveness hint. Safety depends on the epoch that every message
// carries and on the primary's lease, which its backups or a read of `primary` renew.
//
// [NewEtcd] is the default implementation. Package kubernetes uses the Kubernetes API instead, and
// package memory is for tests in virtual time. Package electiontest checks all three against the
// same contract. Epochs of different groups are not comparable.
package election

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/understudy-rpc/understudy/internal/timeouts"
)

// A Member is one incarnation of a replica. The name persists across restarts, and each start is a
// new incarnation. The zero value means no member.
type Member struct {
	// Name must satisfy ValidName.
	Name string
	// Incarnation is a random, nonzero number chosen at each start.
	Incarnation uint64
}

// IsZero reports whether m is the zero Member.
func (m Member) IsZero() bool { return m == Member{} }

// String returns name#incarnation, with the incarnation in hexadecimal, or "none" if m is zero.
func (m Member) String() string {
	if m.IsZero() {
		return "none"
	}
	return m.Name + "#" + strconv.FormatUint(m.Incarnation, 16)
}

// Validate returns an *InvalidError if the name is invalid or the incarnation is 0.
func (m Member) Validate() error {
	if err := ValidName(m.Name); err != nil {
		return err
	}
	if m.Incarnation == 0 {
		return &InvalidError{Field: "incarnation", Reason: "is 0"}
	}
	return nil
}

// A Replica is a registered member with its addresses and capabilities.
type Replica struct {
	Member
	// Addr is the host:port that clients dial. Never empty.
	Addr string
	// PeerAddr is the host:port that other replicas dial.
	PeerAddr string
	// Host identifies the machine and network namespace, which is the scope of a loopback address.
	// It has at most 128 bytes and is empty if unknown.
	Host string
	// RecoveredFrom is the earlier incarnation whose state the replica recovered from disk, or 0.
	// The replica inherits that incarnation's eligibility for election.
	RecoveredFrom uint64
	// Passive is set if the replica does not execute requests as a backup. Such a replica is
	// elected only as a last resort.
	Passive bool
	// Versions is a comma-separated list of the replica's service version and the versions that
	// behave identically. At most 1024 bytes.
	Versions string
	// Protocol is the newest protocol version that the replica supports, or 0 if unknown. The
	// replica also supports the preceding version.
	Protocol uint32
}

// Is reports whether r is m or has recovered m's state from disk.
func (r Replica) Is(m Member) bool {
	return r.Name == m.Name &&
		(r.Incarnation == m.Incarnation || r.RecoveredFrom != 0 && r.RecoveredFrom == m.Incarnation)
}

// Validate returns an *InvalidError unless r can be registered.
func (r Replica) Validate() error {
	if err := r.Member.Validate(); err != nil {
		return err
	}
	if r.Addr == "" {
		return &InvalidError{Field: "address", Reason: "is empty"}
	}
	if err := validText("address", r.Addr, maxAddr); err != nil {
		return err
	}
	if err := validText("host", r.Host, maxName); err != nil {
		return err
	}
	if err := validText("versions", r.Versions, maxVersions); err != nil {
		return err
	}
	return validText("peer address", r.PeerAddr, maxAddr)
}

// A Group holds the settings chosen when a group is created. Only Handover and SetForced change it.
type Group struct {
	// ID is random and nonzero. A different ID under the same name means the group was re-created.
	ID uint64
	// Protocol is the active protocol version, or 0 if none is recorded. Handover can raise it.
	Protocol uint32
	// Level is the replication level. Handover can change it. At most 128 bytes.
	Level string
	// FailureTimeout is how long a replica may be silent before it counts as failed: 100 ms to
	// 30 s, or 0 for the default. Handover can change it.
	FailureTimeout time.Duration
	// Durability is the journal durability required of each replica, if any. At most 128 bytes.
	Durability string
	// Replaces lists up to 16 earlier groups of this name that an operator replaced, discarding
	// their state. It holds comma-separated hexadecimal IDs, newest first.
	Replaces string
	// Recovered reports whether the group started from its predecessor's journal, and therefore
	// kept that group's state and sessions.
	Recovered bool
	// Reserved marks a placeholder without state or replicas. It keeps starting replicas from
	// creating an empty group while an operator restores a snapshot.
	Reserved bool
	// Development reports whether the group's state is disposable: any other development group of
	// the same name may take its place.
	Development bool
	// Forced reports whether a forced recovery is incomplete. The log may then lack acknowledged
	// entries, so a primary must suspend the group's slots before it serves.
	Forced bool
}

// maxReplaces is the maximum number of IDs in Group.Replaces.
const maxReplaces = 16

// Raised returns g with Level, Protocol and FailureTimeout overridden by the nonzero values in by.
func (g Group) Raised(by Group) Group {
	g.Level, g.Protocol = cmp.Or(by.Level, g.Level), cmp.Or(by.Protocol, g.Protocol)
	g.FailureTimeout = cmp.Or(by.FailureTimeout, g.FailureTimeout)
	return g
}

// Replacing returns g marked as the replacement of the group with the given ID. If record describes
// that group, g also inherits its Replaces list.
func (g Group) Replacing(id uint64, record Group) Group {
	ids := []string{encodeHex(id)}
	if record.ID == id && record.Replaces != "" {
		ids = append(ids, strings.Split(record.Replaces, ",")...)
	}
	g.Replaces = strings.Join(ids[:min(len(ids), maxReplaces)], ",")
	return g
}

// HasReplaced reports whether g.Replaces contains id.
func (g Group) HasReplaced(id uint64) bool {
	return g.Replaces != "" && slices.Contains(strings.Split(g.Replaces, ","), encodeHex(id))
}

// IsZero reports whether there is no group.
func (g Group) IsZero() bool { return g == Group{} }

// Validate returns an *InvalidError unless a group can be created with g.
func (g Group) Validate() error {
	if g.ID == 0 {
		return &InvalidError{Field: "group id", Reason: "is 0"}
	}
	if err := g.validateSettings(); err != nil {
		return err
	}
	if err := validText("durability", g.Durability, maxName); err != nil || g.Replaces == "" {
		return err
	}
	replaces := strings.Split(g.Replaces, ",")
	if len(replaces) > maxReplaces {
		return &InvalidError{Field: "replaced groups",
			Reason: fmt.Sprintf("got %d, at most %d are allowed", len(replaces), maxReplaces)}
	}
	for _, id := range replaces {
		if n, err := decodeHex(id); err != nil || n == 0 || n == g.ID {
			return &InvalidError{Field: "replaced group", Reason: fmt.Sprintf("%.40q is not another group's ID", id)}
		}
	}
	return nil
}

// validateSettings checks the fields that a handover can change.
func (g Group) validateSettings() error {
	if err := timeouts.Check(g.FailureTimeout); err != nil && g.FailureTimeout != 0 {
		return &InvalidError{Field: "failure timeout", Reason: err.Error()}
	}
	return validText("level", g.Level, maxName)
}

// A State is a linearizable view of a group at one revision. The caller owns it.
type State struct {
	// Revision is the store revision of this view. It decreases only if the store was replaced or
	// restored from a backup.
	Revision int64
	// Group is zero when the group doesn't exist yet.
	Group Group
	// Primary is zero when there is none.
	Primary Member
	// Epoch is the ModRevision of `primary`, unless Repair has set it; 0 when there is none.
	Epoch uint64
	// FirstOrderNum is the epoch's first order number as set by Handover, or 0 after an election.
	FirstOrderNum uint64
	// Versions is the primary's Replica.Versions.
	Versions string
	// InSyncRevision is the ModRevision of `id`, or 0 if there is no group. It increases with every
	// AddInSync, RemoveInSync, Handover and SetForced.
	InSyncRevision int64
	// InSync lists the primary and the members eligible for election, sorted by name.
	InSync []Member
	// Replicas lists the replicas with a live registration, sorted by name.
	Replicas []Replica
	// Unregistered lists the last registrations of the in-sync members that have no live one,
	// sorted by name. Such a member may have stopped, or may be serving without access to the
	// store.
	Unregistered []Replica
	// Skipped lists the IDs of the entries that replicas must not execute, sorted. See
	// Election.Skip.
	Skipped []string
	// Watermark records how far one member's journal is known to be durable, or is zero. That
	// member may no longer be in sync.
	Watermark Watermark
	// ShardMap is zero unless this is the name of a sharded service. A malformed map is omitted.
	ShardMap ShardMap `json:",omitzero"`
	// StoreError, if not nil, explains why the store is considered stale; the other fields then
	// hold the last valid view. It is set by wrappers that detect rollbacks, never by this package.
	StoreError error

	offset int64 // the revisions above minus those of etcd
}

// IsDown reports whether the group exists but no registered replica is eligible for election.
// Members that cannot reach the store may still be serving; see Unregistered.
func (s State) IsDown() bool {
	return !s.Group.IsZero() && !slices.ContainsFunc(s.Replicas, s.Eligible)
}

// Eligible reports whether r can be elected: it is in sync, or has recovered the state of an
// in-sync member.
func (s State) Eligible(r Replica) bool { return slices.ContainsFunc(s.InSync, r.Is) }

// CheckHandover checks the preconditions of Election.Handover against s, without accessing the
// store.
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
	case s.Epoch == 0:
		return ErrDeposed
	case to == s.Primary:
		return ErrPrimary
	case !s.IsInSync(to):
		return ErrNotInSync
	case !ok || r.Member != to:
		return ErrNotRegistered
	}
	return s.checkProtocol(raise.Protocol)
}

// maxRevision bounds the revision that Repair accepts, so that adding the offset cannot overflow.
const maxRevision = 1 << 62

// CheckRepair returns an *InvalidError unless Repair may replace s with want: a valid record of the
// same group, if s has one, in the same or a later epoch.
func (s State) CheckRepair(want State) error {
	for _, m := range want.InSync {
		if err := m.Validate(); err != nil {
			return err
		}
	}
	switch {
	case !s.Group.IsZero() && want.Group.ID != s.Group.ID,
		want.Epoch < s.Epoch, want.Epoch == s.Epoch && want.Primary != s.Primary:
		return &InvalidError{Field: "record", Reason: "does not follow the one in the store"}
	case !want.IsInSync(want.Primary), want.Epoch > uint64(max(want.Revision, 0)):
		return &InvalidError{Field: "record", Reason: "is inconsistent"}
	case want.Revision > maxRevision:
		return &InvalidError{Field: "revision", Reason: "is too large"}
	case !want.ShardMap.IsZero():
		if err := want.ShardMap.Validate(); err != nil {
			return err
		}
	}
	return cmp.Or(want.Group.Validate(), validText("versions", want.Versions, maxVersions))
}

// checkProtocol returns ErrOutdated unless every in-sync or registered replica is known to support
// the protocol version.
func (s State) checkProtocol(protocol uint32) error {
	if protocol == 0 {
		return nil
	}
	var old []string
	for _, r := range s.Replicas {
		if r.Protocol < protocol {
			old = append(old, r.Name)
		}
	}
	for _, m := range s.InSync {
		if r, ok := s.Replica(m.Name); !ok || r.Member != m {
			old = append(old, m.Name)
		}
	}
	if old == nil {
		return nil
	}
	return fmt.Errorf("%w %d or are not registered: %s", ErrOutdated, protocol, strings.Join(old, ", "))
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

// An Election is one process's handle to a group's record in the store. Its methods are safe for
// concurrent use.
//
// While the store is unavailable, a method may block until its context is done. An error that
// satisfies [IsUnknown] means that the transaction may have committed or may commit later; each
// method describes how to resolve this. After any other error the transaction never commits.
type Election interface {
	// Read returns a linearizable view. Malformed keys under replicas/ are logged and omitted. Any
	// other malformed key results in a *MalformedError.
	Read(ctx context.Context) (State, error)

	// Primary returns the primary and its epoch, or zero values if there is no group. The read is
	// linearizable, so a primary can renew its lease from the time the call started. It reads one
	// key and is cheap enough to call every 250 ms.
	Primary(ctx context.Context) (primary Member, epoch uint64, err error)

	// Register publishes r under a lease that is renewed until the registration is closed or lost;
	// ctx bounds only the call. If another incarnation holds the name, Register returns a
	// *NameTakenError. To take the name from a holder known to be dead, pass it as displaces: it is
	// then replaced atomically and its registration is lost. The same incarnation may register
	// again, for example after an unknown outcome; the newest registration wins.
	Register(ctx context.Context, r Replica, displaces Member) (Registration, error)

	// Create atomically creates the group with self as its primary and only in-sync member, and
	// returns the first epoch. If a group exists, Create returns ErrExists, unless g.Replaces
	// starts with its ID. In that case g replaces it, or Create returns ErrAlive if an in-sync
	// member is still registered. It returns ErrNotRegistered if the lease of self has expired.
	//
	// After an unknown outcome, call Read: the group was created if State.Group equals g.
	Create(ctx context.Context, g Group, self Registration) (epoch uint64, err error)

	// Elect atomically makes self the primary, removes the former primary from the in-sync set
	// unless keepFormer is set, and returns the new epoch. If self is eligible only through
	// Replica.RecoveredFrom, it replaces that incarnation in the set and removes no other member,
	// because the others may also recover and must be consulted.
	//
	// Elect returns ErrElectionLost if the epoch differs from seen or there is no group,
	// ErrNotInSync if self is not eligible, ErrNotRegistered if the lease of self has expired (see
	// Registration), and ErrPrimary if self is already the primary.
	//
	// After an unknown outcome, call Read. Barring a later election, the transaction has committed
	// if and only if self is the primary of an epoch above seen. Otherwise it may still commit.
	// Retrying with the same seen is safe: at most one attempt commits. Read again on
	// ErrElectionLost.
	Elect(ctx context.Context, self Registration, seen uint64, keepFormer bool) (epoch uint64, err error)

	// AddInSync adds m to the in-sync set, replacing any other incarnation of its name. It is
	// idempotent. It returns ErrDeposed if epoch is not current and ErrNotRegistered if m is not
	// registered.
	//
	// After an unknown outcome the transaction can commit until the next successful AddInSync or
	// RemoveInSync of any member. Treat m as in sync until RemoveInSync(m) has succeeded.
	AddInSync(ctx context.Context, epoch uint64, m Member) error

	// RemoveInSync removes exactly the incarnation m from the in-sync set, if present. It returns
	// ErrDeposed if epoch is not current and ErrPrimary if m is the primary. After an unknown
	// outcome, treat m as in sync; see AddInSync.
	RemoveInSync(ctx context.Context, epoch uint64, m Member) error

	// Handover makes `to` the primary in one transaction, without a prior read, and returns the new
	// epoch. first is that epoch's first order number and must not be 0. The former primary stays
	// in sync unless removeFormer is set. A nonzero Level, Protocol or FailureTimeout in raise
	// replaces the group's.
	//
	// Handover returns ErrDeposed if the epoch has changed since seen, and ErrStaleView if the
	// in-sync set or the successor's registration has (read again and retry). An unsuitable
	// successor results in ErrNotInSync, ErrNotRegistered or ErrPrimary, and an unsupported
	// protocol in ErrOutdated.
	//
	// To resolve an unknown outcome, call AddInSync or RemoveInSync in the same epoch. If that
	// succeeds, the handover never commits. ErrDeposed means that the handover or an election did.
	Handover(
		ctx context.Context, seen State, to Member, first uint64, removeFormer bool, raise Group,
	) (epoch uint64, err error)

	// Skip adds entry, the ID of a log entry that crashes replicas (they log this ID), to
	// State.Skipped, or removes it if skip is false. Do not add an entry that the group has already
	// executed, or remove one that it has already skipped: replaying the log would then produce a
	// different state. The group need not exist. A malformed ID is an *InvalidError. Skip is
	// idempotent; retry it after an unknown outcome.
	Skip(ctx context.Context, entry string, skip bool) error

	// SetWatermark replaces State.Watermark without changing Epoch or InSyncRevision. It returns
	// ErrNotInSync unless w.Member is in sync. Retry it after an unknown outcome.
	SetWatermark(ctx context.Context, w Watermark) error

	// SetForced sets Group.Forced and increases InSyncRevision, even if the value does not change,
	// so that a delayed earlier call cannot commit. It returns ErrStaleView if there is no group,
	// or if Epoch or InSyncRevision has changed since seen. After an unknown outcome, call Read and
	// retry.
	SetForced(ctx context.Context, seen State, forced bool) error

	// SetShardMap replaces State.ShardMap without changing Epoch or InSyncRevision. The group need
	// not exist, and replacing the group keeps the map. It returns ErrStaleView unless m.Version is
	// one more than the stored version, and the errors of ShardMap.Validate. After an unknown
	// outcome, call Read.
	SetShardMap(ctx context.Context, m ShardMap) error

	// Repair atomically replaces seen, the contents of a store that was rolled back or emptied,
	// with the Group, Primary, Epoch, FirstOrderNum, Versions, InSync and Skipped of want. The new
	// InSyncRevision, and all later revisions and epochs of the group, exceed want.Revision. The
	// caller must know that want is the group's latest record. Repair also writes want.ShardMap if
	// its version is higher than that of seen.
	//
	// It returns ErrStaleView if Epoch or InSyncRevision has changed since seen, and the errors of
	// State.CheckRepair. After an unknown outcome, call Read and retry if necessary.
	Repair(ctx context.Context, seen, want State) error

	// Watch sends the current State, even if there is no group, and then one per change. It closes
	// the channel when ctx is done. A slow receiver may miss intermediate states but never the
	// latest. Watch survives compaction and reconnects. It sends nothing while the store is
	// unavailable or holds a malformed key, so a State may be outdated. Revisions decrease only if
	// the store was rolled back.
	Watch(ctx context.Context) <-chan State
}

// A Registration advertises one live replica. Its methods are safe for concurrent use.
//
// If the lease expires, for example during a store outage or a process pause, the same incarnation
// is registered again automatically, with backoff. Until then Create and Elect return
// ErrNotRegistered.
type Registration interface {
	// Replica returns the registered replica.
	Replica() Replica
	// Lost is closed when the registration ends permanently, because it was closed or a later
	// incarnation took the name. If a restored store contains an older holder of the name, the
	// registration waits for that lease to expire instead.
	Lost() <-chan struct{}
	// Err returns nil until Lost is closed, and then a *NameTakenError or ErrClosed.
	Err() error
	// Close revokes the lease and stops renewing it. If revocation fails or ctx is done, Close
	// returns an error and leaves the lease to expire. Later calls return nil.
	Close(ctx context.Context) error
}

// Errors returned by an Election. Test for them with errors.Is.
var (
	// ErrExists means that the group has already been created.
	ErrExists = errors.New("election: group already exists")
	// ErrElectionLost means that the epoch passed to Elect is no longer current.
	ErrElectionLost = errors.New("election: lost: the primary has changed")
	// ErrNotInSync means that the incarnation is not in the in-sync set.
	ErrNotInSync = errors.New("election: not in sync")
	// ErrNotRegistered means that the incarnation has no live registration.
	ErrNotRegistered = errors.New("election: not registered")
	// ErrStaleView means that the group has changed since the given State was read.
	ErrStaleView = errors.New("election: stale view: the in-sync set or a registration has changed")
	// ErrDeposed means that the caller's epoch is no longer current.
	ErrDeposed = errors.New("election: deposed: the epoch has ended")
	// ErrPrimary means that the operation does not apply to the current primary.
	ErrPrimary = errors.New("election: member is the primary")
	// ErrAlive means that the group cannot be replaced because an in-sync member is registered.
	ErrAlive = errors.New("election: the group is alive: an in-sync replica is registered")
	// ErrOutdated is wrapped by an error that lists the replicas blocking a protocol upgrade.
	ErrOutdated = errors.New("election: replicas do not support protocol")
	// ErrAccessDenied means that Read failed because of the credentials or their permissions.
	ErrAccessDenied = errors.New("election: the store denied access")
	// ErrUnsupported means that the server implements only a part of the etcd API.
	ErrUnsupported = errors.New("election: the store lacks etcd's transactions; kine is not supported, use etcd")
	// ErrClosed means that the registration was closed.
	ErrClosed = errors.New("election: registration closed")
)

// A NameTakenError reports that another incarnation is registered under the name.
type NameTakenError struct {
	Holder Replica

	since int64 // the ModRevision of the holder's key in etcd
}

func (e *NameTakenError) Error() string {
	return fmt.Sprintf("election: the name %q is taken by %v at %q; give each replica a unique name "+
		"(replica.WithName)", e.Holder.Name, e.Holder.Member, e.Holder.Addr)
}

// An UnknownOutcomeError reports that a transaction may have committed or may commit later.
type UnknownOutcomeError struct {
	// Op is the method that failed, in lower case.
	Op  string
	Err error
}

func (e *UnknownOutcomeError) Error() string {
	return fmt.Sprintf("election: %s: outcome unknown: %v", e.Op, e.Err)
}

// Unwrap returns the cause, such as a timeout or a lost connection.
func (e *UnknownOutcomeError) Unwrap() error { return e.Err }

// IsUnknown reports whether err is or wraps an *UnknownOutcomeError.
func IsUnknown(err error) bool {
	var unknown *UnknownOutcomeError
	return errors.As(err, &unknown)
}

// A MalformedError reports a key in the store whose value cannot be decoded.
type MalformedError struct {
	Key    string
	Reason string
}

func (e *MalformedError) Error() string {
	return fmt.Sprintf("election: malformed key %q: %s", e.Key, e.Reason)
}

// An InvalidError reports an invalid argument. No request was sent to the store.
type InvalidError struct {
	Field  string
	Reason string
}

func (e *InvalidError) Error() string {
	return fmt.Sprintf("election: invalid %s: %s", e.Field, e.Reason)
}

// Limits on stored fields, which bound the size of a read.
const (
	maxName     = 128  // bytes of a name
	maxAddr     = 512  // bytes of an address
	maxVersions = 1024 // bytes of the versions of a replica
)

// ValidName returns an *InvalidError unless name is a valid replica or group name: 1 to 128 bytes
// of printable UTF-8 without '/', '?', '#' or '%', which are reserved in target URLs.
func ValidName(name string) error {
	if name == "" {
		return &InvalidError{Field: "name", Reason: "is empty"}
	}
	if err := validText("name", name, maxName); err != nil {
		return err
	}
	if i := strings.IndexAny(name, "/?#%"); i >= 0 {
		return &InvalidError{Field: "name", Reason: fmt.Sprintf("contains %q", name[i])}
	}
	return nil
}

// validText checks a field that is printed, logged and stored.
func validText(field, s string, limit int) error {
	if len(s) > limit {
		return &InvalidError{Field: field, Reason: fmt.Sprintf("has %d bytes, at most %d are allowed", len(s), limit)}
	}
	if !utf8.ValidString(s) {
		return &InvalidError{Field: field, Reason: "is not UTF-8"}
	}
	for _, r := range s {
		if !unicode.IsPrint(r) {
			return &InvalidError{Field: field, Reason: fmt.Sprintf("contains unprintable character %q", r)}
		}
	}
	return nil
}
