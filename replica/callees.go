package replica

import (
	"fmt"
	"path"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/replica/internal/nested"
)

// WithCallees gives the replica the connections on which its handlers call other groups. It is
// required for each group to which they make one-way calls, which otherwise fail with
// FailedPrecondition. Those calls wait in a replicated outbox, and any primary must be able to
// deliver them before a handler has run. With package server, use server.WithCallees instead.
//
// Each connection must have interceptor.DialOptions with valid options, or New returns an error.
// Unless it has transport.WithLogger, it uses the replica's logger, and adds the called service
// under the key "target". The replica does not close conns.
//
// Interceptors that precede Understudy's see one canceled call, which is not sent. They do not see
// the deliveries from the outbox, which have the context values of that call.
//
// A one-way call has at most 1 MiB. Its call options do not apply, not even those of
// grpc.WithDefaultCallOptions, and it fails with FailedPrecondition if it has the metadata
// "authorization". Send a token with grpc.WithPerRPCCredentials. Of several connections to one
// service, the first delivers the outbox.
//
// To ignore a one-way call, its handler should return an empty message. understudy.ErrEmptyReply
// also counts as a delivery, but it ends its batch, so the later calls are sent again.
//
// The called groups must have different names. A new primary must reach a sharded service once
// before it accepts one-way calls for it. Every shard needs the same callees, because a move to one
// that lacks a callee is refused.
func WithCallees(conns ...*grpc.ClientConn) Option {
	return func(c *config) {
		for _, conn := range conns {
			c.check("WithCallees", conn != nil, msgNil)
			if conn == nil {
				continue
			}
			callee, err := nested.CalleeOf(conn)
			c.check("WithCallees", err == nil, fmt.Sprint(err))
			if err == nil {
				c.checkCalleeName(callee.Name())
			}
			c.Callees = append(c.Callees, callee)
		}
	}
}

// checkCalleeName refuses a name that differs from an earlier one only in the prefix of its store.
// The outbox ignores the prefix, because a restore may change it.
func (c *config) checkCalleeName(name string) {
	for _, other := range c.Callees {
		isAmbiguous := other != nil && other.Name() != name && path.Base(other.Name()) == path.Base(name)
		c.check("WithCallees", !isAmbiguous, fmt.Sprintf("two called groups are named %q; rename one", path.Base(name)))
	}
}
