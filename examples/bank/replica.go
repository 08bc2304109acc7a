package main

import (
	"context"
	"fmt"
	"io"
	"net"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
	"github.com/understudy-rpc/understudy/examples/internal/demo"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
)

// accountsMain runs the replica subcommand: one replica of the accounts service.
func accountsMain(cfg accountsConfig, in io.Reader, out, errOut io.Writer) int {
	ledger, err := dial(cfg.ProcessConfig, demo.DownstreamName(cfg.Group, ledgerCommand), errOut,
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
	a := newAccounts(ledger, notifier)
	return serve(cfg.replicaConfig, in, out, errOut, replica.Tables(accountTable, orderTable), dumpAccounts,
		a.register, accountKeys...)
}

// ledgerMain runs the ledger subcommand: one replica of the ledger service.
func ledgerMain(cfg replicaConfig, in io.Reader, out, errOut io.Writer) int {
	return serve(cfg, in, out, errOut, replica.Tables(postingTable, payerTable), dumpLedger,
		func(s grpc.ServiceRegistrar) { bankpb.RegisterLedgerServer(s, ledger{}) })
}

// serve runs one replica of either service and returns the exit code.
func serve(
	cfg replicaConfig, in io.Reader, out, errOut io.Writer, tables replica.Kind, dump func(context.Context) state,
	register func(grpc.ServiceRegistrar), keys ...replica.Option,
) int {
	process := new(demo.Replica)
	process.State = func() any { return dump(process.ReadContext()) }
	run := func(ctx context.Context, onFailover func(replica.Failover)) error {
		lis, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return err
		}
		defer lis.Close()
		peers, err := net.Listen("tcp", cfg.Peers)
		if err != nil {
			return err
		}
		defer peers.Close()
		options := append(cfg.Options(), replica.WithPeerListener(peers, nil, nil),
			replica.WithFailoverHook(onFailover), replica.WithLogger(demo.Logger(errOut, cfg.Verbose)))
		if cfg.journal != "" {
			j, err := disk.Open(cfg.journal, disk.Sync)
			if err != nil {
				return err
			}
			defer j.Close()
			options = append(options, replica.WithJournal(j))
		}
		r, err := replica.New(ctx, "etcd://"+cfg.Etcd+"/"+cfg.Group, tables, append(options, keys...)...)
		if err != nil {
			return err
		}
		process.SetReplica(r)
		server := grpc.NewServer(interceptor.ServerOptions(r)...)
		register(r.Registrar(server))
		return r.Serve(ctx, server, lis)
	}
	return process.Run(cfg.ReplicaConfig, in, out, errOut, run)
}
