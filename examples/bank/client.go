package main

import (
	"context"
	"fmt"
	"io"
	"os/signal"
	"syscall"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
	"github.com/understudy-rpc/understudy/examples/internal/demo"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/transport"
)

// dial connects to a replica group. The load generator uses it to reach the accounts service, and
// the accounts service to reach the ledger.
func dial(to demo.ProcessConfig, group string, errOut io.Writer, more ...transport.Option) (*grpc.ClientConn, error) {
	options := interceptor.DialOptions(append(more, transport.WithLogger(demo.Logger(errOut, to.Verbose)))...)
	return grpc.NewClient("replicated://"+to.Etcd+"/"+group,
		append(options, grpc.WithTransportCredentials(insecure.NewCredentials()))...)
}

// clientMain runs the client subcommand, which generates the demo's load.
func clientMain(cfg clientConfig, in io.Reader, out, errOut io.Writer) int {
	conn, err := dial(cfg.ProcessConfig, cfg.Group, errOut)
	if err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	defer conn.Close()
	signal.Ignore(syscall.SIGINT) // the parent process handles Ctrl-C
	l := newLoad(bankpb.NewAccountsClient(conn), cfg.callers)
	if err := l.Serve(context.Background(), in, out, l); err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	return 0
}
