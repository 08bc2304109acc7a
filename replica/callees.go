package replica

import (
	"fmt"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/replica/internal/nested"
)

// WithCallees gives the replica the connections on which its handlers call other groups. Use it if
// handlers make one-way calls. Those wait in a replicated outbox, and a new primary needs a
// connection to deliver them. By default a replica finds a connection only when a handler uses it,
// so it keeps calls from a checkpoint, another shard or a former primary's primary-only handler
// until then.
//
// Each connection must have interceptor.DialOptions, or New returns an error. Interceptors that
// precede Understudy's see one canceled call, which is not sent. The replica does not close conns.
func WithCallees(conns ...*grpc.ClientConn) Option {
	return func(c *config) {
		for _, conn := range conns {
			if c.check("WithCallees", conn != nil, msgNil); conn == nil {
				continue
			}
			callee, err := nested.CalleeOf(conn)
			c.check("WithCallees", err == nil, fmt.Sprint(err))
			c.Callees = append(c.Callees, callee)
		}
	}
}
