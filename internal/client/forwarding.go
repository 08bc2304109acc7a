package client

import (
	"context"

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
	Attach func(ctx context.Context, describe Describe) wire.SessionStream
}

// Describe returns the Origin.Description of the call with a wire.CallID, or nil if that call has
// ended. It spares the local replica decoding what its own process has encoded.
type Describe func(callID uint64) Description

// SetLocal records that the link's streams come from LocalReplica.Attach, and returns the argument
// for the stream that begins. The driver calls it in place of SetConn.
//
// A Link is the client's state for its session stream to one replica. The driver is the code that
// opens that stream; for a remote replica it passes the connection to SetConn.
func (l *Link) SetLocal() Describe {
	l.client.mu.Lock()
	defer l.client.mu.Unlock()
	l.isLocal = true

	// A later session repeats the call IDs, so this stream must not see that session's callers.
	s := l.session
	return func(callID uint64) Description {
		s.client.mu.Lock()
		defer s.client.mu.Unlock()
		if c := s.callOf(callID); c != nil {
			return originOf(c.ctx).Description
		}
		return nil
	}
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
	Description Description
	Connection  uint32 // see wire.Header
	Caller      Authorizer
	Stream      StreamObserver  // may be nil
	Draining    <-chan struct{} // closed when a waiting call must end, because its server is stopping
}

// A Description tells the primary who has made a forwarded call.
type Description interface {
	// Prefix encodes the description, to precede the request; see wire.MetadataPrefix. It is called
	// with a lock held, and must not block.
	Prefix() []byte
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

// forwardedPrefix is the Prefix of forwarding sessions. It ignores the keys and the principal,
// which select from this process's outgoing metadata: the primary needs the description of the
// stock client instead. A Prefix encodes what precedes each request, so that backups see the same
// caller.
func forwardedPrefix(ctx context.Context, _ []string, _ string) []byte {
	if d := originOf(ctx).Description; d != nil {
		return d.Prefix()
	}
	return nil
}

// connection returns the value of Header.connection.
func (c *call) connection() uint32 {
	if !c.session.client.forwarding {
		return 0
	}
	return originOf(c.ctx).Connection
}
