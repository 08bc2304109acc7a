package fleetnode

import (
	"context"
	"io"
	"os"
	"slices"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/pausenode"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
)

// runReplica runs server.Main, and ends the process when stdin is closed. The replica also has the
// service of package pausenode, for that package's callers and for the idle clients.
func runReplica(cfg config, out io.Writer) {
	serveCommands := func(r *replica.Replica) {
		handle := func(ctx context.Context, c Command) (Report, error) { return handleAtReplica(ctx, r, c) }
		link := process.NewLink[Command, Report](out)
		_ = link.Serve(context.Background(), os.Stdin, handle) // the parent notices the exit
		os.Exit(0)
	}
	registerServices := func(r grpc.ServiceRegistrar) {
		r.RegisterService(&service, struct{}{})
		pausenode.Register(r)
	}

	os.Args = []string{os.Args[0], "-name", cfg.name, "-etcd", cfg.etcd, "-tls", replicaTLSDir(cfg.dir),
		"-journal", cfg.journal, "-listen", cfg.listen, "-peers", cfg.peers, "-monitoring", "off"}
	server.Main(cfg.group, replica.Tables(slices.Concat(declarations, pausenode.Tables())...), registerServices,
		server.WithReplicaOptions(pausenode.Options()...),
		server.WithStartHook(func(r *replica.Replica, _ *grpc.Server) { go serveCommands(r) }))
}

func handleAtReplica(ctx context.Context, r *replica.Replica, c Command) (Report, error) {
	switch c.Do {
	case DoMemory:
		return Report{LiveBytes: meter.LiveMemory()}, nil
	case DoStatus:
		s := r.Status()
		return Report{Replica: ReplicaStatus{
			IsPrimary: s.Role == replica.RolePrimary, IsReady: s.NotReadyReason == "", Epoch: s.Epoch,
			InSync: len(s.InSync), Streams: s.Streams, Detached: s.Detached,
		}}, nil
	case DoHandover:
		return Report{}, r.Handover(ctx, "")
	}
	return Report{}, process.Unknown(c)
}
