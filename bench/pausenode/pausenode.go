// Package pausenode implements the processes of the pause benchmark: replicas under server.Main,
// and their clients.
package pausenode

import (
	"flag"
	"io"
	"math"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/node"
	"github.com/understudy-rpc/understudy/replica"
)

// The first arguments of the processes.
const (
	ReplicaName = "pause-replica"
	ClientName  = "pause-client"
)

// The commands that a replica accepts in addition to those of package node.
const (
	DoPanic     = "panic"     // crash, without a reply
	DoHugePages = "hugepages" // move the heap to huge pages
)

// The values of Command.Do.
const (
	DoFill    = "fill"    // create MiB of rows
	DoWrite   = "write"   // start the callers, and reply once every session has made a call
	DoRead    = "read"    // the same with a read-only method
	DoEndLoad = "endload" // report the latencies of the calls that have ended after Since
)

// A Command is a request to a client.
type Command struct {
	Do    string
	MiB   int
	Since time.Time
}

func (c Command) String() string { return c.Do }

// A Report is the reply to a Command.
type Report struct{ P50, P99, Slowest time.Duration }

type config struct {
	etcd, group, tls, name string
	sessions               int
	stock                  string // the addresses of a stock client; empty for a library client
}

// ClientMain runs a client until stdin is closed.
func ClientMain(args []string, out, errOut io.Writer) error {
	var cfg config
	if err := cli.Parse(ClientName, args, errOut, func(f *flag.FlagSet) {
		cli.EtcdVars(f, &cfg.etcd, &cfg.group)
		f.StringVar(&cfg.tls, "tls", "", "the `directory` of the certificates")
		f.StringVar(&cfg.name, "name", "", "the process's `name`")
		f.StringVar(&cfg.stock, "stock", "", "makes the client a stock client, which tries these `addresses` in order")
		f.IntVar(&cfg.sessions, "sessions", 1, cli.SessionsUsage)
	}, func() error { return cli.ErrorIf(cfg.sessions < 1, "-sessions must be positive") }); err != nil {
		return err
	}
	return runClient(cfg, out)
}

// ReplicaMain runs a replica until stdin is closed.
func ReplicaMain(args []string, out, errOut io.Writer) error {
	var failureTimeout time.Duration
	cfg, err := node.Parse(ReplicaName, args, out, errOut, func(f *flag.FlagSet) {
		f.DurationVar(&failureTimeout, "failure-timeout", 0, "the group's failure timeout; 0 is the default")
	})
	if err != nil {
		return err
	}

	options := append(Options(), replica.WithStateQuota(math.MaxInt/4))
	if failureTimeout > 0 {
		options = append(options, replica.WithFailureTimeout(failureTimeout))
	}
	crash := func() error { panic("the benchmark has requested a crash") }
	cfg.ServeMain(node.Service{
		Kind: replica.Tables(Tables()...), Register: Register, Options: options,
		Commands: map[string]func() error{DoPanic: crash, DoHugePages: useHugePages},
	})
	return nil
}
