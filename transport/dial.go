package transport

import (
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/transport/internal/route"
)

// DialOptions returns the options for one ClientConn to a group: a resolver, both interceptors and
// [ConnOptions]. Later options of the same kind override these. Nothing is started until a
// ClientConn uses them.
func DialOptions(opts ...Option) []grpc.DialOption {
	c := newGroupConn(opts...)
	return append(ConnOptions(), grpc.WithResolvers(route.Resolvers(c.routes())...),
		// Set the service config here and not in the resolver, where it would silently override a
		// user's grpc.WithDefaultServiceConfig. This way the conflict causes an error.
		grpc.WithDefaultServiceConfig(c.serviceConfig()),
		grpc.WithChainUnaryInterceptor(c.unary), grpc.WithChainStreamInterceptor(c.stream))
}

// ConnOptions returns the connection settings that are recommended with [NewResolver]: no proxy, no
// idle timeout, a reconnect backoff of at most 1 s, and fixed flow-control windows (1 MiB per
// stream, 4 MiB per connection). They are required if HTTPS_PROXY is set, or if the program calls
// ClientConn.Connect and may make no call within gRPC's idle timeout.
func ConnOptions() []grpc.DialOption {
	return []grpc.DialOption{
		grpc.WithNoProxy(),
		grpc.WithIdleTimeout(0),
		grpc.WithStaticStreamWindowSize(wire.StreamWindow), grpc.WithStaticConnWindowSize(wire.ConnWindow),
		grpc.WithConnectParams(grpc.ConnectParams{
			// The first reconnect is immediate. A crashed process takes a while to restart, and
			// dialing it faster would take CPU from the failover.
			Backoff: backoff.Config{BaseDelay: 200 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2,
				MaxDelay: time.Second},
			MinConnectTimeout: time.Second,
		}),
	}
}

// serviceConfig returns the connection's service config. An invalid one fails the client.
func (c *groupConn) serviceConfig() string {
	json, err := route.ServiceConfig(c.cfg.serviceConfig)
	if err != nil {
		c.lifecycle.fail(err)
		return "{}"
	}
	return json
}

// A Resolver resolves targets of the form replicated://host:port[,host:port]/group to the group's
// replicas, and holds the session that the client interceptors share. It implements gRPC's
// resolver.Builder. It serves one ClientConn and is closed with it; do not register it globally.
type Resolver struct {
	builder
	client *groupConn
}

type builder = route.Builder

// NewResolver returns a resolver to pass to grpc.WithResolvers, interceptor.UnaryClientInterceptor
// and interceptor.StreamClientInterceptor. A call that needs a missing piece fails with an error
// that names it. See also [ConnOptions], and [DialOptions] for a shorthand.
//
// The resolver supplies the service config, so gRPC ignores grpc.WithDefaultServiceConfig: use
// [WithServiceConfig]. The target must be a valid URL; a list of IPv6 addresses needs DialOptions.
func NewResolver(opts ...Option) *Resolver {
	c := newGroupConn(opts...)
	c.manual = true
	routes := c.routes()
	routes.ServiceConfig = c.serviceConfig()
	return &Resolver{route.NewBuilder(routes), c}
}

// UnaryInterceptor implements interceptor.UnaryClientInterceptor, for programs that do not want to
// link the server side.
func (r *Resolver) UnaryInterceptor() grpc.UnaryClientInterceptor { return r.clientOrFailed().unary }

// StreamInterceptor implements interceptor.StreamClientInterceptor, for programs that do not want
// to link the server side.
func (r *Resolver) StreamInterceptor() grpc.StreamClientInterceptor { return r.clientOrFailed().stream }

// clientOrFailed returns r's client, or one that fails every call if r is nil or zero.
func (r *Resolver) clientOrFailed() *groupConn {
	if r != nil && r.client != nil {
		return r.client
	}
	c := newGroupConn()
	c.lifecycle.fail(route.ErrNoResolver)
	return c
}

// preventIdle keeps an RPC pending until the client closes, because gRPC closes the resolver of an
// idle ClientConn. The RPC names no replica, so it is never sent. A backup needs this: it opens no
// stream on a connection for nested calls until it becomes the primary.
func (c *groupConn) preventIdle() {
	select {
	case <-c.lifecycle.bound:
		ctx := (&route.Choice{Wait: true}).WithParent(c.lifecycle.ctx)
		_, _ = pb.NewConnectionClient(c.lifecycle.clientConn()).Attach(ctx, grpc.WaitForReady(true))
	case <-c.lifecycle.ctx.Done():
	}
}
