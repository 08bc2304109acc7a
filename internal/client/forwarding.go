package client

import (
	"context"
	"slices"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// ForwardingStore is the election store of a replica that forwards the calls of stock clients.
// Passing one to transport.WithStore selects forwarding sessions, which have no public option.
type ForwardingStore struct {
	election.Store
	Local *LocalReplica
}

// A LocalReplica is the replica in whose process a forwarding session runs.
type LocalReplica struct {
	Group, Name string
	// Attach replaces the RPC of the session stream to that replica. The stream ends with ctx.
	Attach func(ctx context.Context) wire.SessionStream
}

// SetLocal records that the link's streams come from LocalReplica.Attach. The driver calls it in
// place of SetConn.
func (l *Link) SetLocal() {
	l.client.mu.Lock()
	defer l.client.mu.Unlock()
	l.isLocal = true
}

type (
	forwardingKey struct{}
	originKey     struct{}
)

// WithForwarding returns a context for New that makes the Client open forwarding sessions.
func WithForwarding(ctx context.Context) context.Context {
	return context.WithValue(ctx, forwardingKey{}, true)
}

// An Origin describes the stock client whose call a session forwards.
type Origin struct {
	Prefix     []byte // precedes the request; see wire.MetadataPrefix
	Connection uint32 // see wire.Header
	Caller     Authorizer
	Stream     StreamObserver  // may be nil
	Draining   <-chan struct{} // closed when a waiting call must end, because its server is stopping
}

// A StreamObserver follows a forwarded streaming call, even while nothing reads its messages. If
// the call moves to another group, it begins and ends once in each. A read-only call begins again
// if it is repeated in a new session.
type StreamObserver interface {
	// Began receives the ID of the group, the call's session there, and its wire.Header.CallID.
	Began(group, session, call uint64)
	// Served receives the gRPC header of the first attempt that a primary serves, and removes the
	// keys that are meant for the entry replica.
	Served(header map[string][]string)
	// Ended receives the result of Stream.Run.
	Ended(err error)
}

// ReportServed calls StreamObserver.Served, if the Origin in ctx has an observer.
func ReportServed(ctx context.Context, header map[string][]string) {
	if observer := originOf(ctx).Stream; observer != nil {
		observer.Served(header)
	}
}

// An Authorizer decides whether a stock client's call may make an attempt.
type Authorizer interface {
	// Authorize returns an error if the attempt must not be made. woken is set if the call has
	// waited for a change. Authorize may block and run user code, so the caller must hold no lock.
	Authorize(ctx context.Context, woken bool) error
}

// AuthorizeAttempt calls the Authorizer of the Origin in ctx, if there is one.
func AuthorizeAttempt(ctx context.Context, woken bool) error {
	if caller := originOf(ctx).Caller; caller != nil {
		return caller.Authorize(ctx, woken)
	}
	return nil
}

// Draining returns the channel of that name of the Origin in ctx, or nil if there is none.
func Draining(ctx context.Context) <-chan struct{} { return originOf(ctx).Draining }

// WithOrigin returns a context for a forwarded call. o must not change afterwards.
func WithOrigin(ctx context.Context, o *Origin) context.Context {
	return context.WithValue(ctx, originKey{}, o)
}

// originOf returns the argument of WithOrigin, or the zero Origin.
func originOf(ctx context.Context) Origin {
	if o, ok := ctx.Value(originKey{}).(*Origin); ok {
		return *o
	}
	return Origin{}
}

// forwardedPrefix is the Prefix of forwarding sessions.
func forwardedPrefix(ctx context.Context, _ []string, _ string) []byte {
	return slices.Clip(originOf(ctx).Prefix)
}

// connection returns the value of Header.connection.
func (c *call) connection() uint32 {
	if !c.session.client.forwarding {
		return 0
	}
	return originOf(c.ctx).Connection
}
