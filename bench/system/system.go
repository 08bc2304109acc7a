package system

import (
	"context"
	"errors"
	"net"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/counter"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/meter"
)

// System is an implementation of the counter service under test. All systems share the handler, the
// load generator and the measurements.
type System struct {
	Name       string
	Replicated bool // if false, there is a single server
	Raft       bool // servers implement raftServer
	Unary      bool // callers make unary calls even with -streams
	Passive    bool // backups do not execute calls
	nested     bool // handlers call a second service
	Disk       bool // servers persist their logs
	stock      bool // the client does not use the library
	External   bool // the state is in another program, so only control.DoTotals reports it
	Production bool // set up as the guides say, and so without ballast; see production.go
	Workload   Workload
	// Prepare, if not nil, runs once before the servers start. The client then gets Target.Dir too.
	Prepare func(ctx context.Context, cfg Target) error
	// server creates a server for app. It must route peer connections through m.
	server func(cfg serverConfig, app *adder, m *meter.Meter) (server, error)
	// Dial creates a client connection through m.
	Dial func(cfg Target, m *meter.Meter) (*grpc.ClientConn, error)
	// NewClient replaces Dial if the system does not use gRPC. The timeout applies to each attempt.
	NewClient func(cfg Target, timeout time.Duration) counter.CounterClient
}

// server is one server of a system. status and state may be called concurrently at any time.
type server interface {
	// serve serves on lis until ctx ends. It is called once.
	serve(ctx context.Context, lis net.Listener) error
	// status returns this server's view of its group.
	status() control.GroupStatus
	// state summarizes this server's copy of the application state.
	state() control.State
}

// InsecureCredentials is the dial option for a connection without TLS.
var InsecureCredentials = grpc.WithTransportCredentials(insecure.NewCredentials())

// eventLog counts log lines and copies them to stderr. A replica in steady state logs nothing.
type eventLog struct{ events atomic.Uint64 }

func (l *eventLog) Write(b []byte) (int, error) {
	l.events.Add(1)
	return os.Stderr.Write(b)
}

// Target says where a client finds a system. Each system uses the fields that it needs.
type Target struct {
	Etcd, Group string
	Servers     []string // host:port, the primary's first
	Dir         string   // the fleet's directory
	tls         bool     // set by productionRaft
}

// Check returns an error unless a system has this name.
func Check(name string) error {
	_, ok := Find(name)
	return cli.ErrorIf(!ok, "unknown system %q", name)
}

// ParseNames parses and validates a comma-separated list of systems.
func ParseNames(list string) (names []string, err error) {
	names = strings.Split(list, ",")
	for _, name := range names {
		err = errors.Join(err,
			cli.ErrorIf(!slices.Contains(ComparedNames(), name), "unknown system %q; use one of %s", name,
				strings.Join(ComparedNames(), ", ")))
	}
	return names, err
}
