package node

import (
	"context"
	"errors"
	"flag"
	"io"
	"log/slog"
	"net"
	"os"
	"os/signal"
	"sync/atomic"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
)

// A Service is what a replica runs.
type Service struct {
	Kind     replica.Kind
	Register func(grpc.ServiceRegistrar)
	Options  []replica.Option

	Commands map[string]func() error // further values of Command.Do; may be nil
	Runs     *atomic.Int64           // counts the runs of a waiting method, for Report.Runs; may be nil
}

// A Config holds the flags that a [Group] passes to each replica.
type Config struct {
	etcd, group, name           string
	listen, peers, journal, tls string
	out, errOut                 io.Writer
}

// Parse parses the arguments of a replica's process. declare adds the service's own flags, and may
// be nil. The replica answers its commands on out, and logs to errOut.
func Parse(command string, args []string, out, errOut io.Writer, declare func(*flag.FlagSet)) (Config, error) {
	c := Config{out: out, errOut: errOut}
	err := cli.Parse(command, args, errOut, func(f *flag.FlagSet) {
		cli.EtcdVars(f, &c.etcd, &c.group)
		f.StringVar(&c.name, "name", "", "the replica's `name`")
		f.StringVar(&c.listen, "listen", "", "the `address` of the client port")
		f.StringVar(&c.peers, "peers", "", "the `address` of the peer port")
		f.StringVar(&c.journal, "journal", "", "the `directory` of the synced journal, if there is one")
		f.StringVar(&c.tls, "tls", "", "the `directory` of the certificates, for server.Main")
		if declare != nil {
			declare(f)
		}
	}, func() error {
		return cli.ErrorIf(c.listen == "" || c.peers == "", "-listen and -peers are required")
	})
	return c, err
}

// Serve runs s on the bare library and without TLS, until stdin is closed. The handlers are
// deterministic, so every replica runs them, unless s.Options has replica.WithOrdinaryHandlers,
// which takes precedence.
func (c Config) Serve(s Service) (err error) {
	signal.Ignore(os.Interrupt) // the parent process handles Ctrl-C
	clients, clientsErr := net.Listen("tcp", c.listen)
	peers, peersErr := net.Listen("tcp", c.peers)
	if err := errors.Join(clientsErr, peersErr); err != nil {
		return err
	}

	// The two nils are the client and server credentials between replicas, which use plaintext.
	opts := []replica.Option{replica.WithName(c.name), replica.WithPeerListener(peers, nil, nil),
		replica.WithLogger(slog.New(slog.NewTextHandler(c.errOut, nil))), replica.WithDeterministic()}
	if c.journal != "" {
		j, openErr := disk.Open(c.journal, disk.Sync)
		if openErr != nil {
			return openErr
		}
		defer func() { err = errors.Join(err, j.Close()) }()
		opts = append(opts, replica.WithJournal(j))
	}

	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	r, err := replica.New(ctx, "etcd://"+c.etcd+"/"+c.group, s.Kind, append(opts, s.Options...)...)
	if err != nil {
		return err
	}

	// The interceptors pass each call through r, and its Registrar tells r the service's methods.
	grpcServer := grpc.NewServer(interceptor.ServerOptions(r)...)
	s.Register(r.Registrar(grpcServer))
	go c.serveCommands(s, r, cancel)
	return r.Serve(ctx, grpcServer, clients)
}

// ServeMain runs s under server.Main, with mutual TLS and a journal, and with the same kind of
// handlers as Serve. It replaces os.Args, from which Main reads its settings. It ends the process
// when stdin is closed.
func (c Config) ServeMain(s Service) {
	os.Args = []string{os.Args[0], "-name", c.name, "-etcd", c.etcd, "-tls", c.tls, "-journal", c.journal,
		"-listen", c.listen, "-peers", c.peers, "-monitoring", "off"}
	// Main creates the replica itself, and hands it to this hook.
	onStart := func(r *replica.Replica, _ *grpc.Server) { go c.serveCommands(s, r, func() { os.Exit(0) }) }
	server.Main(c.group, s.Kind, s.Register, server.WithReplicaOptions(replica.WithDeterministic()),
		server.WithReplicaOptions(s.Options...), server.WithStartHook(onStart))
}

// serveCommands answers the parent until stdin is closed, and then calls stop.
func (c Config) serveCommands(s Service, r *replica.Replica, stop func()) {
	defer stop()
	handle := func(ctx context.Context, command Command) (Report, error) { return s.handle(ctx, r, command) }
	link := process.NewLink[Command, Report](c.out)
	_ = link.Serve(context.Background(), os.Stdin, handle) // the parent notices the exit
}
