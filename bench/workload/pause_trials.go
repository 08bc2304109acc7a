package workload

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/node"
	"github.com/understudy-rpc/understudy/bench/pausenode"
)

// readWindow is longer than the failure timeout and the primary's lease.
const readWindow = 1500 * time.Millisecond

// A pauseTrial disturbs a new group, and returns its figures. Their names end with the unit.
type pauseTrial func(context.Context, *pauseFleet) (map[string]float64, error)

// A disturbance takes the primary out of service.
type disturbance func(context.Context, *pauseFleet) error

func killPrimary(_ context.Context, g *pauseFleet) error {
	g.Kill(g.Primary)
	return nil
}

func suspendPrimary(ctx context.Context, g *pauseFleet) error {
	// Every trial has the same timing up to here. Without a random wait, all hangs could begin at
	// the same time after a heartbeat, which shifts the pause.
	if err := cli.Pause(ctx, rand.N(250*time.Millisecond)); err != nil {
		return err
	}
	return g.Replicas[g.Primary].Stop()
}

func handOver(ctx context.Context, g *pauseFleet) error {
	return g.Tell(ctx, g.Primary, node.DoHandover)
}

func inMilliseconds(d time.Duration) float64 { return d.Seconds() * 1e3 }

// endLoad ends a client's load, and returns the latencies of the calls that have ended after since.
func endLoad(ctx context.Context, client *pauseClient, since time.Time) (pausenode.Report, error) {
	return node.Ask(ctx, client, pausenode.Command{Do: pausenode.DoEndLoad, Since: since})
}

// measureDisturbance returns the slowest call of a client's load, as the figure name_pause_ms.
func measureDisturbance(
	ctx context.Context, g *pauseFleet, client *pauseClient, name string, disturb disturbance,
) (map[string]float64, error) {
	at := time.Now()
	if err := disturb(ctx, g); err != nil {
		return nil, err
	}
	r, err := endLoad(ctx, client, at)
	return map[string]float64{name + "_pause_ms": inMilliseconds(r.Slowest)}, err
}

// writeTrial measures a disturbance under a load of writes.
func writeTrial(name string, sessions int, disturb disturbance) pauseTrial {
	return func(ctx context.Context, g *pauseFleet) (map[string]float64, error) {
		client, err := g.startLoad(ctx, pausenode.DoWrite, sessions)
		if err != nil {
			return nil, err
		}
		return measureDisturbance(ctx, g, client, name, disturb)
	}
}

// frozenClientTrial kills the primary while a second client, which has been reading, is stopped.
func frozenClientTrial(ctx context.Context, g *pauseFleet) (map[string]float64, error) {
	reader, err := g.startLoad(ctx, pausenode.DoRead, 1)
	if err != nil {
		return nil, err
	}
	return writeTrial("frozen_client", fewSessions, func(ctx context.Context, g *pauseFleet) error {
		return errors.Join(reader.Stop(), killPrimary(ctx, g))
	})(ctx, g)
}

// withRows creates mib of rows, and then runs trial. It adds the primary's memory to the figures.
func withRows(name string, mib int, hugePages bool, trial pauseTrial) pauseTrial {
	return func(ctx context.Context, g *pauseFleet) (map[string]float64, error) {
		filler, err := g.startClient(1)
		if err != nil {
			return nil, err
		}
		if _, err := node.Ask(ctx, filler, pausenode.Command{Do: pausenode.DoFill, MiB: mib}); err != nil {
			return nil, err
		}

		if hugePages {
			if err := g.awaitFormed(ctx); err != nil {
				return nil, err
			}
			if err := g.Tell(ctx, g.Primary, pausenode.DoHugePages); err != nil {
				return nil, err
			}
		}

		// Reading the totals walks the page tables, so it must not overlap with the load.
		pid := g.Replicas[g.Primary].PID()
		resident, residentErr := meter.ReadSize(pid, "smaps_rollup", "Rss")
		huge, hugeErr := meter.ReadSize(pid, "smaps_rollup", "AnonHugePages")
		if err := errors.Join(residentErr, hugeErr); err != nil {
			return nil, err
		}

		values, err := trial(ctx, g)
		if err != nil {
			return nil, err
		}
		values[name+"_resident_mib"] = float64(resident >> 20)
		values[name+"_in_huge_pages_mib"] = float64(huge >> 20)
		return values, nil
	}
}

// readsTrial measures reads while one backup after another hangs. The primary evicts the first. It
// retains the second, because the group is then below its floor.
func readsTrial(ctx context.Context, g *pauseFleet) (map[string]float64, error) {
	client, err := g.startLoad(ctx, pausenode.DoRead, fewSessions)
	if err != nil {
		return nil, err
	}

	values := map[string]float64{}
	for _, step := range []struct {
		name   string
		hangs  *node.Replica
		settle time.Duration
	}{
		{name: "healthy_read"},
		{name: "hung_backup_read", hangs: g.Replicas[g.Backups()[0]]},
		{name: "below_floor_read", hangs: g.Replicas[g.Backups()[1]], settle: readWindow},
	} {
		since := time.Now().Add(step.settle)
		if step.hangs != nil {
			if err := step.hangs.Stop(); err != nil {
				return nil, err
			}
		}
		if err := cli.Pause(ctx, step.settle+readWindow); err != nil {
			return nil, err
		}

		r, err := endLoad(ctx, client, since)
		if err != nil {
			return nil, err
		}
		values[step.name+"_p50_ms"] = inMilliseconds(r.P50)
		values[step.name+"_p99_ms"] = inMilliseconds(r.P99)
		values[step.name+"_slowest_ms"] = inMilliseconds(r.Slowest)

		if _, err := node.Ask(ctx, client, pausenode.Command{Do: pausenode.DoRead}); err != nil {
			return nil, err
		}
	}
	return values, nil
}
