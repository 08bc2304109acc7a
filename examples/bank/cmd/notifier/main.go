// Command notifier runs the bank's unreplicated notifier, which prints each notice.
package main

import (
	"log"
	"net"
	"os"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/examples/bank"
	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
)

func main() {
	lis, err := net.Listen("tcp", "127.0.0.1:50070")
	if err != nil {
		log.Fatal(err)
	}
	s := grpc.NewServer()
	bankpb.RegisterNotifierServer(s, bank.NewNotifier(os.Stdout))
	log.Fatal(s.Serve(lis))
}
