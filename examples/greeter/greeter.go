package main

import (
	"context"
	"fmt"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/greeter/helloworld"
)

// greeter counts the greetings for each name. Its handler runs on every replica, so it must be
// deterministic: a handler that needs the time calls understudy.Now instead of time.Now.
type greeter struct {
	helloworld.UnimplementedGreeterServer
}

var counts = understudy.NewTable[*wrapperspb.UInt64Value]("counts")

// SayHello increments the count of the request's name.
func (greeter) SayHello(ctx context.Context, req *helloworld.HelloRequest) (*helloworld.HelloReply, error) {
	key := understudy.Key(req.GetName())
	count, _ := counts.Get(ctx, key)
	count.Value++
	counts.Put(ctx, key, count)
	return &helloworld.HelloReply{Message: fmt.Sprintf("Hello %s, greeting %d", req.GetName(), count.Value)}, nil
}
