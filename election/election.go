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
	"context"
	"errors"
	"fmt"

	"github.com/understudy-rpc/understudy/election/record"
)

// The types that describe a group are defined in package [record].
type (
	// A Member is one incarnation of a replica.
	Member = record.Member
	// A Replica is a registered member with its addresses and capabilities.
	Replica = record.Replica
	// A Group holds a group's identity and settings.
	Group = record.Group
	// A State is a linearizable view of a group at one revision.
	State = record.State
	// A Watermark is a position that one member's journal has reached.
	Watermark = record.Watermark
	// A ShardMap assigns the slots of a sharded service to groups.
	ShardMap = record.ShardMap
	// A MalformedError reports a key in the store whose value cannot be decoded.
	MalformedError = record.MalformedError
	// An InvalidError reports an invalid argument. No request was sent to the store.
	InvalidError = record.InvalidError
)

const (
	// Slots is the number of slots into which a sharded service divides its keys.
	Slots = record.Slots
	// MaxShards is the maximum number of groups in a [ShardMap].
	MaxShards = record.MaxShards
)

// ValidName returns an *InvalidError unless name is a valid replica or group name: 1 to 128 bytes
// of printable UTF-8 without '/', '?', '#' or '%', which are reserved in target URLs.
func ValidName(name string) error { return record.ValidName(name) }

// ParseEntryID returns the order number in the ID of a poison entry (one that crashes replicas),
// such as 42 for "call-42-9f3a61c0". It returns an *InvalidError if id has another form.
func ParseEntryID(id string) (orderNum uint64, err error) { return record.ParseEntryID(id) }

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
	ErrExists = record.ErrExists
	// ErrElectionLost means that the epoch passed to Elect is no longer current.
	ErrElectionLost = record.ErrElectionLost
	// ErrNotInSync means that the incarnation is not in the in-sync set.
	ErrNotInSync = record.ErrNotInSync
	// ErrNotRegistered means that the incarnation has no live registration.
	ErrNotRegistered = record.ErrNotRegistered
	// ErrStaleView means that the group has changed since the given State was read.
	ErrStaleView = record.ErrStaleView
	// ErrDeposed means that the caller's epoch is no longer current.
	ErrDeposed = record.ErrDeposed
	// ErrPrimary means that the operation does not apply to the current primary.
	ErrPrimary = record.ErrPrimary
	// ErrAlive means that the group cannot be replaced because an in-sync member is registered.
	ErrAlive = record.ErrAlive
	// ErrOutdated is wrapped by an error that lists the replicas blocking a protocol upgrade.
	ErrOutdated = record.ErrOutdated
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
