package understudytest

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
)

// A Release is one version of a service, for tests of upgrades and rollbacks.
type Release struct {
	// Version is passed to replica.WithVersion. A release is declared compatible with all others,
	// so that the test shows whether it is.
	Version string
	// Register registers the service whenever a replica starts.
	Register func(grpc.ServiceRegistrar)
	// RegisterState replaces Register for a service with its own snapshots. It registers a new
	// instance, and returns its state. Exactly one of the two fields must be set.
	RegisterState func(grpc.ServiceRegistrar) replica.Snapshotter
	// Tables is passed to replica.Tables. If it is nil, the cluster's options apply.
	Tables []understudy.Declaration
	// Options follow those of [ReplicaOptions].
	Options []replica.Option

	build func(*Process) Release // see Calling
}

// Start is like [New] for a cluster that runs r.
func (r Release) Start(t testing.TB, n int, opts ...Option) *Cluster {
	t.Helper()
	var unused registration // every replica runs a release
	return New(t, n, unused, append(slices.Clip(opts), r.apply)...)
}

// apply is the option that makes a cluster run r.
func (r *Release) apply(c *Cluster) { c.release = r }

// options returns the replica options of r. All releases list the empty version, which makes them
// compatible with each other.
func (r *Release) options() []replica.Option {
	return append([]replica.Option{replica.WithVersion(r.Version), replica.WithCompatibleVersions("")}, r.Options...)
}

// Deploy upgrades or rolls back the given replicas to r. If none are given, it deploys r on all,
// the primary last, and then on each shard that [Cluster.AddShard] has added to c. Replicas and
// shards that are added later run r too.
//
// Deploy first starts those that are stopped, all at once. It then restarts the others gracefully,
// one at a time, and waits until each is ready. It ends at the first replica that is quarantined,
// is not ready after a minute, or whose Serve returns an error, such as a
// [replica.IncompatibleError], and returns the cause.
func (c *Cluster) Deploy(r Release, replicas ...int) error {
	c.t.Helper()
	var shards []*Cluster
	if len(replicas) == 0 {
		var primary []int
		for i, n := range c.nodes {
			if n.isPrimary() {
				primary = append(primary, i)
			} else {
				replicas = append(replicas, i)
			}
		}
		replicas = append(replicas, primary...)
		shards = c.shards
		c.release = &r
	}
	var stopped, running []int
	for _, i := range replicas {
		if c.nodes[i].dead {
			stopped = append(stopped, i)
		} else {
			running = append(running, i)
		}
	}
	err := c.launch(r, stopped...)
	for ; err == nil && len(running) > 0; running = running[1:] {
		c.Stop(running[0])
		err = c.launch(r, running[0])
	}
	for ; err == nil && len(shards) > 0; shards = shards[1:] {
		err = shards[0].Deploy(r)
	}
	return err
}

// StartRelease is like [Cluster.Start], but replica i runs r from now on.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (c *Cluster) StartRelease(i int, r Release) {
	c.t.Helper()
	c.allowLaterMismatches() // the test decides whether two releases must agree
	c.nodes[i].release = &r
	c.Start(i)
}

// launch starts stopped replicas with r, and waits until each is ready or has failed.
func (c *Cluster) launch(r Release, replicas ...int) (err error) {
	c.t.Helper()
	for _, i := range replicas {
		c.StartRelease(i, r)
	}
	for _, i := range replicas {
		n := c.nodes[i]
		s := n.r.Load().Status()
		isStarting := func() bool { return s.NotReadyReason != "" && s.Quarantine == "" && len(n.ended) == 0 }
		for began := time.Now(); isStarting() && time.Since(began) < time.Minute; s = n.r.Load().Status() {
			time.Sleep(time.Millisecond)
		}

		switch {
		case len(n.ended) > 0:
			err = errors.Join(err, c.AwaitExit(i))
		case s.Quarantine != "":
			err = errors.Join(err, fmt.Errorf("%s is quarantined: %s", n.host, s.Quarantine))
		case s.NotReadyReason != "":
			err = errors.Join(err, fmt.Errorf("%s is not ready: %s", n.host, s.NotReadyReason))
		}
	}
	return err
}

func (n *node) isPrimary() bool { return !n.dead && n.r.Load().Status().Role == replica.RolePrimary }

// Stop stops replica i gracefully, unless it has stopped already.
func (c *Cluster) Stop(i int) {
	c.t.Helper()
	if !c.nodes[i].dead {
		c.stop(i, false)
	}
}
