package main

import (
	"context"
	"fmt"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/examples/greeter/helloworld"
	"github.com/understudy-rpc/understudy/interceptor"
)

// hello calls SayHello once and prints the reply. Only the target and the dial options differ from
// a plain gRPC client.
func hello(ctx context.Context, etcd, name string, out io.Writer) error {
	conn, err := grpc.NewClient("replicated://"+etcd+"/greeter",
		append(interceptor.DialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		return err
	}
	defer conn.Close()

	reply, err := helloworld.NewGreeterClient(conn).SayHello(ctx, &helloworld.HelloRequest{Name: name})
	if err != nil {
		return err
	}
	_, err = fmt.Fprintln(out, reply.GetMessage())
	return err
}
