package workload

import (
	"context"
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy/bench/fleetnode"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/node"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// printClientCost calls connect, which must connect the n clients of a process to the group. It
// prints the memory that each client adds, and the CPU time of the processes afterwards.
func (b *fleetBench) printClientCost(
	ctx context.Context, prefix string, g *fleetGroup, clients *fleetClients, n int, connect func() error,
) error {
	all := []*process.Process{clients.Process}
	for _, p := range g.Replicas {
		all = append(all, p.Process)
	}
	before, err := g.readLiveMemory(ctx, clients)
	if err != nil {
		return err
	}
	if err := connect(); err != nil {
		return err
	}

	cpu, err := measureCPUPercent(ctx, b.window, all...)
	if err != nil {
		return err
	}
	after, err := g.readLiveMemory(ctx, clients)
	if err != nil {
		return err
	}
	if err := g.awaitFormed(ctx); err != nil {
		return err
	}

	printMean := func(role string, processes ...*process.Process) {
		var kib, percent float64
		for _, p := range processes {
			kib += (after[p] - before[p]) / 1024 / float64(n)
			percent += cpu[p]
		}
		count := float64(len(processes))
		fmt.Fprintf(b.out, "%s%s_kib_per_client=%.0f\n", prefix, role, kib/count)
		fmt.Fprintf(b.out, "%s%s_cpu_percent=%.1f\n", prefix, role, percent/count)
	}
	backups := g.Backups()
	printMean("primary", g.Replicas[g.Primary].Process)
	printMean("backup", g.Replicas[backups[0]].Process, g.Replicas[backups[1]].Process)
	printMean("clients", clients.Process)
	return nil
}

// readLiveMemory returns each process's heap and stacks in bytes, after garbage collection.
func (g *fleetGroup) readLiveMemory(ctx context.Context, clients *fleetClients) (map[*process.Process]float64, error) {
	ofClients, err := node.Ask(ctx, clients, fleetnode.Command{Do: fleetnode.DoMemory})
	if err != nil {
		return nil, err
	}

	live := map[*process.Process]float64{clients.Process: float64(ofClients.LiveBytes)}
	for _, p := range g.Replicas {
		r, err := node.Ask(ctx, p, node.Command{Do: node.DoMemory})
		if err != nil {
			return nil, err
		}
		live[p.Process] = float64(r.LiveBytes)
	}
	return live, nil
}

// measureCPUPercent waits for d, and returns the percentage of a core that each process has used.
func measureCPUPercent(
	ctx context.Context, d time.Duration, processes ...*process.Process,
) (map[*process.Process]float64, error) {
	began := time.Now()
	before := map[*process.Process]meter.Usage{}
	for _, p := range processes {
		u, err := meter.ReadCPU([]int{p.PID()})
		if err != nil {
			return nil, err
		}
		before[p] = u
	}

	if err := cli.Pause(ctx, d); err != nil {
		return nil, err
	}

	percent := map[*process.Process]float64{}
	for _, p := range processes {
		u, err := meter.ReadCPU([]int{p.PID()})
		if err != nil {
			return nil, err
		}
		percent[p] = 100 * u.Since(before[p]).CPU().Seconds() / time.Since(began).Seconds()
	}
	return percent, nil
}
