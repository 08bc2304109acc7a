// Command variants runs the service of package etcdapi for the benchmark stock.
//
//	variants plain|auth|keyed [flags of server.Main]
//
// plain equals the command etcdapi. auth adds an interceptor that checks a token and passes the
// user in the context. keyed adds a service whose writes have keys, which etcd's cannot have.
package main

import (
	"context"
	"log"
	"os"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
	"github.com/understudy-rpc/understudy/test/compat/etcdapi"
	"github.com/understudy-rpc/understudy/test/harness/editionspb"
)

const usage = "usage: variants plain|auth|keyed [flags]"

func main() {
	// The variant is not a flag, because Main takes its options before it parses the flags.
	if len(os.Args) < 2 {
		log.Fatal(usage)
	}
	variant := os.Args[1]
	os.Args = slices.Delete(os.Args, 1, 2)

	tables := etcdapi.Tables
	register := etcdapi.Register
	opts := []server.Option{server.WithReplicaOptions(etcdapi.Options...), server.WithStartHook(etcdapi.RegisterStatus)}

	switch variant {
	case "plain":
	case "auth":
		opts = append(opts, server.WithServerOptions(grpc.ChainUnaryInterceptor(authenticate)),
			server.WithReplicaOptions(replica.WithoutContextValues()),
			server.WithoutSessionAuth()) // the benchmark measures only the interceptor
	case "keyed":
		tables = append(tables, tasks)
		register = registerWithTasks
		opts = append(opts, server.WithReplicaOptions(replica.WithKey(editionspb.Tasks_Put_FullMethodName, "name")))
	default:
		log.Fatal(usage)
	}
	server.Main("etcdapi", replica.Tables(tables...), register, opts...)
}

type userKey struct{}

func authenticate(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	// The harness polls Status without a token.
	if info.FullMethod == pb.Maintenance_Status_FullMethodName {
		return next(ctx, req)
	}

	if !slices.Contains(metadata.ValueFromIncomingContext(ctx, "authorization"), "Bearer bench") {
		return nil, status.Error(codes.Unauthenticated, "the token is missing or wrong")
	}
	return next(context.WithValue(ctx, userKey{}, "bench"), req)
}

var tasks = understudy.NewTable[*editionspb.Task]("tasks")

func registerWithTasks(s grpc.ServiceRegistrar) {
	etcdapi.Register(s)
	editionspb.RegisterTasksServer(s, taskService{})
}

type taskService struct {
	editionspb.UnimplementedTasksServer
}

func (taskService) Put(ctx context.Context, task *editionspb.Task) (*editionspb.Task, error) {
	tasks.Put(ctx, understudy.Key(task.GetName()), task)
	return task, nil
}
