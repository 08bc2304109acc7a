package route

import (
	"errors"
	"fmt"

	"google.golang.org/grpc/attributes"
	"google.golang.org/grpc/resolver"

	"github.com/understudy-rpc/understudy/internal/locator"
)

func init() { resolver.Register(missingResolver{}) }

// ErrNoResolver reports a ClientConn that has our scheme or interceptors, but not their resolver.
var ErrNoResolver = errors.New("transport: the resolver is missing; pass one transport.NewResolver to both " +
	"grpc.WithResolvers and the client interceptors, or use interceptor.DialOptions()")

// missingResolver is the global fallback for Scheme. It fails with an error that names the fix.
type missingResolver struct{}

func (missingResolver) Scheme() string { return Scheme }

func (missingResolver) Build(resolver.Target, resolver.ClientConn, resolver.BuildOptions) (resolver.Resolver, error) {
	return nil, ErrNoResolver
}

// A ClientFunc returns the Client of the ClientConn that passed resolverConn to its resolver.
type ClientFunc func(resolverConn any) *Client

// Builder builds the resolver of each ClientConn. It also replaces dns and passthrough, which gRPC
// falls back to when a target is not a valid URL, such as a list of IPv6 addresses.
type Builder struct {
	client ClientFunc
	scheme string
}

// NewBuilder returns the builder for Scheme.
func NewBuilder(c ClientFunc) Builder { return Builder{c, Scheme} }

// Resolvers returns the builders to pass to grpc.WithResolvers.
func Resolvers(c ClientFunc) []resolver.Builder {
	return []resolver.Builder{NewBuilder(c), Builder{c, "dns"}, Builder{c, "passthrough"}}
}

// Scheme implements resolver.Builder.
func (b Builder) Scheme() string { return b.scheme }

// originalTarget reconstructs the target string that the application passed to gRPC.
func (b Builder) originalTarget(t resolver.Target) string {
	target := t.Endpoint()
	if t.URL.RawQuery != "" {
		target += "?" + t.URL.RawQuery
	}
	if t.URL.Scheme == Scheme {
		return Scheme + "://" + t.URL.Host + "/" + target
	}
	return target
}

// OverrideAuthority makes the group's name the connection's authority.
func (b Builder) OverrideAuthority(t resolver.Target) string {
	target, err := locator.Parse(Scheme, b.originalTarget(t))
	if err != nil {
		return t.Endpoint()
	}
	return target.Group
}

// Build implements resolver.Builder.
func (b Builder) Build(
	t resolver.Target, cc resolver.ClientConn, opts resolver.BuildOptions,
) (resolver.Resolver, error) {
	c := b.client(cc)
	err := c.Open(b.originalTarget(t), opts.Authority, func(all []Address) error { return publish(c, cc, all) })
	if err != nil {
		return nil, err
	}
	return groupResolver{c}, nil
}

// groupResolver closes the Client when gRPC closes the ClientConn.
type groupResolver struct{ client *Client }

func (groupResolver) ResolveNow(resolver.ResolveNowOptions) {}
func (r groupResolver) Close()                              { r.client.Close() }

// replicaList is the resolver attribute that gives the balancer its Client and the replica behind
// each endpoint.
type replicaList struct {
	client *Client
	all    []Address
}

// Equal reports whether other is the same pointer. gRPC calls it to compare resolver attributes.
func (r *replicaList) Equal(other any) bool { return other == any(r) }

type replicaListKey struct{}

// publish passes the replicas to gRPC, and returns once the balancer has received them.
func publish(c *Client, cc resolver.ClientConn, all []Address) error {
	r := &replicaList{client: c, all: all}
	state := resolver.State{Attributes: attributes.New(replicaListKey{}, r)}
	if c.ServiceConfig != "" {
		state.ServiceConfig = cc.ParseServiceConfig(c.ServiceConfig)
		if state.ServiceConfig.Err != nil {
			c.Fail(fmt.Errorf("transport: WithServiceConfig: %w", state.ServiceConfig.Err))
		}
	}
	for _, a := range all {
		state.Endpoints = append(state.Endpoints, resolver.Endpoint{Addresses: []resolver.Address{{Addr: a.Addr}}})
	}
	if state.Endpoints == nil {
		state.Endpoints = []resolver.Endpoint{}
	}
	return cc.UpdateState(state)
}
