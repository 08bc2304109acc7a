package main

import (
	"context"
	"fmt"
	"io"
	"os/signal"
	"syscall"

	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
	"github.com/understudy-rpc/understudy/examples/internal/demoserver"
)

// clientMain runs the client subcommand, which generates the demo's load.
func clientMain(cfg clientConfig, in io.Reader, out, errOut io.Writer) int {
	conn, err := demoserver.Dial(cfg.ProcessConfig, cfg.Group, errOut)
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
