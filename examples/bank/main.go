// Command bank demonstrates handlers that call other services. A replicated accounts service
// records each transfer in a replicated ledger and reports it to an unreplicated notifier.
// Failovers in either group neither lose nor duplicate a transfer.
//
//	go -C examples/bank run .
//
// starts etcd, the notifier, three replicas of each service and a client. It repeatedly kills both
// primaries, then audits the result. See README.md.
//
// The services are in accounts.go and ledger.go, and the server setup is in replica.go.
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

type (
	runConfig struct {
		demo.Config
		callers int
	}
	replicaConfig struct {
		demo.ReplicaConfig
		journal string // empty: the state is in memory only
	}
	accountsConfig struct {
		replicaConfig
		notifier string
	}
	clientConfig struct {
		demo.ProcessConfig
		callers int
	}
)

const group, ledgerCommand = "bank", "ledger"

// Flags declares the flags of a replica of either group.
func (c *replicaConfig) Flags(f *flag.FlagSet, group string) {
	c.ReplicaConfig.Flags(f, group)
	f.StringVar(&c.journal, "journal", "", "journal `directory` (default: state is in memory only)")
}

// dispatch runs the subcommand in args. It returns the exit code, which is 2 for invalid arguments.
func dispatch(args []string, in io.Reader, out, errOut io.Writer) int {
	name := ""
	if len(args) > 0 && slices.Contains([]string{"replica", ledgerCommand, "client", "etcd"}, args[0]) {
		name = args[0]
		args = args[1:]
	}
	flags := flag.NewFlagSet(strings.TrimSpace("bank "+name), flag.ContinueOnError)
	flags.SetOutput(errOut)
	callers := func(n *int) { flags.IntVar(n, "callers", 16, "number of concurrent callers") }
	var err error
	var run func() int
	switch name {
	case "replica":
		var cfg accountsConfig
		cfg.Flags(flags, group)
		flags.StringVar(&cfg.notifier, "notifier", "127.0.0.1:50070", "`host:port` of the notifier")
		err = demo.Parse(flags, args, func() error {
			return errors.Join(cfg.Check(), demo.CheckEndpoints(cfg.notifier))
		})
		run = func() int { return accountsMain(cfg, in, out, errOut) }
	case ledgerCommand:
		var cfg replicaConfig
		cfg.Flags(flags, demo.DownstreamName(group, ledgerCommand))
		err = demo.Parse(flags, args, cfg.Check)
		run = func() int { return ledgerMain(cfg, in, out, errOut) }
	case "client":
		var cfg clientConfig
		cfg.Flags(flags, group)
		callers(&cfg.callers)
		err = demo.Parse(flags, args, cfg.Check)
		run = func() int { return clientMain(cfg, in, out, errOut) }
	case "etcd":
		var cfg demo.Etcd
		cfg.Flags(flags)
		err = demo.Parse(flags, args, cfg.Check)
		run = func() int { return cfg.Run(out, errOut) }
	default:
		var cfg runConfig
		cfg.Flags(flags)
		callers(&cfg.callers)
		err = demo.Parse(flags, args, func() error {
			return errors.Join(cfg.Check(), demo.CheckRange("callers", cfg.callers, 1, 1000),
				demo.CheckRange("replicas", cfg.Replicas, 1, 13), // both groups share the names a to z
				demo.ErrorIf(cfg.Async, "--async is not supported: a power cut could leave the groups inconsistent"))
		})
		run = func() int { return runMain(cfg, out, errOut) }
	}
	switch {
	case errors.Is(err, flag.ErrHelp):
		return 0
	case err != nil:
		return 2
	}
	return run()
}

func runMain(cfg runConfig, out, errOut io.Writer) int {
	runner, stop, err := newDemo(cfg)
	if err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	defer stop()
	return runner.Main(out, errOut)
}

// newDemo configures the demo and starts the notifier, which runs until stop is called.
func newDemo(cfg runConfig) (runner *demo.Runner, stop func(), err error) {
	n := newNotifier()
	addr, stop, err := n.serve()
	return &demo.Runner{
		Config: cfg.Config, Group: group, Downstream: ledgerCommand, HasJournal: true, Verify: demo.Verifier(n.audit),
		Workload: fmt.Sprintf("%d callers", cfg.callers), ClientArgs: []string{"--callers", fmt.Sprint(cfg.callers)},
		ReplicaArgs: func(int) []string { return []string{"--notifier", addr} },
	}, stop, err
}
