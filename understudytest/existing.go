package understudytest

import (
	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/replica"
)

// LogReplay makes replicas join by replaying a log of at most maxBytes; see [replica.LogReplay].
// The [Register] function is then also called for each replay, from another goroutine.
func LogReplay(maxBytes int) Option {
	return func(c *Cluster) {
		c.tables = nil
		c.stateKind = func(register registration) replica.Kind {
			return replica.LogReplay(func(s grpc.ServiceRegistrar) { register(s) }, maxBytes)
		}
	}
}

// Stateless declares that the service keeps no state; see [replica.Stateless].
func Stateless() Option {
	return func(c *Cluster) {
		c.tables = nil
		c.stateKind = func(registration) replica.Kind { return replica.Stateless() }
	}
}

// Compare checks that all in-sync replicas have the same snapshot or, if calls are given, the same
// responses to them; see [replica.Replica.Compare].
func (c *Cluster) Compare(calls ...replica.ReadCall) error {
	c.t.Helper()
	return c.Replica(c.Primary()).Compare(c.t.Context(), calls...)
}
