package workload

import (
	"context"
	"errors"
	"fmt"

	"github.com/understudy-rpc/understudy/bench/fleetnode"
	"github.com/understudy-rpc/understudy/bench/node"
)

// A restartFunc restarts some of a group's replicas, and returns once they have been ready.
type restartFunc func(*fleetGroup, context.Context) error

// compareRestarts prints the figures of one way to restart, for each kind of worker.
func (b *fleetBench) compareRestarts(ctx context.Context, part string, restart restartFunc) error {
	prefixOf := func(kind workerKind) string { return kind.name + "_" + part + "_" }

	results, err := measureInTurns(ctx, b.kinds, b.runs, func(kind workerKind, run int) (recovery, error) {
		r, err := b.runRestart(ctx, kind, restart)
		if err != nil {
			return r, err
		}

		fmt.Fprintf(b.progress, "%srun %d: %d calls failed, the slowest took %.1f s, %d handshakes, %d leases lost\n",
			prefixOf(kind), run+1, r.Failed, r.Slowest.Seconds(), r.Handshakes, r.lostLeases)
		if r.LastError != "" {
			fmt.Fprintf(b.progress, "the workers' last error: %s\n", r.LastError)
		}
		return r, nil
	})

	for _, kind := range b.kinds {
		if len(results[kind]) > 0 {
			b.printRestarts(prefixOf(kind), kind, results)
		}
	}
	return err
}

// runRestart measures one restart. It starts a new group and new workers, so that an overload in
// one run cannot affect the next.
func (b *fleetBench) runRestart(ctx context.Context, kind workerKind, restart restartFunc) (recovery, error) {
	f, err := b.startWorkers(ctx, kind, false)
	defer f.Stop()
	if err != nil {
		return recovery{}, err
	}
	return b.measureRestart(ctx, f, restart)
}

func (b *fleetBench) measureRestart(ctx context.Context, f *workerFleet, restart restartFunc) (recovery, error) {
	if err := errors.Join(f.awaitFormed(ctx), tellClients(ctx, f.workers, fleetnode.DoBeginWindow)); err != nil {
		return recovery{}, err
	}
	if err := restart(f.fleetGroup, ctx); err != nil {
		return recovery{}, err
	}
	return f.awaitRecovery(ctx, b.recovery)
}

func (b *fleetBench) printRestarts(prefix string, kind workerKind, all map[workerKind][]recovery) {
	failed := func(r recovery) float64 { return float64(r.Failed) }
	slowest := func(r recovery) float64 { return inMilliseconds(r.Slowest) }
	ended := func(r recovery) float64 { return float64(r.Ended) }
	handshakes := func(r recovery) float64 { return float64(r.Handshakes) / float64(b.workers) }

	results := all[kind]
	b.printRecoveries(prefix, results)
	printRuns(b.out, prefix+"failed_calls", results, failed)
	printRuns(b.out, prefix+"slowest_ms", results, slowest)
	printRuns(b.out, prefix+"ended_subscriptions", results, ended)
	printRuns(b.out, prefix+"handshakes_per_client", results, handshakes)

	if !kind.isStock {
		printRatio(b.out, prefix+"slowest_x_stock", results, all[stockWorkers], slowest)
	}
}

// killPrimary kills the primary, and restarts it once another replica has taken over.
func (g *fleetGroup) killPrimary(ctx context.Context) error {
	g.Kill(g.Primary)
	if err := g.awaitPrimary(ctx); err != nil {
		return err
	}

	if err := g.Start(g.Primary); err != nil {
		return err
	}
	return awaitReady(ctx, g.Replicas[g.Primary])
}

// restartEach stops and starts one replica after another. Like a StatefulSet, it waits only for
// their readiness. The primary is first, so its successor must hand over too.
func (g *fleetGroup) restartEach(ctx context.Context) error {
	for n := range node.Size {
		i := (g.Primary + n) % node.Size
		if err := terminate(ctx, g.Replicas[i]); err != nil {
			return err
		}
		if err := g.Start(i); err != nil {
			return err
		}
		if err := awaitReady(ctx, g.Replicas...); err != nil {
			return err
		}
	}
	return nil
}
