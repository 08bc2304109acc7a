// Package fleetnode implements the processes of the fleet benchmark: replicas of a service with
// leases under server.Main, and a process with many quiet clients. A worker is a client that has a
// subscription and renews a lease. An idle client has only a session.
package fleetnode

import (
	"flag"
	"io"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
)

// Name is the first argument of a process.
const Name = "fleet-node"

// The values of Command.Do.
const (
	DoMemory   = "memory"   // any process: collect garbage, and report LiveBytes
	DoStatus   = "status"   // replica: report Replica
	DoHandover = "handover" // replica

	DoStartWorkers = "workers"  // clients: reply once each has its lease
	DoBeginWindow  = "begin"    // clients: forget the workers' earlier calls
	DoWindow       = "window"   // clients: report Window
	DoWriteEach    = "each"     // clients: make one write with each, which opens an idle client's session
	DoWrite        = "write"    // clients: make one write with Client, and report Latency
	DoRead         = "read"     // clients: the same with a read-only method
	DoSchedIdle    = "schedule" // clients: run under Linux's policy SCHED_IDLE from now on
)

// A Command is a request to a process.
type Command struct {
	Do     string
	Client int           // an index within the process
	Term   time.Duration // for DoStartWorkers
	Since  time.Time     // for DoWindow; see Window.IsSteady
}

func (c Command) String() string { return c.Do }

// A Report is the reply to a Command.
type Report struct {
	LiveBytes uint64 // of the heap and the stacks
	Replica   ReplicaStatus
	Window    Window
	Latency   time.Duration
}

// A ReplicaStatus is a part of replica.Status.
type ReplicaStatus struct {
	IsPrimary, IsReady        bool
	Epoch                     uint64
	InSync, Streams, Detached int
}

// A Window describes the workers' calls that have ended since DoBeginWindow.
type Window struct {
	Renewed    int       // workers with a successful call
	LastReturn time.Time // the latest of their first successes
	Failed     int       // calls
	Ended      int       // subscriptions that have ended or were refused
	LastError  string
	Slowest    time.Duration // of all calls, including the failed ones
	Handshakes int           // with replicas, including those that a client has abandoned

	// IsSteady is true if every worker has its subscription, and has renewed its lease with a call
	// that began after Command.Since and after the last error of any worker.
	IsSteady bool
}

type config struct {
	etcd, group, dir             string
	name, journal, listen, peers string // of a replica
	seeds                        string
	first, clients               int
	stock, hidesSocket           bool
}

// Main runs a process until stdin is closed.
func Main(args []string, out, errOut io.Writer) error {
	var cfg config
	if err := cli.Parse(Name, args, errOut, func(f *flag.FlagSet) {
		cli.EtcdVars(f, &cfg.etcd, &cfg.group)
		f.StringVar(&cfg.dir, "dir", "", "the `directory` that IssueCertificates has filled")
		f.StringVar(&cfg.name, "name", "", "the replica's `name`; clients have none")
		f.StringVar(&cfg.journal, "journal", "", "the `directory` of the replica's journal")
		f.StringVar(&cfg.listen, "listen", "", "the `address` of the replica's client port")
		f.StringVar(&cfg.peers, "peers", "", "the `address` of the replica's peer port")
		f.StringVar(&cfg.seeds, "seeds", "", "the replicas' `addresses`, for clients without -etcd")
		f.IntVar(&cfg.first, "first", 0, "the number of the first client's certificate")
		f.IntVar(&cfg.clients, "clients", 1, "number of clients")
		f.BoolVar(&cfg.stock, "stock", false, "use stock gRPC clients, which need -seeds")
		f.BoolVar(&cfg.hidesSocket, "hide-socket", false, "wrap the sockets, so that clients cannot inspect them")
	}, func() error { return cli.ErrorIf(cfg.clients < 1, "-clients must be positive") }); err != nil {
		return err
	}

	if cfg.name == "" {
		return runClients(cfg, out)
	}
	runReplica(cfg, out)
	return nil
}
