// Package greeterdemo drives the failover demo of examples/greeter. It provides the command line,
// the load generator, the check for lost and duplicated greetings, and a replica with TLS, health
// probes, metrics and a journal.
package greeterdemo

import (
	"errors"
	"flag"
	"fmt"
	"io"

	"github.com/understudy-rpc/understudy/test/harness/demo"
)

// Main runs the subcommand in args (replica, client or etcd), or the whole demo if there is none.
// It returns the exit code, which is 2 for invalid arguments.
func Main(service Service, args []string, in io.Reader, out, errOut io.Writer) int {
	name := ""
	if len(args) > 0 {
		name = args[0]
	}
	switch name {
	case "replica":
		cfg, err := parseReplica(args[1:], errOut)
		return usage(err, func() int { return replicaMain(service, cfg, in, out, errOut) })
	case "client":
		cfg, err := parseClient(args[1:], errOut)
		return usage(err, func() int { return clientMain(cfg, in, out, errOut) })
	case "etcd":
		cfg, err := parseEtcd(args[1:], errOut)
		return usage(err, func() int { return cfg.Run(out, errOut) })
	default:
		cfg, err := parseRun(args, errOut)
		return usage(err, func() int {
			runner := New(cfg.Config, cfg.callers, cfg.metrics)
			if cfg.fanOut {
				runner.ClientArgs = append(runner.ClientArgs, "--fan-out")
			}
			return runner.Main(out, errOut)
		})
	}
}

func usage(err error, run func() int) int {
	switch {
	case errors.Is(err, flag.ErrHelp):
		return 0
	case err != nil:
		return 2
	}
	return run()
}

// New returns the demo with the given number of concurrent callers. If metrics is not empty, the
// client serves metrics on that host:port and the replicas on the following ports.
func New(cfg demo.Config, callers int, metrics string) *demo.Runner {
	p := &demo.Runner{
		Config: cfg, Group: defaultGroup, Verify: demo.Verifier(verify), HasJournal: true,
		Workload: fmt.Sprintf("%d callers", callers), ClientArgs: []string{"--callers", fmt.Sprint(callers)},
	}
	if metrics != "" {
		p.ClientArgs = append(p.ClientArgs, "--metrics", metrics)
		p.ReplicaArgs = func(i int) []string { return []string{"--metrics", portAfter(metrics, 1+i)} }
	}
	return p
}
