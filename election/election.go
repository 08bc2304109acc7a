// Package election provides the [Store] in which replicas elect their primary, and in which clients
// find it. The Store holds a small record for each group, and none of the service's state.
//
// Most programs do not import this package: a target such as etcd://127.0.0.1:2379/greeter makes
// replica.New connect to etcd itself. To choose the etcd client or another kind of store, create a
// Store, and give it to the replicas and to their clients:
//
//	client, err := election.Dial([]string{"127.0.0.1:2379"}, tlsConfig, "greeter", password)
//	store := election.NewEtcdStore(client, election.WithPrefix("/shop/"))
//
//	r, err := replica.New(ctx, "greeter", kind, replica.WithStore(store))
//	options := interceptor.DialOptions(transport.WithStore(store))
//
// Package election/kubernetes provides a Store in the Kubernetes API, and package election/memory
// one for tests in virtual time.
//
// # How a primary is elected
//
// The rest of this package serves the library and its tools, and is unstable.
// [Store.Open] returns the [Election] of one group, which elects at most one primary per epoch and
// durably records which replicas are eligible. Epochs of different groups are not comparable.
//
// Package [record] defines what is stored for a group and the rules for changing it. An [Election]
// applies those rules to a [Backend], which offers only compare-and-swap and leases. In etcd, each
// group has these keys under /understudy/<group>/ (see [WithPrefix]):
//
//	record           the group's record, as one JSON value
//	replicas/<name>  a live replica's registration, under a lease
//
// A replica registers, then either creates the group or waits for the primary to add it to the
// in-sync set. When the primary fails, the in-sync replicas campaign:
//
//	e := store.Open("greeter", election.Config{})
//	self, err := e.Register(ctx, me, election.Member{})
//	epoch, err := e.Create(ctx, group, self)            // ErrExists: join the group instead
//	state, err := e.Read(ctx)
//	epoch, err = e.Elect(ctx, self, state.Epoch, false) // ErrElectionLost: another replica won
//
// A registration lease is only a liveness hint. Safety depends on the epoch that every message
// carries and on the primary's lease, which its backups or a read of the record renew.
//
// One conformance suite checks the three implementations against the same contract.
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
	//
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	Member = record.Member
	// A Replica is a registered member with its addresses and capabilities.
	//
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	Replica = record.Replica
	// A Group holds a group's identity and settings.
	//
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	Group = record.Group
	// A State is a linearizable view of a group at one revision.
	//
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	State = record.State
	// A Watermark is a position that one member's journal has reached.
	//
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	Watermark = record.Watermark
	// A ShardMap assigns the slots of a sharded service to groups.
	//
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	ShardMap = record.ShardMap
	// A MalformedError reports a key in the store whose value cannot be decoded.
	//
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	MalformedError = record.MalformedError
	// An InvalidError reports an invalid argument. Nothing was written to the store.
	//
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	InvalidError = record.InvalidError
)

// Limits of a sharded service.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
const (
	// Slots is the number of slots into which a sharded service divides its keys.
	Slots = record.Slots
	// MaxShards is the maximum number of groups in a [ShardMap].
	MaxShards = record.MaxShards
)

// ValidName returns an *InvalidError unless name is a valid replica or group name: 1 to 128 bytes
// of printable UTF-8 without '/', '?', '#' or '%', which are reserved in target URLs.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func ValidName(name string) error { return record.ValidName(name) }

// ParseEntryID returns the order number in the ID of a poison entry (one that crashes replicas),
// such as 42 for "call-42-9f3a61c0". It returns an *InvalidError if id has another form.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func ParseEntryID(id string) (orderNum uint64, err error) { return record.ParseEntryID(id) }

