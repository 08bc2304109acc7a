// Command queue demonstrates a job queue with priorities, long polls, leases and a watch.
//
//	go -C examples/queue run .
//
// starts etcd, two shards of three replicas and a client. It kills primaries, moves queues between
// the shards, upgrades to the second release, and prints a report.
//
// The service is in queue.go, its second release in release2.go, and the server in replica.go.
package main

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"github.com/understudy-rpc/understudy/examples/internal/demo"
)

func main() { os.Exit(dispatch(os.Args[1:], os.Stdin, os.Stdout, os.Stderr)) }

const group = "queue"

// dispatch runs the subcommand in args. It returns the exit code, which is 2 for invalid arguments.
func dispatch(args []string, in io.Reader, out, errOut io.Writer) int {
	name := ""
	if len(args) > 0 && slices.Contains([]string{"replica", "client"}, args[0]) {
		name = args[0]
		args = args[1:]
	}
	flags := flag.NewFlagSet(strings.TrimSpace("queue "+name), flag.ContinueOnError)
	flags.SetOutput(errOut)
	var err error
	var run func() int
	switch name {
	case "replica":
		var cfg demo.ReplicaConfig
		cfg.Flags(flags, group)
		flags.StringVar(&cfg.Shard, "shard", "", "the shard's `name`")
		err = demo.Parse(flags, args, cfg.Check)
		run = func() int { return replicaMain(cfg, in, out, errOut) }
	case "client":
		var cfg demo.ProcessConfig
		cfg.Flags(flags, group)
		err = demo.Parse(flags, args, cfg.Check)
		run = func() int { return clientMain(cfg, in, out, errOut) }
	default:
		var cfg demo.Config
		cfg.Flags(flags)
		err = demo.Parse(flags, args, func() error {
			return errors.Join(cfg.Check(), demo.CheckRange("replicas", cfg.Replicas, 1, 13),
				demo.ErrorIf(cfg.Scenario != "" || cfg.Mode != "", "this demo has no other --scenario or --mode"))
		})
		run = func() int { return newDemo(cfg).Main(out, errOut) }
	}
	switch {
	case errors.Is(err, flag.ErrHelp):
		return 0
	case err != nil:
		return 2
	}
	return run()
}

func newDemo(cfg demo.Config) *demo.Runner {
	return &demo.Runner{Config: cfg, Group: group, Verify: demo.Verifier(verify), MovedKeys: movedQueues,
		Workload: fmt.Sprintf("%d workers on %d queues", workersPerQueue*len(busyQueues), len(busyQueues))}
}
