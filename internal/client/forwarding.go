package client

import (
	"context"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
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
	Draining    <-chan struct{} // closed when the replica is stopping
	// Serve replaces the RPC of one attempt of a unary call. It returns nil if ctx ends first.
	Serve func(ctx context.Context, method string, request []byte, h wire.Header) (*pb.Reply, *wire.Header)
}

type (
	forwardingKey struct{}
	prefixKey     struct{}
)

// WithForwarding returns a context for New that makes the Client open forwarding sessions.
func WithForwarding(ctx context.Context) context.Context {
	return context.WithValue(ctx, forwardingKey{}, true)
}

// WithPrefix returns a context for a forwarded call whose request is to begin with prefix.
func WithPrefix(ctx context.Context, prefix []byte) context.Context {
	return context.WithValue(ctx, prefixKey{}, prefix)
}

// forwardedPrefix is the Prefix of forwarding sessions.
func forwardedPrefix(ctx context.Context, _ []string) []byte {
	prefix, _ := ctx.Value(prefixKey{}).([]byte)
	return prefix[:len(prefix):len(prefix)]
}
