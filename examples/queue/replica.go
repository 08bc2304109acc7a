package main

import (
	"context"
	"io"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/examples/internal/demo"
	"github.com/understudy-rpc/understudy/examples/internal/demoserver"
	pb "github.com/understudy-rpc/understudy/examples/queue/queuepb"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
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
	service := pb.QueueServer(queues{})
	tables := release1
	if cfg.Version == "2" {
		service = queues2{}
		tables = release2
	}
	p := demoserver.Process{Config: cfg, In: in, Out: out, ErrOut: errOut,
		State: func(ctx context.Context) any { return readState(ctx, cfg) }}
	return p.Main(replica.Tables(tables...), func(s grpc.ServiceRegistrar) {
		pb.RegisterQueueServer(s, service)
	}, server.WithReplicaOptions(methodOptions...))
}
