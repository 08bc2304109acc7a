// Command greeter is gRPC's hello world service with replicated state. The service is in
// greeter.go, the server in server.go and the client in client.go.
//
//	greeter etcd         run a local etcd
//	greeter serve NAME   run one replica
//	greeter hello NAME   make one call
//	greeter              run the demo: three replicas under load, with the primary killed every 3 s
//
// README.md describes the demo's flags and its replica and client subcommands.
package main

import (
	"context"
	"log"
	"os"

	"github.com/understudy-rpc/understudy/examples/internal/greeterdemo"
)

const localEtcd = "127.0.0.1:2379"

func main() {
	var err error
	switch args := os.Args[1:]; {
	case len(args) == 2 && args[0] == "serve":
		err = serve(context.Background(), localEtcd, args[1])
	case len(args) == 2 && args[0] == "hello":
		err = hello(context.Background(), localEtcd, args[1], os.Stdout)
	default:
		service := greeterdemo.Service{Greeter: greeter{}, Counts: counts}
		os.Exit(greeterdemo.Main(service, args, os.Stdin, os.Stdout, os.Stderr))
	}
	if err != nil {
		log.Fatal(err)
	}
}
