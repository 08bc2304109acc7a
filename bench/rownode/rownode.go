// Package rownode implements the processes of the rows benchmark: replicas with a table of small
// rows, and their client.
//
// The benchmark copies this directory into the base revision and builds it there too, so it may use
// only what both revisions have.
package rownode

import (
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/kv"
)

// Name is the first argument of a process.
const Name = "row-node"

// BatchRows is the number of rows that one call of DoFill creates.
const BatchRows = 1000

// The values of Command.Do.
const (
	DoStatus  = "status"  // replica: report Ready, InSync and Collections
	DoMemory  = "memory"  // replica: collect garbage, and report Heap
	DoFill    = "fill"    // client: create Rows rows, or as many as the quota admits, and report Rows
	DoLoad    = "load"    // client: update Rows rows at Rate until DoEndLoad, and report P99
	DoEndLoad = "endload" // client
)

// A Command is a request to a process.
type Command struct {
	Do   string
	Rows int
	Rate float64 // per second
}

func (c Command) String() string { return c.Do }

// A Report is the reply to a Command.
type Report struct {
	Ready       bool
	InSync      int
	Collections uint64 // that the garbage collector has completed
	Heap        uint64 // in bytes
	Rows        int
	P99         time.Duration
}

type config struct {
	target, name, peers, dir string
	quota                    int
}

// Main runs a process until stdin is closed.
func Main(args []string, out, errOut io.Writer) error {
	var cfg config
	if err := cli.Parse(Name, args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&cfg.target, "target", "", "etcd's address and the group, as `host:port/group`")
		f.StringVar(&cfg.name, "name", "", "the replica's `name`; the client has none")
		f.StringVar(&cfg.peers, "peers", "", "the `address` of the replica's peer port")
		f.StringVar(&cfg.dir, "dir", "", "the `directory` of the replica's journal")
		f.IntVar(&cfg.quota, "quota", 0, "the state quota in `bytes`, or 0 for the default")
	}, func() error { return nil }); err != nil {
		return err
	}

	signal.Ignore(os.Interrupt) // the parent process handles Ctrl-C
	if cfg.name == "" {
		return runClient(cfg, out)
	}
	return runReplica(cfg, out, errOut)
}

// newRow returns the n-th row. Its key has 14 bytes, and its encoding 28.
func newRow(n int, version uint32) *kv.Record {
	return &kv.Record{
		Key:   fmt.Sprintf("%010d/%03d", n/BatchRows, n%BatchRows),
		Value: fmt.Appendf(nil, "%010d", version),
	}
}
