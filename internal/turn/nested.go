package turn

import (
	"context"
	"time"

	"github.com/understudy-rpc/understudy/internal/logs"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// The types in this file connect the two halves of a call from one group to another. The replica
// keeps the sessions, tickets and outbox in its log, and package transport sends the calls.

// NestedCall is the part of an Effect that is specific to a call to another group.
type NestedCall interface {
	// Callee returns the connection that the handler used.
	Callee() Callee
	// IsReadOnly reports whether the method is known to be read-only. It does not connect.
	IsReadOnly() bool
	// Plan decides at the primary how to make the call. After an error nothing is sent.
	Plan(ctx context.Context, info EffectInfo) (Plan, error)
	// Route returns the call's route. Its Locate waits for IsDue, within the call's timeout.
	Route() Route
	// Open is Channel.Open, limited by the call's timeout.
	Open(ctx context.Context, ch Channel) (Session, error)
}

// Plan describes how to make a nested call. The zero value is a call that is safe to repeat.
type Plan struct {
	Tentative   bool           // the callee's method options are unknown; plan again once a channel is open
	NeedsTicket bool           // the callee must deduplicate the call
	MayWrite    bool           // an ordinary handler's call is unreplicated, and not known to be a read
	OneWay      *pb.OneWayCall // if set, add this call to the outbox instead of sending it
}

// UnknownSlot is the slot of a call that may have keys, which the sender cannot extract.
const UnknownSlot = -1

// A Route selects the group for the next ticket of one call. It is not safe for concurrent use.
type Route interface {
	// Locate returns the group and the call's slot. That is UnknownSlot, or another negative number
	// if the call has none. After an error nothing is sent.
	Locate(ctx context.Context) (to Callee, slot int, err error)
	// Redirect records that the group has answered Moved.
	Redirect(moved EffectResult)
	// IsDue reports whether the backoff after Redirect has ended.
	IsDue() bool
}

// A Callee is one ClientConn to a group. That of a sharded service provides another Callee for each
// shard. Callees are comparable, and their methods do not block unless they take a context.
type Callee interface {
	// Name returns the group's name.
	Name() string
	// GroupName returns the group's name in the store, which has no prefix.
	GroupName() string
	// Shard returns the same connection's Callee with the given Name, or nil.
	Shard(name string) Callee
	// Connect waits for the first record from the store, and reports whether the service is
	// sharded.
	Connect(ctx context.Context) (sharded bool, err error)
	// RouteOneWay returns the route of a call in the outbox.
	RouteOneWay(call *pb.OneWayCall) Route
	// Group returns the group's ID, or 0 if it is unknown or the group was replaced.
	Group() uint64
	// IsClosed reports whether the connection is closed.
	IsClosed() bool
	// SetDefaultLogger makes the connection log to a replica's logger, unless it has its own.
	SetDefaultLogger(log *logs.Logger)
	// Diagnose returns why the connection cannot reach the store or the primary of a group in use,
	// or nil if it knows of no obstacle.
	Diagnose(ctx context.Context) error
	// NewChannel resumes session s, or opens a session if s is zero. epoch is the calling group's.
	// The channel is closed when ctx ends.
	NewChannel(ctx context.Context, epoch uint64, s Session) Channel
}

// A Channel carries one session of the calling group's primary. When the session ends, the channel
// opens another.
type Channel interface {
	// Open waits until a session is open and returns it.
	Open(ctx context.Context) (Session, error)
	// HasSession reports whether s is still the channel's session.
	HasSession(s Session) bool
	// Reserve makes calls with later reservations wait until this one was sent or canceled.
	Reserve(s Session, seqNum uint64)
	// Unreserve cancels a reservation, if it exists.
	Unreserve(s Session, seqNum uint64)
	// Deliver sends calls[i] with tickets[i], to be executed in that order, and waits for all
	// results. The results are meaningless if the channel or its connection was closed meanwhile.
	Deliver(calls []*pb.OneWayCall, tickets []Ticket, resend ResendFunc) []EffectResult
}

// A ResendFunc is called when gRPC or an interceptor has rejected a call from the outbox. It
// returns the delay before the next attempt with the same ticket, or false to fail the call.
type ResendFunc func(call *pb.OneWayCall, err error) (delay time.Duration, ok bool)

// Session is a group's client session with another group. It is part of the caller's replicated
// state, so that the callee can deduplicate a call that a new primary retries.
type Session struct {
	Group, Number, Token uint64
	Nonce                [16]byte
}

// Ticket is the logged identity of a nested call, with the channel on which to send it.
type Ticket struct {
	Channel          Channel
	Session          Session
	SeqNum, LowWater uint64
	MaybeExecuted    bool // the call may have been sent on another channel
}

// Outgoing describes a nested call in flight, for deadlock detection.
type Outgoing struct {
	ID     string                  // of this call
	Parent string                  // of the nested call that the calling handler serves, or empty
	Target string                  // the called group's name
	Probe  func(*pb.DeadlockProbe) // sends a probe to the called group without blocking
}

// A Tracker records that a handler waits for a call, until done is called.
type Tracker func(call Outgoing) (done func())

type calleeKey struct{}

// WithCalleeQuery returns a context that makes the client interceptor store its Callee in *found
// instead of sending the call. gRPC offers no other path from a ClientConn to its interceptors.
func WithCalleeQuery(ctx context.Context, found *Callee) context.Context {
	return context.WithValue(ctx, calleeKey{}, found)
}

// CalleeQuery returns the argument of WithCalleeQuery, or nil.
func CalleeQuery(ctx context.Context) *Callee {
	found, _ := ctx.Value(calleeKey{}).(*Callee)
	return found
}
