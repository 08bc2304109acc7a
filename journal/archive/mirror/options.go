package mirror

import (
	"log/slog"
	"time"

	"filippo.io/age"

	"github.com/understudy-rpc/understudy/replica"
)

// An Option configures [Run] and [Export].
type Option func(*options)

type options struct {
	replica    []replica.Option
	identities []age.Identity
	accepted   uint64
	interval   time.Duration
	history    time.Duration
	log        *slog.Logger
	onStatus   func(Status)

	excludedTables, excludedHistory []string

	ignoreMoves bool
}

const defaultInterval = time.Second

// newOptions applies opts to the defaults.
func newOptions(opts []Option) options {
	o := options{interval: defaultInterval, log: slog.Default(), onStatus: func(Status) {}}
	for _, opt := range opts {
		opt(&o)
	}
	return o
}

// WithReplicaOptions passes the options that determine how the replicas execute a call: the
// version, the shard, the keys and other method options, and the replicated interceptors. If the
// replicas run server.Main, they also have replica.WithStockClients and replica.WithPrincipal. Do
// not pass a store, a journal or a listener.
func WithReplicaOptions(opts ...replica.Option) Option {
	return func(o *options) { o.replica = append(o.replica, opts...) }
}

// WithIdentities supplies the private keys of an encrypted archive; see archive.WithRecipients.
func WithIdentities(identities ...age.Identity) Option {
	return func(o *options) { o.identities = append(o.identities, identities...) }
}

// WithAcceptedGroup allows the mirror to reset its sink from the group with the given ID, which a
// restore has created. By default a restore makes [Run] fail with an error that has the ID in
// hexadecimal.
func WithAcceptedGroup(id uint64) Option { return func(o *options) { o.accepted = id } }

// WithInterval sets the time between two polls of the archive, which must be positive. The default
// is 1 s. Each poll makes three listings, one of them of up to an hour of segments.
func WithInterval(d time.Duration) Option { return func(o *options) { o.interval = d } }

// WithHistory makes an empty sink start at a base that is at least d old, or else at the oldest
// base of the newest timeline. The sink then receives the changes since that base, for which the
// mirror needs the releases that have made them. By default an empty sink starts at the newest
// base. So does a sink whose position is deleted while the mirror runs, whatever d is.
func WithHistory(d time.Duration) Option { return func(o *options) { o.history = d } }

// ExcludeTables keeps the named tables and topics from the sink. The sink deletes the rows that it
// has of them, and keeps their history. If a later call of [Run] includes a table again, the sink
// receives its current rows. Run fails if the release does not declare one of the names.
func ExcludeTables(names ...string) Option {
	return func(o *options) { o.excludedTables = append(o.excludedTables, names...) }
}

// ExcludeHistory makes the sink store only the current rows of the named tables and topics. The
// sink keeps the history that it already has. [Run] fails if the release does not declare one of
// the names.
func ExcludeHistory(names ...string) Option {
	return func(o *options) { o.excludedHistory = append(o.excludedHistory, names...) }
}

// IgnoreMoves lets [Export] write a point of a shard that precedes a move of slots. Such a file is
// good for reading rows, but not for a restore; see archive.ExportOptions.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func IgnoreMoves() Option { return func(o *options) { o.ignoreMoves = true } }

// WithLogger sets the logger. The default is slog.Default.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func WithLogger(log *slog.Logger) Option { return func(o *options) { o.log = log } }

// WithStatusHook calls f after each commit and each poll. The mirror waits for f to return.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func WithStatusHook(f func(Status)) Option { return func(o *options) { o.onStatus = f } }

// Status describes a running mirror. Its counters start at 0 in each call of [Run].
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Status struct {
	Position Position // of the sink
	// Polled is the start of the last poll that has delivered everything in the archive, or zero.
	// Polled also falls behind while the mirror is slower than the group.
	Polled time.Time
	Err    error // of the last poll

	Resets     int // apart from the filling of an empty sink
	Unverified int // executed entries that had no checksum, apart from those that the sink already had
}
