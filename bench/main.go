// Command bench measures the cost of replication relative to plain gRPC and to Raft libraries.
//
//	go -C bench run .
//
// starts an embedded etcd and, for each system, server and client processes. Callers run in a
// closed loop. Short measurement windows alternate between plain gRPC and the other systems, so
// that changes in machine speed cancel out of the ratios.
//
// README.md describes the method and the subcommands: defaults, readme, quick, streams, revisions,
// peers, passive, keys, collections, stock, nested, disks, scale, idle, ycsb, failover, hung,
// joins, restart, overload, soak and breakdown. To add a system, extend the systems table in
// system.go.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"slices"
	"syscall"
	"time"
)

func main() { os.Exit(dispatch(os.Args[1:], os.Stdin, os.Stdout, os.Stderr)) }

// dispatch runs the subcommand in args. It returns the exit code, which is 2 for invalid arguments.
func dispatch(args []string, in io.Reader, out, errOut io.Writer) int {
	name := ""
	if len(args) > 0 {
		name = args[0]
	}
	var err error
	switch name {
	case "server":
		var cfg serverConfig
		if cfg, err = parseServer(args[1:], errOut); err == nil {
			err = serverMain(cfg, in, out, errOut)
		}
	case "client":
		var cfg clientConfig
		if cfg, err = parseClient(args[1:], errOut); err == nil {
			err = clientMain(cfg, in, out)
		}
	case "breakdown":
		var cfg breakdownConfig
		if cfg, err = parseBreakdown(args[1:], errOut); err == nil {
			err = breakdownMain(cfg, out)
		}
	case "defaults":
		err = defaultsMain(args[1:], out, errOut)
	case "restart":
		err = restartMain(args[1:], out, errOut)
	case "readme":
		err = readmeMain(args[1:], in, errOut)
	case "quick":
		err = quickMain(args[1:], out, errOut)
	case "keys":
		err = keysMain(args[1:], out, errOut)
	case "collections":
		err = collectionsMain(args[1:], out, errOut)
	case "job-replica":
		err = jobReplicaMain(args[1:], in, out, errOut)
	case "stock":
		err = stockMain(args[1:], out, errOut)
	case "overload":
		err = overloadMain(args[1:], out, errOut)
	case "streams":
		err = streamsMain(args[1:], out, errOut)
	case "scale":
		err = scaleMain(args[1:], errOut)
	case "revisions":
		err = revisionsMain(args[1:], out, errOut)
	case "ycsb":
		err = ycsbMain(args[1:], out, errOut)
	case "idle":
		err = idleMain(args[1:], out, errOut)
	case "idle-etcd":
		err = idleEtcdMain(in, out)
	case "failover":
		err = failoverMain(args[1:], errOut)
	case "hung":
		err = hungMain(args[1:], out, errOut)
	case "joins":
		err = joinsMain(args[1:], errOut)
	case "soak":
		err = soakMain(args[1:], out, errOut)
	case "soak-replica":
		err = soakReplicaMain(args[1:], in, out, errOut)
	default:
		if i := slices.IndexFunc(suites, func(c suite) bool { return c.name == name }); i >= 0 {
			err = suiteMain(suites[i], args[1:], errOut)
			break
		}
		var cfg config
		if cfg, err = parseBench(args, errOut); err == nil {
			err = benchMain(cfg, out, errOut)
		}
	}
	var bad *usageError
	switch {
	case err == nil, errors.Is(err, flag.ErrHelp):
		return 0
	case errors.As(err, &bad): // already printed
		return 2
	}
	fmt.Fprintln(errOut, err)
	return 1
}

// benchMain runs the default benchmark and prints its report.
func benchMain(cfg config, out, errOut io.Writer) error {
	ctx, cancel := interruptible(cfg.limit())
	defer cancel()
	r, err := measure(ctx, cfg, errOut)
	if err != nil {
		return err
	}
	if cfg.JSON {
		return r.writeJSON(out)
	}
	return r.writeText(out)
}

// interruptible returns a context that is canceled on SIGINT or SIGTERM, or after limit.
func interruptible(limit time.Duration) (context.Context, context.CancelFunc) {
	ctx, restore := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	ctx, cancel := context.WithTimeoutCause(ctx, limit, errors.New("benchmark timed out"))
	return ctx, func() {
		cancel()
		restore()
	}
}

// measure runs the benchmark described by cfg.
func measure(ctx context.Context, cfg config, progress io.Writer) (*report, error) {
	b := &bench{cfg: cfg, progress: progress, report: report{Config: cfg, Machine: thisMachine()}}
	err := b.run(ctx)
	if err != nil && ctx.Err() != nil {
		err = errors.Join(context.Cause(ctx), err)
	}
	return &b.report, err
}
