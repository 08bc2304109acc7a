// Package fleetnode implements the processes of the fleet benchmark: replicas of a service with
// leases under server.Main, and a process with many quiet clients. A worker is a client that has a
// subscription and renews a lease. An idle client has only a session.
package fleetnode

import (
	"flag"
	"io"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/node"
	"github.com/understudy-rpc/understudy/bench/pausenode"
	"github.com/understudy-rpc/understudy/replica"
)

// The first arguments of the processes.
const (
	ReplicaName = "fleet-replica"
	ClientsName = "fleet-clients"
)

// The values of Command.Do.
const (
	DoMemory       = "memory"   // collect garbage, and report LiveBytes
	DoStartWorkers = "workers"  // reply once each client has its lease
	DoBeginWindow  = "begin"    // forget the workers' earlier calls
	DoWindow       = "window"   // report Window
	DoWriteEach    = "each"     // make one write with each client, which opens an idle client's session
	DoWrite        = "write"    // make one write with Client, and report Latency
	DoRead         = "read"     // the same with a read-only method
	DoSchedIdle    = "schedule" // run under Linux's policy SCHED_IDLE from now on
)

// A Command is a request to a process with clients.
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
	Window    Window
	Latency   time.Duration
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
	etcd, group, dir   string
	seeds              string
	first, clients     int
	stock, hidesSocket bool
}

// ClientsMain runs a process with clients until stdin is closed.
func ClientsMain(args []string, out, errOut io.Writer) error {
	var cfg config
	if err := cli.Parse(ClientsName, args, errOut, func(f *flag.FlagSet) {
		cli.EtcdVars(f, &cfg.etcd, &cfg.group)
		f.StringVar(&cfg.dir, "dir", "", "the `directory` that IssueCertificates has filled")
		f.StringVar(&cfg.seeds, "seeds", "", "the replicas' `addresses`, for clients without -etcd")
		f.IntVar(&cfg.first, "first", 0, "the number of the first client's certificate")
		f.IntVar(&cfg.clients, "clients", 1, "number of clients")
		f.BoolVar(&cfg.stock, "stock", false, "use stock gRPC clients, which need -seeds")
		f.BoolVar(&cfg.hidesSocket, "hide-socket", false, "wrap the sockets, so that clients cannot inspect them")
	}, func() error { return cli.ErrorIf(cfg.clients < 1, "-clients must be positive") }); err != nil {
		return err
	}
	return runClients(cfg, out)
}

// ReplicaMain runs a replica until stdin is closed. It also has the service of package pausenode,
// for that package's callers and for the idle clients.
func ReplicaMain(args []string, out, errOut io.Writer) error {
	cfg, err := node.Parse(ReplicaName, args, out, errOut, nil)
	if err != nil {
		return err
	}

	cfg.ServeMain(node.Service{
		Kind: replica.Tables(slices.Concat(declarations, pausenode.Tables())...),
		Register: func(r grpc.ServiceRegistrar) {
			r.RegisterService(&service, struct{}{})
			pausenode.Register(r)
		},
		Options: pausenode.Options(),
	})
	return nil
}
