// Package pausenode implements the processes of the pause benchmark: replicas under server.Main,
// and their clients.
package pausenode

import (
	"flag"
	"io"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
)

// Name is the first argument of a process.
const Name = "pause-node"

// The values of Command.Do.
const (
	DoStatus    = "status"    // replica: report IsPrimary, Ready and InSync
	DoHandover  = "handover"  // replica
	DoPanic     = "panic"     // replica: crash, without a reply
	DoHugePages = "hugepages" // replica: move the heap to huge pages
	DoMemory    = "memory"    // replica: report ResidentMiB and HugeMiB
	DoFill      = "fill"      // client: create MiB of rows
	DoWrite     = "write"     // client: start the callers, and reply once every session has made a call
	DoRead      = "read"      // client: the same with a read-only method
	DoEndLoad   = "endload"   // client: report the latencies of the calls that have ended after Since
)

// A Command is a request to a process.
type Command struct {
	Do    string
	MiB   int
	Since time.Time
}

func (c Command) String() string { return c.Do }

// A Report is the reply to a Command.
type Report struct {
	IsPrimary, Ready     bool
	InSync               int
	ResidentMiB, HugeMiB int
	P50, P99, Slowest    time.Duration
}

type config struct {
	etcd, group, tls, name string
	journal, listen, peers string        // of a replica
	failureTimeout         time.Duration // of a replica; 0 means the default
	sessions               int           // of a client
	stock                  string        // the addresses of a stock client; empty for a library client
}

// Main runs a process until stdin is closed.
func Main(args []string, out, errOut io.Writer) error {
	var cfg config
	if err := cli.Parse(Name, args, errOut, func(f *flag.FlagSet) {
		cli.EtcdVars(f, &cfg.etcd, &cfg.group)
		f.StringVar(&cfg.tls, "tls", "", "the `directory` of the certificates")
		f.StringVar(&cfg.name, "name", "", "the process's `name`")
		f.StringVar(&cfg.journal, "journal", "", "the `directory` of the replica's journal; a client has none")
		f.StringVar(&cfg.listen, "listen", "", "the `address` of the replica's client port")
		f.StringVar(&cfg.peers, "peers", "", "the `address` of the replica's peer port")
		f.DurationVar(&cfg.failureTimeout, "failure-timeout", 0, "the group's failure timeout; 0 is the default")
		f.StringVar(&cfg.stock, "stock", "", "makes the client a stock client, which tries these `addresses` in order")
		f.IntVar(&cfg.sessions, "sessions", 1, cli.SessionsUsage)
	}, func() error { return cli.ErrorIf(cfg.sessions < 1, "-sessions must be positive") }); err != nil {
		return err
	}

	if cfg.journal == "" {
		return runClient(cfg, out)
	}
	runReplica(cfg, out)
	return nil
}
