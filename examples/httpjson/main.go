// Command httpjson serves a replicated greeter to stock gRPC clients, to grpcurl through
// reflection, and to HTTP/JSON clients through vanguard-go.
//
// Without flags it runs a single replica that needs no etcd. For a group, start several with the
// same -etcd and different -name, -grpc and -http. See docs/guides/clients-and-proxies.md.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/reflection"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/examples/greeter/helloworld"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/replica"
)

type greeter struct {
	helloworld.UnimplementedGreeterServer
}

var counts = understudy.NewTable[*wrapperspb.UInt64Value]("counts")

// SayHello increments the count of the request's name.
func (greeter) SayHello(ctx context.Context, req *helloworld.HelloRequest) (*helloworld.HelloReply, error) {
	count, _ := counts.Get(ctx, req.GetName())
	count.Value++
	counts.Put(ctx, req.GetName(), count)
	return &helloworld.HelloReply{Message: fmt.Sprintf("Hello %s, greeting %d", req.GetName(), count.Value)}, nil
}

func main() {
	etcd := flag.String("etcd", "", "`address` of etcd (default: a single replica without etcd)")
	name := flag.String("name", "a", "unique name of this replica")
	grpcAddr := flag.String("grpc", "127.0.0.1:7000", "`address` for gRPC")
	httpAddr := flag.String("http", "127.0.0.1:8000", "`address` for HTTP/JSON")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	grpcLis, httpLis := mustListen(*grpcAddr), mustListen(*httpAddr)
	fmt.Println("gRPC", grpcLis.Addr(), "HTTP", httpLis.Addr())
	if err := serve(ctx, *etcd, *name, grpcLis, httpLis); err != nil {
		log.Fatal(err)
	}
}

func mustListen(addr string) net.Listener {
	lis, err := net.Listen("tcp", addr)
	if err != nil {
		log.Fatal(err)
	}
	return lis
}

// serve runs one replica until ctx is done or a server fails.
func serve(ctx context.Context, etcd, name string, grpcLis, httpLis net.Listener) error {
	opts := []replica.Option{replica.WithName(name), replica.WithStockClients(replica.Anonymous)}
	if etcd == "" {
		opts = append(opts, replica.WithStore(memory.NewStore()))
	}
	r, err := replica.New(ctx, "etcd://"+etcd+"/httpjson", replica.Tables(counts), opts...)
	if err != nil {
		return err
	}
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	helloworld.RegisterGreeterServer(r.Registrar(s), greeter{})
	reflection.Register(s)

	transcoder, err := newTranscoder(helloworld.Greeter_ServiceDesc.ServiceName, s)
	if err != nil {
		return err
	}
	web := &http.Server{Handler: transcoder, ReadHeaderTimeout: 10 * time.Second}
	failed := make(chan error, 2)
	go func() { failed <- r.Serve(context.WithoutCancel(ctx), s, grpcLis) }()
	go func() { failed <- web.Serve(httpLis) }()
	select {
	case err = <-failed:
	case <-ctx.Done():
	}

	// gRPC cannot drain calls that arrived through ServeHTTP, so the HTTP server stops first.
	stopping, cancel := context.WithTimeout(context.Background(), 15*time.Second)
	defer cancel()
	err = errors.Join(err, web.Shutdown(stopping))
	stopErr := r.Stop(stopping)
	if etcd == "" && errors.Is(stopErr, replica.ErrLastInSync) {
		return err // a single replica is always the last one
	}
	return errors.Join(err, stopErr)
}