// An Election is one process's handle to a group's record in the store. Its methods are safe for
// concurrent use.
//
// While the store is unavailable, a method may block until its context is done. An error that
// satisfies [IsUnknown] means that the transaction may have committed or may commit later; each
// method describes how to resolve this. After any other error the transaction never commits.
// A transaction with an unknown outcome cannot commit after any later one of the group has.
//
// The functions of the same names in package [record] specify what each transaction changes and
// when it is rejected.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Election interface {
	// Read returns a linearizable view. A malformed registration or shard map is logged and
	// omitted. A malformed record results in a *MalformedError, here and in every transaction.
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

	// AllowCreate sets State.MayCreate until the group is created. It is idempotent; retry it after
	// an unknown outcome.
	AllowCreate(ctx context.Context) error

	// Create creates or replaces the group, with self as its primary, and returns the first epoch.
	// It returns ErrNotRegistered if the lease of self has expired.
	//
	// After an unknown outcome, call Read: the group was created if State.Group equals g.
	Create(ctx context.Context, g Group, self Registration) (epoch uint64, err error)

	// Elect makes self the primary if the epoch is still seen, and returns the new epoch. It
	// returns ErrNotRegistered if the lease of self has expired; see Registration.
	//
	// After an unknown outcome, call Read. Barring a later election, the transaction has committed
	// if and only if self is the primary of an epoch above seen. Otherwise it may still commit.
	// Retrying with the same seen is safe: at most one attempt commits. Read again on
	// ErrElectionLost. A [Cursor] saves a request.
	Elect(ctx context.Context, self Registration, seen uint64, keepFormer bool) (epoch uint64, err error)

	// AddInSync adds m to the in-sync set if epoch is current. It is idempotent.
	//
	// After an unknown outcome, treat m as in sync until RemoveInSync(m) has succeeded.
	AddInSync(ctx context.Context, epoch uint64, m Member) error

	// RemoveInSync removes exactly the given incarnations from the in-sync set, all at once, if
	// epoch is current. After an unknown outcome, treat them as in sync; see AddInSync. A [Cursor]
	// saves a request.
	RemoveInSync(ctx context.Context, epoch uint64, members ...Member) error

	// Handover makes `to` the primary and returns the new epoch. It takes one request if the record
	// has not changed since this handle's last Read. After ErrStaleView, read again and retry.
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

	// SetWatermark replaces State.Watermark without changing Epoch or InSyncRevision. Retry it
	// after an unknown outcome.
	SetWatermark(ctx context.Context, w Watermark) error

	// Configure applies a setting, such as record.Forced, to State.Group. It increases
	// InSyncRevision even if the value does not change. After ErrStaleView or an unknown outcome,
	// call Read and retry.
	Configure(ctx context.Context, seen State, setting record.Setting) error

	// SetShardMap replaces State.ShardMap without changing Epoch or InSyncRevision. After an
	// unknown outcome, call Read.
	SetShardMap(ctx context.Context, m ShardMap) error

	// Repair replaces seen, the contents of a store that was rolled back or emptied, with want. The
	// caller must know that want is the group's latest record. After an unknown outcome, call Read
	// and retry if necessary.
	Repair(ctx context.Context, seen, want State) error

	// Watch sends the current State, even if there is no group, and then one per change. It closes
	// the channel when ctx is done. A slow receiver may miss intermediate states but never the
	// latest. Watch survives compaction and reconnects. It sends nothing while the store is
	// unavailable or holds a malformed record, so a State may be outdated. Revisions decrease only
	// if the store was rolled back.
	Watch(ctx context.Context) <-chan State
}

// A Registration advertises one live replica. Its methods are safe for concurrent use.
//
// If the lease expires, for example during a store outage or a process pause, the same incarnation
// is registered again automatically, with backoff. Until then Create and Elect return
// ErrNotRegistered.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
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
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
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
	// ErrClosed means that the registration was closed.
	ErrClosed = errors.New("election: registration closed")
)

// Errors that show a wrong configuration of the store.
var (
	// ErrAccessDenied means that a request failed because of the credentials or their permissions.
	ErrAccessDenied = errors.New("election: the store denied access")
	// ErrUnsupported means that the server implements only a part of the etcd API.
	ErrUnsupported = errors.New("election: the store lacks etcd's transactions; kine is not supported, use etcd")
)

// A NameTakenError reports that another incarnation is registered under the name.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type NameTakenError struct {
	Holder Replica

	since int64 // the ModRevision of the holder's key in etcd
}

func (e *NameTakenError) Error() string {
	return fmt.Sprintf("election: the name %q is taken by %v at %q; give each replica a unique name "+
		"(replica.WithName)", e.Holder.Name, e.Holder.Member, e.Holder.Addr)
}

// An UnknownOutcomeError reports that a transaction may have committed or may commit later.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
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
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func IsUnknown(err error) bool {
	var unknown *UnknownOutcomeError
	return errors.As(err, &unknown)
}
