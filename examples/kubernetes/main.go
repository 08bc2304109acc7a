// Command kubernetes is a greeter for the Helm chart in charts/understudy. Without arguments it
// runs a replica, configured by the chart's environment variables. With "hello NAME" it makes one
// call. See docs/operations/kubernetes.md.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net"
	"os"
	"os/signal"
	"syscall"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/greeter/helloworld"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
)

var counts = understudy.NewTable[*wrapperspb.UInt64Value]("counts")

type greeter struct {
	helloworld.UnimplementedGreeterServer
}

// SayHello increments the count of the request's name.
func (greeter) SayHello(ctx context.Context, req *helloworld.HelloRequest) (*helloworld.HelloReply, error) {
	count, _ := counts.Get(ctx, req.GetName())
	count.Value++
	counts.Put(ctx, req.GetName(), count)
	return &helloworld.HelloReply{Message: fmt.Sprintf("Hello %s, greeting %d", req.GetName(), count.Value)}, nil
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	err := errors.New("usage: greeter [hello NAME]")
	switch args := os.Args[1:]; {
	case len(args) == 0:
		err = serve(ctx)
	case len(args) == 2 && args[0] == "hello":
		err = hello(ctx, args[1])
	}
	if err != nil {
		log.Fatal(err)
	}
}

// serve runs a replica until ctx is done.
func serve(ctx context.Context) error {
	store, err := openStore()
	if err != nil {
		return err
	}
	certs, err := loadCertificates(env("TLS"))
	if err != nil {
		return err
	}
	clients, clientsErr := net.Listen("tcp", env("LISTEN"))
	peers, peersErr := net.Listen("tcp", env("PEERS"))
	probes, probesErr := net.Listen("tcp", env("HEALTH"))
	if err := errors.Join(clientsErr, peersErr, probesErr); err != nil {
		return err
	}
	statuses := health.NewServer()
	options := []replica.Option{
		replica.WithStore(store),
		replica.WithName(env("NAME")),
		replica.WithAdvertiseAddr(env("ADVERTISE")),
		replica.WithPeerListener(peers, credentials.NewTLS(certs.client()), credentials.NewTLS(certs.peerServer())),
		replica.WithHealthServer(statuses),
		replica.WithKey(helloworld.Greeter_SayHello_FullMethodName, "name"),
	}
	if shard := env("SHARD"); shard != "" {
		options = append(options, replica.WithShard(shard))
	}
	if env("BOOTSTRAP") == "false" {
		options = append(options, replica.WithoutBootstrap())
	}
	if dir := env("JOURNAL"); dir != "" {
		j, err := disk.Open(dir, disk.Sync)
		if err != nil {
			return err
		}
		defer j.Close()
		options = append(options, replica.WithJournal(j))
	}
	r, err := replica.New(ctx, env("SERVICE"), replica.Tables(counts), options...)
	if err != nil {
		return err
	}

	// Probes do not support TLS, so the health service has a port of its own.
	probeServer := grpc.NewServer()
	healthpb.RegisterHealthServer(probeServer, statuses)
	go func() { _ = probeServer.Serve(probes) }()
	defer probeServer.Stop()

	s := grpc.NewServer(append(interceptor.ServerOptions(r), grpc.Creds(credentials.NewTLS(certs.server())))...)
	helloworld.RegisterGreeterServer(r.Registrar(s), greeter{})
	return r.Serve(ctx, s, clients)
}

// dial connects to the service, whether or not it is sharded.
func dial() (*grpc.ClientConn, error) {
	store, err := openStore()
	if err != nil {
		return nil, err
	}
	certs, err := loadCertificates(env("TLS"))
	if err != nil {
		return nil, err
	}
	return grpc.NewClient("replicated:///"+env("SERVICE"), append(interceptor.DialOptions(transport.WithStore(store)),
		grpc.WithTransportCredentials(credentials.NewTLS(certs.client())))...)
}

func hello(ctx context.Context, name string) error {
	conn, err := dial()
	if err != nil {
		return err
	}
	defer conn.Close()
	reply, err := helloworld.NewGreeterClient(conn).SayHello(ctx, &helloworld.HelloRequest{Name: name})
	if err != nil {
		return err
	}
	fmt.Println(reply.GetMessage())
	return nil
}
