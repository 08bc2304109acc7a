package workload

import (
	"github.com/understudy-rpc/understudy/bench/fleetnode"
	"github.com/understudy-rpc/understudy/bench/growthnode"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/pausenode"
)

// Children returns the commands with which the benchmarks start their own processes, by their first
// argument. Those of package fleet are not among them.
func Children() map[string]cli.Command {
	return map[string]cli.Command{
		fleetnode.ClientsName: fleetnode.ClientsMain,
		fleetnode.ReplicaName: fleetnode.ReplicaMain,
		growthnode.Name:       growthnode.Main,
		pausenode.ClientName:  pausenode.ClientMain,
		pausenode.ReplicaName: pausenode.ReplicaMain,
		"job-provider":        runJobProvider,
		jobReplicaName:        runJobReplica,
		keyReplicaName:        runKeyReplica,
		logReplicaName:        runLogReplica,
		ttlReplicaName:        runTTLReplica,
	}
}
