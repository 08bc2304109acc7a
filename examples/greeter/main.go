// Command greeter shows the stock gRPC greeter, replicated: clients see no error when the primary
// is killed, and no greeting is lost or counted twice.
//
//	go -C examples/greeter run .
//
// starts an etcd, three replicas and a client, kills the primary every three seconds, and reports.
// The subcommands replica, client and etcd are its parts, for a person with some terminals: see
// README.md.
//
// What replication asks of a server's author is in replica.go and greeter.go, what of a client's in
// client.go. The play itself is in examples/internal/demo.
package main

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"os"

	"github.com/understudy-rpc/understudy/examples/internal/demo"
)

func main() { os.Exit(dispatch(os.Args[1:], os.Stdin, os.Stdout, os.Stderr)) }

// dispatch runs the subcommand that args begin with, and returns the exit code: 2 when args can't
// be understood.
func dispatch(args []string, in io.Reader, out, errOut io.Writer) int {
	name := ""
	if len(args) > 0 {
		name = args[0]
	}
	switch name {
	case "replica":
		cfg, err := parseReplica(args[1:], errOut)
		return usage(err, func() int { return replicaMain(cfg, in, out, errOut) })
	case "client":
		cfg, err := parseClient(args[1:], errOut)
		return usage(err, func() int { return clientMain(cfg, in, out, errOut) })
	case "etcd":
		cfg, err := parseEtcd(args[1:], errOut)
		return usage(err, func() int { return cfg.Run(out, errOut) })
	default:
		cfg, err := parseRun(args, errOut)
		return usage(err, func() int { return newPlay(cfg).Main(out, errOut) })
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

// newPlay is the whole.
func newPlay(cfg runConfig) *demo.Play {
	p := &demo.Play{
		Config: cfg.Config, Group: defaultGroup, Judge: demo.Judging(judge), Disks: true,
		Cast: fmt.Sprintf("%d callers", cfg.callers), Client: []string{"--callers", fmt.Sprint(cfg.callers)},
	}
	if cfg.metrics != "" {
		p.Client = append(p.Client, "--metrics", cfg.metrics)
		p.Replica = func(i int) []string { return []string{"--metrics", portAfter(cfg.metrics, 1+i)} }
	}
	return p
}
