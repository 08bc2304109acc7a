// Command locks is the suite of examples/locks. It lets callers compete for a lock, kills
// primaries, and takes two replicas down for longer than a lease. ../README.md lists the checks.
package main

import (
	"context"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/examples/locks"
	pb "github.com/understudy-rpc/understudy/examples/locks/lockspb"
	"github.com/understudy-rpc/understudy/test/harness/demo"
	"github.com/understudy-rpc/understudy/test/system/examples/internal/driver"
)

var suite = driver.Suite{
	Name:    "locks",
	Callers: 8,
	Service: func(*driver.Process) (driver.Service, error) {
		return driver.Service{
			Tables:   locks.Tables,
			Options:  locks.MethodOptions,
			Register: func(s grpc.ServiceRegistrar) { pb.RegisterLocksServer(s, locks.Service{}) },
			State:    readState,
		}, nil
	},
	NewLoad: func(conn *grpc.ClientConn, callers int) driver.Load {
		return &load{client: pb.NewLocksClient(conn), callers: callers}
	},
	Prepare: func(r *demo.Runner) (stop func(), err error) {
		r.Verify = demo.Verifier(verify)
		r.Outage = lease + lease/2
		return nil, demo.ErrorIf(r.Scenario != "" || r.Mode != "", "this suite has no other --scenario or --mode")
	},
}

func main() { suite.Main() }

func readState(ctx context.Context) any {
	lock, _ := locks.Locks.Get(ctx, contendedLock)
	return replicaState{Owner: lock.Owner, Token: lock.Token}
}
