package workload

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"syscall"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/pausenode"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// beforeHolder is the last revision whose replicas have no memory holder.
const beforeHolder = "09a6d2fb"

// killBoth kills the primary with its memory holder, as the OOM killer does.
func killBoth(ctx context.Context, g *pauseFleet) error {
	// The holder goes first. It would otherwise free the memory, as after a kill of the primary.
	if holder := process.FindHolder(g.primary.PID()); holder != 0 {
		if err := syscall.Kill(holder, syscall.SIGKILL); err != nil {
			return err
		}
		if err := process.AwaitExit(ctx, holder); err != nil {
			return err
		}
	}
	return killPrimary(ctx, g)
}

func panicPrimary(ctx context.Context, g *pauseFleet) error {
	_, err := g.primary.Call(ctx, pausenode.Command{Do: pausenode.DoPanic})
	return cli.ErrorIf(!errors.Is(err, process.ErrExited), "the primary has survived a panic: %v", err)
}

// stockTrial kills the primary, through which the writes of stock clients enter.
func stockTrial(name string) pauseTrial {
	return func(ctx context.Context, g *pauseFleet) (map[string]float64, error) {
		if err := g.awaitFormed(ctx); err != nil {
			return nil, err
		}
		entry := g.primary
		addrs := []string{g.addrs[entry]}
		for _, backup := range g.backups {
			addrs = append(addrs, g.addrs[backup])
		}

		client, err := g.startLoad(ctx, pausenode.DoWrite, fewSessions, "-stock", strings.Join(addrs, ","))
		if err != nil {
			return nil, err
		}
		if g.primary != entry {
			return nil, errors.New("the primary has changed before the kill")
		}
		return measureDisturbance(ctx, g, client, name, killPrimary)
	}
}

// crashPart compares a trial with a large state in the working tree and in the base revision. The
// trial's pause must be the figure name_pause_ms.
func (b *pauseBench) crashPart(part, name string, trial pauseTrial) benchPart {
	return benchPart{part, func(ctx context.Context) error {
		if err := b.buildRevisions(ctx); err != nil {
			return err
		}

		var pauses [2][]float64
		var ratios []float64
		for run := range b.kills {
			for _, i := range revisionOrder(run) {
				values, err := b.runTrial(ctx, b.programs[i], withRows(name, b.mib, false, trial), 0)
				if err != nil {
					return err
				}
				pauses[i] = append(pauses[i], values[name+"_pause_ms"])
			}

			before := pauses[atBase][run]
			after := pauses[atTree][run]
			ratios = append(ratios, after/before)
			fmt.Fprintf(b.progress, "run %d: %s_pause_ms %.1f before, %.1f after\n", run+1, name, before, after)
		}

		printMedian(b.out, "before_"+name+"_pause_ms", pauses[atBase])
		printMedian(b.out, "after_"+name+"_pause_ms", pauses[atTree])
		printMedian(b.out, name+"_pause_x_before", ratios)
		return nil
	}}
}

// buildRevisions builds the processes of both revisions, unless an earlier part has.
func (b *pauseBench) buildRevisions(ctx context.Context) error {
	if b.programs[atTree] != "" {
		return nil
	}

	programs, err := buildPackage(ctx, b.dir, b.base, "./pausenode/cmd", "pausenode")
	if err != nil {
		return err
	}
	b.programs = programs
	return nil
}
