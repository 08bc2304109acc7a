// Command chat shows streaming calls that go on when processes die: rooms in which everybody hears
// the same, in the same order, whatever is killed meanwhile.
//
//	go -C examples/chat run .
//
// starts an etcd, three replicas and a client with guests, kills the primary every three seconds,
// and reports. With --serve the replicas wait for persons, who come with --talk: see README.md.
//
// What replication asks of a server's author is in chat.go, archive.go and replica.go, what of a
// client's in client.go. The play itself is in examples/internal/demo.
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
		demo.Part
		guests int
	}
)

const group = "chat"

// dispatch runs the subcommand that args begin with, and returns the exit code: 2 when args can't
// be understood.
func dispatch(args []string, in io.Reader, out, errOut io.Writer) int {
	name := ""
	if len(args) > 0 && slices.Contains([]string{"replica", "client", "etcd"}, args[0]) {
		name, args = args[0], args[1:]
	}
	flags := flag.NewFlagSet(strings.TrimSpace("chat "+name), flag.ContinueOnError)
	flags.SetOutput(errOut)
	guests := func(n *int) { flags.IntVar(n, "guests", 12, "how many guests talk; each fourth one reads slowly") }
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
		flags.BoolVar(&cfg.serve, "serve", false, "keep the replicas running for persons, and kill nobody")
		flags.StringVar(&cfg.name, "talk", "", "talk yourself, by this `name`; --etcd says where")
		flags.StringVar(&cfg.room, "room", rooms[0], "the `room` that --talk comes to")
		err = demo.Parse(flags, args, func() error {
			return errors.Join(cfg.Check(), demo.Within("guests", cfg.guests, 1, 1000),
				demo.Complain(cfg.name != "" && cfg.Etcd == "", "--talk needs --etcd, which --serve has told"))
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
		return cfg.talk(demo.Part{Etcd: cfg.Etcd, Group: group}, in, out, errOut)
	case cfg.serve:
		return newPlay(cfg).Serve(out, errOut, func(etcd string) {
			fmt.Fprintf(out, "talk in other terminals:\n\n"+
				"    go -C examples/chat run . --talk ada --room lobby --etcd %s\n\n", etcd)
		})
	}
	return newPlay(cfg).Main(out, errOut)
}

// newPlay is the whole.
func newPlay(cfg runConfig) *demo.Play {
	return &demo.Play{
		Config: cfg.Config, Group: group, Judge: demo.Judging(judge),
		Cast: fmt.Sprintf("%d guests", cfg.guests), Client: []string{"--guests", fmt.Sprint(cfg.guests)},
	}
}
