package understudytest

import (
	"slices"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
)

// Calling returns the release of a service whose handlers call other groups (FIG. 1). build runs
// whenever a replica starts, as the program's main function does. It dials those groups, and
// returns the release that the replica runs:
//
//	accounts := understudytest.Calling(func(p *understudytest.Process) understudytest.Release {
//		a := bank.NewAccounts(p.Dial("ledger"))
//		return understudytest.Release{Register: a.Register, Tables: a.Tables()}
//	}).Start(t, 3, understudytest.Name("accounts"))
//
// Start the called groups with [Beside], in any order. Set the release's fields in build, because
// those of Calling's result are ignored.
func Calling(build func(*Process) Release) Release { return Release{build: build} }

// A Process is one run of a replica, from its start until it stops or is killed. Use it only in the
// function that [Calling] has received.
type Process struct {
	// Host is the replica's name, and its host in [Cluster.Network].
	Host string
	// ClientOptions apply to the connections that Dial returns from now on. Use them to declare a
	// principal, for example. The default is none.
	ClientOptions []transport.Option

	cluster *Cluster
	node    *node
}

// Dial returns the connection on which the replica's handlers call a service, which may be their
// own, and need not run yet. Like a server.Callee, the connection accepts only a handler's calls
// and delivers the outbox, and the interceptors in opts precede Understudy's.
//
// The connection shares the faults of its replica's host, and is closed when the replica stops.
func (p *Process) Dial(service string, opts ...grpc.DialOption) *grpc.ClientConn {
	p.cluster.t.Helper()
	own := []transport.Option{transport.WithStore(p.node.link), transport.WithHandlerCallsOnly()}
	base := p.cluster.dialOptions(p.Host, slices.Concat(own, p.ClientOptions))

	conn := p.cluster.newClient(service, slices.Concat(opts, base))
	p.node.callees = append(p.node.callees, conn)
	return conn
}

// buildRelease returns the release for a starting replica, and the options that it implies.
func (c *Cluster) buildRelease(n *node) (*Release, []replica.Option) {
	switch {
	case n.release == nil:
		return c.unversioned, nil
	case n.release.build == nil:
		return n.release, n.release.options()
	}

	built := n.release.build(&Process{Host: n.host, cluster: c, node: n})
	return &built, append(built.options(), replica.WithCallees(n.callees...))
}

// Beside starts the cluster on the network and the store of other, so that the handlers of either
// can call the other; see [Calling]. The cluster needs its own [Name], which also distinguishes its
// hosts: those of "ledger" are ledger-replica0 and so on. It inherits no options.
func Beside(other *Cluster) Option {
	return func(c *Cluster) {
		c.net = other.net
		c.store = other.store
		c.services = other.services
		c.units = other.units
	}
}

// KillPrimaries kills the primaries of the clusters at the same instant, as the loss of a machine
// that runs them all does. It returns their indexes, in the order of its arguments.
func KillPrimaries(clusters ...*Cluster) []int {
	primaries := make([]int, len(clusters))
	for i, c := range clusters {
		c.t.Helper()
		primaries[i] = c.Primary()
	}

	// Kill takes time, in which a primary that still ran could witness the other's failure.
	for i, c := range clusters {
		c.Crash(primaries[i])
	}
	for i, c := range clusters {
		c.Kill(primaries[i])
	}
	return primaries
}
