package workload

import (
	"context"
	"errors"
	"strings"
	"syscall"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/pausenode"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// killBoth kills the primary with its memory holder, as the OOM killer does.
func killBoth(ctx context.Context, g *pauseFleet) error {
	// The holder goes first. It would otherwise free the memory, as after a kill of the primary.
	if holder := process.FindHolder(g.Replicas[g.Primary].PID()); holder != 0 {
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
	err := g.Tell(ctx, g.Primary, pausenode.DoPanic)
	return cli.ErrorIf(!errors.Is(err, process.ErrExited), "the primary has survived a panic: %v", err)
}

// stockTrial kills the primary, through which the writes of stock clients enter.
func stockTrial(name string) pauseTrial {
	return func(ctx context.Context, g *pauseFleet) (map[string]float64, error) {
		if err := g.awaitFormed(ctx); err != nil {
			return nil, err
		}
		entry := g.Primary
		addrs := []string{g.Addrs[entry]}
		for _, backup := range g.Backups() {
			addrs = append(addrs, g.Addrs[backup])
		}

		client, err := g.startLoad(ctx, pausenode.DoWrite, fewSessions, "-stock", strings.Join(addrs, ","))
		if err != nil {
			return nil, err
		}
		if g.Primary != entry {
			return nil, errors.New("the primary has changed before the kill")
		}
		return measureDisturbance(ctx, g, client, name, killPrimary)
	}
}
