package main

import (
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	"io"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// stockSystem returns Understudy with a plain gRPC client that calls a backup.
func stockSystem(name string, opts ...grpc.DialOption) system {
	s := understudyIn(mode{stock: true}, name)
	s.stock = true
	s.dial = func(cfg clientConfig, m *meter) (*grpc.ClientConn, error) {
		cfg.servers = cfg.servers[len(cfg.servers)-1:] // the primary is first
		return dialServer(cfg, m, opts...)
	}
	return s
}

func addIdempotencyKey(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn,
	invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	ctx = metadata.AppendToOutgoingContext(ctx, "idempotency-key", rand.Text())
	return invoke(ctx, method, req, reply, conn, opts...)
}

// stockMain runs the stock subcommand, which prints the cost of stock clients as name=value lines.
func stockMain(args []string, out, errOut io.Writer) error {
	cfg := quickConfig()
	kills := 15
	err := parse("stock", args, errOut, func(f *flag.FlagSet) {
		f.IntVar(&cfg.Rounds, "rounds", cfg.Rounds, "number of measurement windows per system")
		f.DurationVar(&cfg.Window, "window", cfg.Window, "duration of one measurement window")
		f.IntVar(&kills, "kills", kills, "number of failovers per client; 0 skips them")
	}, func() error {
		return errorIf(cfg.Rounds < 1 || cfg.Window <= 0 || kills < 0,
			"-rounds and -window must be positive, and -kills must not be negative")
	})
	if err != nil {
		return err
	}
	ctx, cancel := interruptible(time.Hour)
	defer cancel()
	if err := writeStockCPU(ctx, cfg, out, errOut); err != nil || kills == 0 {
		return err
	}
	return writeStockPause(ctx, kills, out, errOut)
}

func writeStockCPU(ctx context.Context, cfg config, out, progress io.Writer) error {
	const callers = 64
	cfg.Systems = []string{"hashicorp", "stock", "stock-idempotent"}
	cfg.Callers = []int{callers}
	r, err := measure(ctx, cfg, progress)
	if err != nil {
		return err
	}
	for _, s := range cfg.Systems[1:] {
		fmt.Fprintf(out, "%s_cpu_x_hashicorp_%d=%.2f\n", strings.ReplaceAll(s, "-", "_"), callers,
			relativeRatio(findMetric("cpu"), r.roundsFor(s, callers), r.roundsFor("hashicorp", callers)))
	}
	return nil
}

// writeStockPause alternates between the two clients. Each kill has a new group, because the entry
// replica may have become the primary.
func writeStockPause(ctx context.Context, kills int, out, progress io.Writer) error {
	pauses := map[string][]float64{}
	for range kills {
		for _, s := range []string{"stock-idempotent", "reflected"} {
			c := &failoverCase{fault: killed, system: s, runs: 1}
			if err := c.run(ctx, progress); err != nil {
				return err
			}
			if len(c.trials) == 0 || c.trials[0].Gap.Failed > 0 {
				return fmt.Errorf("%s: failover failed: %v %+v", s, c.notes, c.trials)
			}
			pauses[s] = append(pauses[s], 1000*c.trials[0].Gap.Slowest.Seconds())
		}
	}
	stock := median(pauses["stock-idempotent"])
	library := median(pauses["reflected"])
	fmt.Fprintf(out, "stock_pause_ms=%.1f\nlibrary_pause_ms=%.1f\nstock_pause_x_library=%.2f\n",
		stock, library, stock/library)
	return nil
}
