package main

import (
	"context"
	"fmt"

	"github.com/understudy-rpc/understudy"
	"google.golang.org/grpc"

	"{{.Path}}/pb"
)

// Tables hold all of the state, because a failover loses whatever is in other variables. A handler
// reaches the rows through its context.
var counts = understudy.NewTable[*pb.Count]("counts")

// A topic numbers the events of each key. This one keeps the newest 100.
var greetings = understudy.NewTopic[*pb.Greeting]("greetings", "number", 100)

// declarations lists all tables, indexes, views, topics, timers, tasks and migrations, for main and
// the tests.
var declarations = []understudy.Declaration{counts, greetings}

// register registers the gRPC services. main and the tests share it.
func register(s grpc.ServiceRegistrar) {
	pb.RegisterGreeterServer(s, greeter{})
}

type greeter struct {
	pb.UnimplementedGreeterServer
}

// SayHello is ordinary Go: it may read the clock, create UUIDs and use the values of interceptors.
// Its writes commit once, and an error rolls them back. After a failover it may run again, so make
// payments and send mail in an understudy.Task.
func (greeter) SayHello(ctx context.Context, req *pb.SayHelloRequest) (*pb.SayHelloResponse, error) {
	key := understudy.Key(req.Name)
	count, _ := counts.Get(ctx, key) // an empty message if there is no row
	count.Greetings++
	counts.Put(ctx, key, count)

	message := fmt.Sprintf("Hello %s, greeting %d", req.Name, count.Greetings)
	greetings.Append(ctx, key, &pb.Greeting{Message: message})
	return &pb.SayHelloResponse{Message: message}, nil
}

// WatchGreetings is a live read, which continues through failovers. To send the latest result of a
// query instead of events, use understudy.Follow.
func (greeter) WatchGreetings(req *pb.WatchGreetingsRequest, stream pb.Greeter_WatchGreetingsServer) error {
	return greetings.Follow(stream, understudy.Key(req.Name), req.After)
}
