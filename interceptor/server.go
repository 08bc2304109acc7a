package interceptor

import (
	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/wire"
)

// Replica is the part of *replica.Replica that the server interceptors need. It is an interface
// so that a client, which imports this package too, does not compile the replica.
type Replica interface {
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	UnaryServerInterceptor() grpc.UnaryServerInterceptor
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	StreamServerInterceptor() grpc.StreamServerInterceptor
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	KeepaliveOptions() []grpc.ServerOption
}

// UnaryServerInterceptor returns the interceptor that orders and deduplicates the unary calls of
// services registered through r.Registrar. Calls of other services pass through. Install it once,
// together with [StreamServerInterceptor]; if one is missing, Serve or the call fails with an error
// that names it.
//
// It normally comes first in grpc.ChainUnaryInterceptor. Other interceptors see every attempt of a
// call, although it commits once, and get a copy of the reply that they may change or replace. They
// do not run on backups; use replica.WithReplicatedUnaryInterceptor for that. Only ordinary and
// read-only handlers receive their context values; see replica.WithoutContextValues.
//
// No interceptor may change the request, because backups execute the bytes that the client sent.
// If one replaces or modifies it, the call fails with Internal and is not executed.
func UnaryServerInterceptor(r Replica) grpc.UnaryServerInterceptor {
	return r.UnaryServerInterceptor()
}

// StreamServerInterceptor is the counterpart of [UnaryServerInterceptor] for
// grpc.ChainStreamInterceptor. It is required even without streaming methods, because it also
// serves each client's session stream. Later interceptors do not see that stream; authenticate it
// with replica.WithSessionAuth.
func StreamServerInterceptor(r Replica) grpc.StreamServerInterceptor {
	return r.StreamServerInterceptor()
}

// ServerOptions is shorthand for chaining [UnaryServerInterceptor] and [StreamServerInterceptor].
// It also sets static flow-control windows of 1 MiB per stream and 4 MiB per connection, and a
// header limit of 16 MiB, which later options can override. List it before the options that add
// other interceptors.
//
// With replica.WithStockClients, it also makes the server ping a client that has sent nothing for
// 1 s, so that the waiting calls of a dead client take nothing. A later grpc.KeepaliveParams
// replaces that setting; give it a Time of 1 s and a Timeout of 5 minutes. Clients may then ping
// the server every 5 s, unless a later grpc.KeepaliveEnforcementPolicy says otherwise.
//
// The pings do not reach a client behind a proxy that terminates HTTP/2, an HTTP server, a Unix
// socket or a second listener, so enable keepalive there.
//
// If your keepalive parameters set MaxConnectionAge, also set MaxConnectionAgeGrace. Otherwise a
// client keeps checking its old connection, and its calls can hang if the new one dies silently.
func ServerOptions(r Replica) []grpc.ServerOption {
	opts := []grpc.ServerOption{
		grpc.ChainUnaryInterceptor(UnaryServerInterceptor(r)), grpc.ChainStreamInterceptor(StreamServerInterceptor(r)),
		grpc.StaticStreamWindowSize(wire.StreamWindow), grpc.StaticConnWindowSize(wire.ConnWindow),
		grpc.MaxHeaderListSize(wire.MaxHeaderListSize),
	}
	return append(opts, r.KeepaliveOptions()...)
}
