// Package demoserver runs packages server and client under the demo's driver, which has flags of
// its own. A real service calls server.Main and client.Dial instead.
package demoserver

import (
	"context"
	"io"
	"log/slog"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/examples/internal/demo"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
	"github.com/understudy-rpc/understudy/server/client"
	"github.com/understudy-rpc/understudy/transport"
)

// A Process is one replica of a demo.
type Process struct {
	Config      demo.ReplicaConfig
	Journal     string // empty: the state is in memory only
	In          io.Reader
	Out, ErrOut io.Writer
	State       func(context.Context) any // reads the tables, for the demo's final check
}

// Main is like server.Main, but reports to the demo's driver and returns the exit code.
func (p Process) Main(kind replica.Kind, register func(grpc.ServiceRegistrar), opts ...server.Option) int {
	slog.SetDefault(demo.Logger(p.ErrOut, p.Config.Verbose))
	c := server.Config{Config: plaintext(p.Config.ProcessConfig), Service: p.Config.Group, Listen: "127.0.0.1:0",
		Peers: p.Config.Peers, Monitoring: "off", Journal: p.Journal, InMemory: p.Journal == ""}
	r := new(demo.Replica)
	r.State = func() any { return p.State(r.ReadContext()) }
	return r.Run(p.Config, p.In, p.Out, p.ErrOut, func(ctx context.Context, onFailover func(replica.Failover)) error {
		return server.Run(ctx, c, kind, register, append(opts,
			server.WithReplicaOptions(append(p.Config.Options(), replica.WithFailoverHook(onFailover))...),
			server.WithStartHook(func(started *replica.Replica, _ *grpc.Server) { r.SetReplica(started) }))...)
	})
}

// Dial is like client.Dial.
func Dial(c demo.ProcessConfig, service string, errOut io.Writer, opts ...transport.Option) (*grpc.ClientConn, error) {
	return plaintext(c).Dial(service,
		client.WithTransportOptions(append(opts, transport.WithLogger(demo.Logger(errOut, c.Verbose)))...))
}

func plaintext(c demo.ProcessConfig) client.Config {
	return client.Config{Etcd: c.Etcd, EtcdInsecure: true, Insecure: true}
}
