package demo

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"

	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// Etcd is the etcd subcommand, which runs an embedded single-node etcd.
type Etcd struct{ Listen string }

// Flags registers the subcommand's flags.
func (e *Etcd) Flags(f *flag.FlagSet) {
	f.StringVar(&e.Listen, "listen", DefaultEtcd, "`host:port` to serve clients on")
}

// Check validates the flags.
func (e *Etcd) Check() error { return CheckEndpoints(e.Listen) }

// Run serves until the process is interrupted and returns the exit code.
func (e *Etcd) Run(out, errOut io.Writer) int {
	ctx, restore := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer restore()
	node, err := etcdnode.Start(ctx, etcdnode.Config{Listen: e.Listen})
	if err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	fmt.Fprintf(out, "etcd listening on %s\n", node.Addr)
	select {
	case <-ctx.Done():
		err = node.Stop()
	case err = <-node.Server.Err():
		err = errors.Join(err, node.Stop())
	}
	if err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	return 0
}
