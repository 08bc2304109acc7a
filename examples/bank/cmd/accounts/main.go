// Command accounts runs one replica of the bank's accounts service. It finds the ledger with the
// settings in its environment, which understudyctl dev provides.
package main

import (
	"log"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/examples/bank"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/journal/archive/s3"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
	"github.com/understudy-rpc/understudy/server/client"
	"github.com/understudy-rpc/understudy/transport"
)

const notifierAddr = "127.0.0.1:50070"

func main() {
	ledger, err := client.Dial("ledger", client.WithTransportOptions(transport.WithHandlerCallsOnly()))
	if err != nil {
		log.Fatal(err)
	}
	notifier, err := grpc.NewClient(notifierAddr,
		append(interceptor.ExternalDialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		log.Fatal(err)
	}
	accounts := bank.NewAccounts(ledger, notifier)
	server.Main("accounts", replica.Tables(accounts.Tables()...), accounts.Register,
		server.WithReplicaOptions(bank.AccountKeys...), server.WithArchive(s3.Open))
}
