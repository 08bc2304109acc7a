// Command chat demonstrates streams that survive failovers. All guests in a room receive the same
// lines in the same order, even when the primary crashes.
//
//	go -C examples/chat run .
//
// starts etcd, three replicas and a client, kills the primary every three seconds, and prints a
// report. README.md describes interactive use with --serve and --talk.
//
// The service is in chat.go and archive.go, the server in replica.go and the client in client.go.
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
		guests int
		serve  bool
		talker
	}
	clientConfig struct {
		demo.ProcessConfig
		guests int
	}
)

const group = "chat"

// dispatch runs the subcommand in args. It returns the exit code, which is 2 for invalid arguments.
func dispatch(args []string, in io.Reader, out, errOut io.Writer) int {
	name := ""
	if len(args) > 0 && slices.Contains([]string{"replica", "client", "etcd"}, args[0]) {
		name = args[0]
		args = args[1:]
	}
	flags := flag.NewFlagSet(strings.TrimSpace("chat "+name), flag.ContinueOnError)
	flags.SetOutput(errOut)
	guests := func(n *int) { flags.IntVar(n, "guests", 12, "number of guests; every fourth one reads slowly") }
	var err error
	var run func() int
	switch name {
	case "replica":
		var cfg demo.ReplicaConfig
		cfg.Flags(flags, group)
		err = demo.Parse(flags, args, cfg.Check)
		run = func() int { return replicaMain(cfg, in, out, errOut) }
	case "client":
		var cfg clientConfig
		cfg.Flags(flags, group)
		guests(&cfg.guests)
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
		guests(&cfg.guests)
		flags.BoolVar(&cfg.serve, "serve", false, "run the replicas for interactive use, without load or kills")
		flags.StringVar(&cfg.name, "talk", "", "chat interactively under this `name`; requires --etcd")
		flags.StringVar(&cfg.room, "room", rooms[0], "`room` to join with --talk")
		err = demo.Parse(flags, args, func() error {
			return errors.Join(cfg.Check(), demo.CheckRange("guests", cfg.guests, 1, 1000),
				demo.ErrorIf(cfg.name != "" && cfg.Etcd == "",
					"--talk requires --etcd; use the address printed by --serve"))
		})
		run = func() int { return runMain(cfg, in, out, errOut) }
	}
	switch {
	case errors.Is(err, flag.ErrHelp):
		return 0
	case err != nil:
		return 2
	}
	return run()
}

func runMain(cfg runConfig, in io.Reader, out, errOut io.Writer) int {
	switch {
	case cfg.name != "":
		return cfg.talk(demo.ProcessConfig{Etcd: cfg.Etcd, Group: group}, in, out, errOut)
	case cfg.serve:
		return newDemo(cfg).Serve(out, errOut, func(etcd string) {
			fmt.Fprintf(out, "To chat, run this in other terminals:\n\n"+
				"    go -C examples/chat run . --talk ada --room lobby --etcd %s\n\n", etcd)
		})
	}
	return newDemo(cfg).Main(out, errOut)
}

func newDemo(cfg runConfig) *demo.Runner {
	return &demo.Runner{
		Config: cfg.Config, Group: group, Verify: demo.Verifier(verify),
		Workload: fmt.Sprintf("%d guests", cfg.guests), ClientArgs: []string{"--guests", fmt.Sprint(cfg.guests)},
	}
}
