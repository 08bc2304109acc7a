// Command ledger runs one replica of the bank's ledger.
package main

import (
	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/examples/bank"
	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
	"github.com/understudy-rpc/understudy/journal/archive/s3"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
)

func main() {
	server.Main("ledger", replica.Tables(bank.PostingTable, bank.PayerTable), func(s grpc.ServiceRegistrar) {
		bankpb.RegisterLedgerServer(s, bank.Ledger{})
	}, server.WithArchive(s3.Open))
}
