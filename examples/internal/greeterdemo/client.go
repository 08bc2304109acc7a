package greeterdemo

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/signal"
	"slices"
	"syscall"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/examples/greeter/helloworld"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/test/harness/demo"
	"github.com/understudy-rpc/understudy/transport"
)

// clientMain runs the client subcommand, which generates the demo's load.
func clientMain(cfg clientConfig, in io.Reader, out, errOut io.Writer) int {
	// Ctrl-C does not cancel this context, because a canceled call has an unknown outcome.
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()

	creds, err := cfg.tls.dialCredentials()
	if err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	monitor := new(transport.Monitor)
	observer, stopMetrics, err := serveMetrics(cfg.metrics)
	if err == nil {
		defer stopMetrics()
		err = observer.Client(cfg.Group, monitor)
	}
	if err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	ours := []transport.Option{transport.WithLogger(demo.Logger(errOut, cfg.Verbose))}
	if cfg.fanOut {
		ours = append(ours, transport.WithFanOut())
	}
	if cfg.etcdTLS != "" {
		etcd, err := cfg.etcdTLS.client()
		if err != nil {
			fmt.Fprintln(errOut, err)
			return 1
		}
		ours = append(ours, transport.WithEtcd(etcd, "", ""))
	}
	dial := func(more ...transport.Option) (*grpc.ClientConn, error) {
		options := append(interceptor.DialOptions(slices.Concat(ours, more)...), grpc.WithTransportCredentials(creds))
		return grpc.NewClient("replicated://"+cfg.Etcd+"/"+cfg.Group, options...)
	}

	conn, err := dial(transport.WithMonitor(monitor))
	if err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	defer conn.Close()

	// Under this load the primary relays nearly every call of a default client. Half of the callers
	// therefore use a client that keeps the patent's path.
	fanOutMonitor := new(transport.Monitor)
	fanOutConn, err := dial(transport.WithMonitor(fanOutMonitor), transport.WithFanOut())
	if err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	defer fanOutConn.Close()

	l := newLoad(ctx, cfg.callers, helloworld.NewGreeterClient(conn), helloworld.NewGreeterClient(fanOutConn))
	l.Monitors = []*transport.Monitor{monitor, fanOutMonitor}
	if cfg.Control {
		signal.Ignore(os.Interrupt) // the parent process handles Ctrl-C
		err = l.Serve(ctx, in, out, l)
		if err != nil {
			fmt.Fprintln(errOut, err)
			return 1
		}
		return 0
	}
	return runStandalone(cfg, l, out)
}

// runStandalone runs the load and prints progress until the duration elapses or Ctrl-C is pressed.
func runStandalone(cfg clientConfig, l *load, out io.Writer) int {
	ctx, restore := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer restore()
	if cfg.duration > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, cfg.duration)
		defer cancel()
	}
	l.Start()
	l.Show(ctx, out)
	restore() // let a second Ctrl-C exit without waiting for calls in flight
	l.Stop()
	t := l.Tally()
	t.Print(out)
	// The replicas' states are unavailable here, so check only for gaps and duplicates in the
	// replies.
	v := verify(l.ledger.copy(), nil, "")
	v.Print(out)
	fmt.Fprintf(out, "calls=%d failed=%d lost=%d duplicated=%d\n", t.Calls, t.Failed, v.Lost, v.Duplicated)
	if t.Failed+v.Lost+v.Duplicated > 0 {
		return 1
	}
	return 0
}
