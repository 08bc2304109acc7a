package main

import (
	"context"
	"fmt"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
	"github.com/understudy-rpc/understudy/examples/internal/demo"
	"github.com/understudy-rpc/understudy/examples/internal/demoserver"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
	"github.com/understudy-rpc/understudy/transport"
)

// accountsMain runs the replica subcommand: one replica of the accounts service.
func accountsMain(cfg accountsConfig, in io.Reader, out, errOut io.Writer) int {
	ledger, err := demoserver.Dial(cfg.ProcessConfig, demo.DownstreamName(cfg.Group, ledgerCommand), errOut,
		transport.WithHandlerCallsOnly())
	if err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	defer ledger.Close()
	notifier, err := grpc.NewClient(cfg.notifier,
		append(interceptor.ExternalDialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	defer notifier.Close()
	p := demoserver.Process{Config: cfg.ReplicaConfig, Journal: cfg.journal, In: in, Out: out, ErrOut: errOut,
		State: func(ctx context.Context) any { return dumpAccounts(ctx) }}
	return p.Main(replica.Tables(accountTable, orderTable), newAccounts(ledger, notifier).register,
		server.WithReplicaOptions(accountKeys...))
}

// ledgerMain runs the ledger subcommand: one replica of the ledger service.
func ledgerMain(cfg replicaConfig, in io.Reader, out, errOut io.Writer) int {
	p := demoserver.Process{Config: cfg.ReplicaConfig, Journal: cfg.journal, In: in, Out: out, ErrOut: errOut,
		State: func(ctx context.Context) any { return dumpLedger(ctx) }}
	return p.Main(replica.Tables(postingTable, payerTable), func(s grpc.ServiceRegistrar) {
		bankpb.RegisterLedgerServer(s, ledger{})
	})
}
