// Command soak checks that the memory of replicas stays bounded under repeated faults, and plots
// it. It needs Linux, and permission to create cgroups.
//
//	go -C bench run ./soak -duration 10m
package main

import (
	"os"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
)

func main() {
	run := soakMain
	args := os.Args[1:]
	if len(args) > 0 && args[0] == "soak-replica" {
		run = replicaMain
		args = args[1:]
	}
	os.Exit(cli.ExitCode(run(args, os.Stdout, os.Stderr), os.Stderr))
}
