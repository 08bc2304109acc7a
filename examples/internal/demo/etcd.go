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

// Etcd is the embedded etcd as a subcommand, for those who have no other.
type Etcd struct{ Listen string }

// Flags declares its flags.
func (e *Etcd) Flags(f *flag.FlagSet) {
	f.StringVar(&e.Listen, "listen", DefaultEtcd, "`host:port` to serve clients on")
}

// Check says what is wrong with them.
func (e *Etcd) Check() error { return Endpoints(e.Listen) }

// Run serves until Ctrl-C, and returns the exit code.
func (e *Etcd) Run(out, errOut io.Writer) int {
	ctx, restore := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer restore()
	node, err := etcdnode.Start(ctx, etcdnode.Config{Listen: e.Listen})
	if err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	fmt.Fprintf(out, "etcd serves on %s\n", node.Addr)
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
