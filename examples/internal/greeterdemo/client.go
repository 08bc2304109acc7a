package greeterdemo

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/examples/greeter/helloworld"
	"github.com/understudy-rpc/understudy/examples/internal/demo"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/transport"
)

// clientMain is the subcommand client: an ordinary gRPC client with another target, and callers
// that greet.
func clientMain(cfg clientConfig, in io.Reader, out, errOut io.Writer) int {
	// The callers' context: it ends with the process only, since a call that is cut off has an
	// unknown outcome.
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()

	creds, err := cfg.tls.dial()
	if err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	monitor := new(transport.Monitor)
	observer, stopMetrics, err := answerMetrics(cfg.metrics)
	if err == nil {
		defer stopMetrics()
		err = observer.Client(cfg.Group, monitor)
	}
	if err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	ours := []transport.Option{transport.WithLogger(demo.Logger(errOut, cfg.Verbose)), transport.WithMonitor(monitor)}
	if cfg.etcdTLS != "" {
		etcd, err := cfg.etcdTLS.client()
		if err != nil {
			fmt.Fprintln(errOut, err)
			return 1
		}
		ours = append(ours, transport.WithEtcd(etcd, "", ""))
	}
	options := append(interceptor.DialOptions(ours...), grpc.WithTransportCredentials(creds))
	conn, err := grpc.NewClient("replicated://"+cfg.Etcd+"/"+cfg.Group, options...)
	if err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	defer conn.Close()

	l := newLoad(ctx, helloworld.NewGreeterClient(conn), cfg.callers)
	if cfg.Control {
		signal.Ignore(os.Interrupt) // it is meant for the parent, whose terminal this is
		err = l.Serve(ctx, in, out, l)
		if err != nil {
			fmt.Fprintln(errOut, err)
			return 1
		}
		return 0
	}
	return playClient(cfg, l, out)
}

// playClient is for a person at a terminal: it shows a line a second, until the duration or Ctrl-C
// ends it.
func playClient(cfg clientConfig, l *load, out io.Writer) int {
	ctx, restore := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer restore()
	if cfg.duration > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, cfg.duration)
		defer cancel()
	}
	l.Start()
	l.Show(ctx, out)
	restore() // a second Ctrl-C doesn't wait for the last calls
	l.Stop()
	t := l.Tally()
	t.Print(out)
	// no state to compare with: numbers below the highest given can be missing, or twice
	v := judge(l.ledger.copy(), nil, "")
	v.Print(out)
	fmt.Fprintf(out, "calls=%d failed=%d lost=%d duplicated=%d\n", t.Calls, t.Failed, v.Lost, v.Duplicated)
	if t.Failed+v.Lost+v.Duplicated > 0 {
		return 1
	}
	return 0
}
