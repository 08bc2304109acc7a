// Package driver turns an example's service, a load generator and a checker into a suite: a program
// that runs them under package demo, and starts itself as the replicas and the client.
//
// The replicas use package server, like the examples' own commands, and also report their status
// and their tables to the parent process.
package driver

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"log/slog"
	"os"
	"os/signal"
	"testing"

	"go.uber.org/goleak"
	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
	"github.com/understudy-rpc/understudy/server/client"
	"github.com/understudy-rpc/understudy/test/harness/demo"
	"github.com/understudy-rpc/understudy/transport"
)

// Suite describes one example's suite.
type Suite struct {
	Name    string // of the suite and of its group
	Callers int    // default of the flag --callers
	// Service is called once in each replica process.
	Service func(*Process) (Service, error)
	// ClientFlags, if not nil, declares the flags that Prepare adds to Runner.ClientArgs.
	ClientFlags func(*flag.FlagSet)
	// NewLoad is called once in the client process.
	NewLoad func(conn *grpc.ClientConn, callers int) Load
	// Prepare is called in the parent process. It must set the runner's Verify, may set other
	// fields, and returns an error for flags that the suite does not support. stop may be nil;
	// otherwise it is called after the run.
	Prepare func(*demo.Runner) (stop func(), err error)
}

// Service is what one replica serves.
type Service struct {
	Tables   []understudy.Declaration
	Options  []replica.Option
	Register func(grpc.ServiceRegistrar)
	// State reads the tables after the run. Runner.Verify receives its result as JSON.
	State func(context.Context) any
}

// Load is a load generator that embeds a demo.Recorder.
type Load interface {
	demo.Load
	Serve(ctx context.Context, in io.Reader, out io.Writer, l demo.Load) error
}

// Process holds the flags of a replica process.
type Process struct {
	demo.ReplicaConfig

	listen string // host:port in the flag --listen, which Runner.ReplicaArgs may add
}

// Main runs the suite, or the child process that the command line names, and exits. The exit code
// is 1 if a call or a check fails, and 2 for invalid arguments.
func (s Suite) Main() {
	s.exitIfChild()
	var cfg demo.Config
	flags := flag.NewFlagSet(s.Name, flag.ExitOnError)
	cfg.Flags(flags)
	callers := flags.Int("callers", s.Callers, "number of concurrent callers")
	parse(flags, os.Args[1:], func() error {
		return errors.Join(cfg.Check(), demo.CheckRange("callers", *callers, 1, 1000),
			demo.CheckRange("replicas", cfg.Replicas, 1, 13), // two groups share the names a to z
			demo.ErrorIf(cfg.Async, "--async is not supported: the checkers tolerate no loss"))
	})
	r, stop, err := s.newRunner(cfg, *callers)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(2)
	}
	code := r.Main(os.Stdout, os.Stderr)
	stop()
	os.Exit(code)
}

// TestMain runs the tests and checks for leaked goroutines, unless the test binary was started as a
// child process.
func (s Suite) TestMain(m *testing.M) {
	s.exitIfChild()
	goleak.VerifyTestMain(m,
		goleak.IgnoreTopFunction("github.com/understudy-rpc/understudy/internal/testutil/process.startAll"))
}

// Runner returns the suite's runner for a test.
func (s Suite) Runner(t *testing.T, cfg demo.Config, callers int) *demo.Runner {
	t.Helper()
	r, stop, err := s.newRunner(cfg, callers)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(stop)
	return r
}

func (s Suite) newRunner(cfg demo.Config, callers int) (r *demo.Runner, stop func(), err error) {
	r = &demo.Runner{
		Config:     cfg,
		Group:      s.Name,
		Workload:   fmt.Sprintf("%d callers", callers),
		ClientArgs: []string{"--callers", fmt.Sprint(callers)},
	}
	stop, err = s.Prepare(r)
	if stop == nil {
		stop = func() {}
	}
	return r, stop, err
}

// exitIfChild runs a replica or the client and exits, if the first argument names one.
func (s Suite) exitIfChild() {
	if len(os.Args) < 2 {
		return
	}
	switch os.Args[1] {
	case "replica":
		os.Exit(s.runReplica(os.Args[2:]))
	case "client":
		if err := s.runClient(os.Args[2:]); err != nil {
			log.Fatal(err)
		}
		os.Exit(0)
	}
}

// runReplica is like server.Main, but reports to the parent process and returns the exit code.
func (s Suite) runReplica(args []string) int {
	p := new(Process)
	flags := flag.NewFlagSet(s.Name+" replica", flag.ExitOnError)
	p.Flags(flags, s.Name)
	flags.StringVar(&p.Shard, "shard", "", "the shard's `name`")
	flags.StringVar(&p.listen, "listen", "127.0.0.1:0", "`host:port` for clients")
	parse(flags, args, p.Check)
	slog.SetDefault(demo.Logger(os.Stderr, p.Verbose))
	service, err := s.Service(p)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	cfg := server.Config{Config: plaintext(p.ProcessConfig), Service: p.Group, Listen: p.listen,
		Peers: p.Peers, Monitoring: "off", InMemory: true}
	r := new(demo.Replica)
	r.State = func() any { return service.State(r.ReadContext()) }
	serve := func(ctx context.Context, onFailover func(replica.Failover)) error {
		return server.Run(ctx, cfg, replica.Tables(service.Tables...), service.Register, server.WithOrdinaryHandlers(),
			server.WithReplicaOptions(service.Options...),
			server.WithReplicaOptions(append(p.Options(), replica.WithFailoverHook(onFailover))...),
			server.WithStartHook(func(started *replica.Replica, _ *grpc.Server) { r.SetReplica(started) }))
	}
	return r.Run(p.ReplicaConfig, os.Stdin, os.Stdout, os.Stderr, serve)
}

// runClient generates the load as the parent process commands.
func (s Suite) runClient(args []string) error {
	var cfg demo.ProcessConfig
	flags := flag.NewFlagSet(s.Name+" client", flag.ExitOnError)
	cfg.Flags(flags, s.Name)
	callers := flags.Int("callers", s.Callers, "number of concurrent callers")
	if s.ClientFlags != nil {
		s.ClientFlags(flags)
	}
	parse(flags, args, cfg.Check)
	conn, err := dial(cfg)
	if err != nil {
		return err
	}
	defer conn.Close()
	signal.Ignore(os.Interrupt) // the parent process handles Ctrl-C
	l := s.NewLoad(conn, *callers)
	return l.Serve(context.Background(), os.Stdin, os.Stdout, l)
}

// parse exits if the arguments are invalid.
func parse(flags *flag.FlagSet, args []string, check func() error) {
	if demo.Parse(flags, args, check) != nil { // Parse has printed the error
		os.Exit(2)
	}
}

func dial(c demo.ProcessConfig) (*grpc.ClientConn, error) {
	logger := transport.WithLogger(demo.Logger(os.Stderr, c.Verbose))
	return plaintext(c).Dial(c.Group, client.WithTransportOptions(logger))
}

func plaintext(c demo.ProcessConfig) client.Config {
	return client.Config{Etcd: c.Etcd, EtcdInsecure: true, Insecure: true}
}
