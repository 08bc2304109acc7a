package main

import (
	"context"
	"io"
	"net"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/examples/internal/demo"
	pb "github.com/understudy-rpc/understudy/examples/queue/queuepb"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/replica"
)

// methodOptions makes the queue every call's key. Watch is ordered so that it can wait for changes.
var methodOptions = []replica.Option{
	replica.WithKey(pb.Queue_Enqueue_FullMethodName, "queue"),
	replica.WithKey(pb.Queue_Dequeue_FullMethodName, "queue"),
	replica.WithKey(pb.Queue_Ack_FullMethodName, "queue"),
	replica.WithKey(pb.Queue_List_FullMethodName, "queue"),
	replica.WithKey(pb.Queue_Watch_FullMethodName, "queue"),
	replica.WithOrdered(pb.Queue_Watch_FullMethodName),
}

// replicaMain runs the replica subcommand: one replica of one shard. A real service would have a
// binary for each release; here --version selects it.
func replicaMain(cfg demo.ReplicaConfig, in io.Reader, out, errOut io.Writer) int {
	service, tables := pb.QueueServer(server{}), release1
	if cfg.Version == "2" {
		service, tables = server2{}, release2
	}
	process := new(demo.Replica)
	process.State = func() any { return readState(process.ReadContext(), cfg) }
	return process.Run(cfg, in, out, errOut, func(ctx context.Context, onFailover func(replica.Failover)) error {
		lis, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return err
		}
		defer lis.Close()
		peers, err := net.Listen("tcp", cfg.Peers)
		if err != nil {
			return err
		}
		defer peers.Close()
		opts := append(cfg.Options(), replica.WithPeerListener(peers, nil, nil), replica.WithFailoverHook(onFailover),
			replica.WithLogger(demo.Logger(errOut, cfg.Verbose)))
		r, err := replica.New(ctx, "etcd://"+cfg.Etcd+"/"+cfg.Group, replica.Tables(tables...),
			append(opts, methodOptions...)...)
		if err != nil {
			return err
		}
		process.SetReplica(r)
		s := grpc.NewServer(interceptor.ServerOptions(r)...)
		pb.RegisterQueueServer(r.Registrar(s), service)
		return r.Serve(ctx, s, lis)
	})
}
