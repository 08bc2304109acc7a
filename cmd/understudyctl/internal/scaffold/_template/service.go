package main

import (
	"context"
	"fmt"

	"github.com/understudy-rpc/understudy"
	"google.golang.org/grpc"

	"{{.Path}}/pb"
)

// Tables hold all of the state. Each replica has its own rows, which a handler reaches through its
// context.
var counts = understudy.NewTable[*pb.Count]("counts")

// declarations lists every table, index, topic, timer and migration. main and the tests share it.
var declarations = []understudy.Declaration{counts}

// register registers the gRPC services. main and the tests share it.
func register(s grpc.ServiceRegistrar) {
	pb.RegisterGreeterServer(s, greeter{})
}

type greeter struct {
	pb.UnimplementedGreeterServer
}

// SayHello runs on every replica, so it must be deterministic: use understudy.Now and
// understudy.Rand instead of the clock and math/rand. An error rolls back its writes.
func (greeter) SayHello(ctx context.Context, req *pb.SayHelloRequest) (*pb.SayHelloResponse, error) {
	key := understudy.Key(req.Name)
	count, _ := counts.Get(ctx, key) // an empty message if there is no row
	count.Greetings++
	counts.Put(ctx, key, count)
	return &pb.SayHelloResponse{Message: fmt.Sprintf("Hello %s, greeting %d", req.Name, count.Greetings)}, nil
}

// WatchCount is a live read. Follow sends the function's result, and calls the function again when
// a row that it has read changes. The stream continues through failovers.
func (greeter) WatchCount(req *pb.WatchCountRequest, stream pb.Greeter_WatchCountServer) error {
	return understudy.Follow(stream, func(ctx context.Context, _ *pb.Count) (*pb.Count, error) {
		count, _ := counts.Get(ctx, understudy.Key(req.Name))
		return count, nil
	})
}
