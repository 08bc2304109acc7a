package understudytest

import (
	"slices"
	"time"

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
// responses to them; see [replica.Replica.Compare]. It may directly follow [Cluster.AwaitInSync].
func (c *Cluster) Compare(calls ...replica.ReadCall) error {
	c.t.Helper()

	// The store lists the in-sync set before the primary has seen it or has finished its takeover.
	// If the primary does not catch up, the comparison reports the reason.
	const catchUpTimeout = 10 * time.Second
	for began := time.Now(); !c.isPrimaryCurrent() && time.Since(began) < catchUpTimeout; {
		time.Sleep(time.Millisecond)
	}

	return c.Replica(c.Primary()).Compare(c.t.Context(), calls...)
}

// isPrimaryCurrent reports whether the primary is ready, and knows the store's in-sync set.
func (c *Cluster) isPrimaryCurrent() bool {
	c.t.Helper()
	status := c.Replica(c.Primary()).Status()
	known := slices.Concat(status.InSync, status.Retained)
	slices.Sort(known)

	var listed []string
	for _, m := range c.View().InSync {
		listed = append(listed, m.Name)
	}
	slices.Sort(listed)

	return status.NotReadyReason == "" && slices.Equal(known, listed)
}
