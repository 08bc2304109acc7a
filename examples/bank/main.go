// Command bank shows handlers that call other services: those of the accounts, which are
// replicated, have each transfer written down by a ledger, which is replicated, too, and tell a
// notifier, which isn't. No money is lost, and none is moved or written down twice, whatever is
// killed meanwhile.
//
//	go -C examples/bank run .
//
// starts an etcd, a notifier, three replicas of the accounts, three of the ledger and a client,
// kills the primaries of both groups again and again, and reports: see README.md.
//
// What replication asks of a server's author is in accounts.go, ledger.go and replica.go. The play
// itself is in examples/internal/demo.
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
		demo.Part
		callers int
	}
)

const group, ledgers = "bank", "ledger"

// Flags declares the flags of a replica of either group.
func (c *replicaConfig) Flags(f *flag.FlagSet, group string) {
	c.ReplicaConfig.Flags(f, group)
	f.StringVar(&c.journal, "journal", "", "`folder` of the journal; by default the state is in memory")
}

// dispatch runs the subcommand that args begin with, and returns the exit code: 2 when args can't
// be understood.
func dispatch(args []string, in io.Reader, out, errOut io.Writer) int {
	name := ""
	if len(args) > 0 && slices.Contains([]string{"replica", ledgers, "client", "etcd"}, args[0]) {
		name, args = args[0], args[1:]
	}
	flags := flag.NewFlagSet(strings.TrimSpace("bank "+name), flag.ContinueOnError)
	flags.SetOutput(errOut)
	callers := func(n *int) { flags.IntVar(n, "callers", 16, "how many callers, each with one call at a time") }
	var err error
	var run func() int
	switch name {
	case "replica":
		var cfg accountsConfig
		cfg.Flags(flags, group)
		flags.StringVar(&cfg.notifier, "notifier", "127.0.0.1:50070", "`host:port` of who is told of transfers")
		err = demo.Parse(flags, args, func() error { return errors.Join(cfg.Check(), demo.Endpoints(cfg.notifier)) })
		run = func() int { return accountsMain(cfg, in, out, errOut) }
	case ledgers:
		var cfg replicaConfig
		cfg.Flags(flags, demo.BehindName(group, ledgers))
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
			return errors.Join(cfg.Check(), demo.Within("callers", cfg.callers, 1, 1000),
				demo.Within("replicas", cfg.Replicas, 1, 13), // of each group, and all have a letter
				demo.Complain(cfg.Async, "without waiting for their disks the groups would forget different calls: "+
					"leave out --async"))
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
	play, stop, err := newPlay(cfg)
	if err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	defer stop()
	return play.Main(out, errOut)
}

// newPlay is the whole. The notifier serves until stop is called.
func newPlay(cfg runConfig) (play *demo.Play, stop func(), err error) {
	n := newNotifier()
	addr, stop, err := n.serve()
	return &demo.Play{
		Config: cfg.Config, Group: group, Behind: ledgers, Disks: true, Judge: demo.Judging(n.audit),
		Cast: fmt.Sprintf("%d callers", cfg.callers), Client: []string{"--callers", fmt.Sprint(cfg.callers)},
		Replica: func(int) []string { return []string{"--notifier", addr} },
	}, stop, err
}
