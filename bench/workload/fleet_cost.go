package workload

import (
	"context"
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy/bench/fleetnode"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/meter"
)

// printClientCost calls connect, which must connect the n clients of a process to the group. It
// prints the memory that each client adds, and the CPU time of the processes afterwards.
func (b *fleetBench) printClientCost(
	ctx context.Context, prefix string, g *fleetGroup, clients *fleetNode, n int, connect func() error,
) error {
	all := append([]*fleetNode{clients}, g.replicas[:]...)
	before, err := readLiveMemory(ctx, all)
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
	after, err := readLiveMemory(ctx, all)
	if err != nil {
		return err
	}
	if err := g.awaitFormed(ctx); err != nil {
		return err
	}

	printMean := func(role string, processes ...*fleetNode) {
		var kib, percent float64
		for _, p := range processes {
			kib += (after[p] - before[p]) / 1024 / float64(n)
			percent += cpu[p]
		}
		count := float64(len(processes))
		fmt.Fprintf(b.out, "%s%s_kib_per_client=%.0f\n", prefix, role, kib/count)
		fmt.Fprintf(b.out, "%s%s_cpu_percent=%.1f\n", prefix, role, percent/count)
	}
	printMean("primary", g.replicas[g.primary])
	printMean("backup", g.replicas[(g.primary+1)%fleetReplicas], g.replicas[(g.primary+2)%fleetReplicas])
	printMean("clients", clients)
	return nil
}

// readLiveMemory returns each process's heap and stacks in bytes, after garbage collection.
func readLiveMemory(ctx context.Context, processes []*fleetNode) (map[*fleetNode]float64, error) {
	live := map[*fleetNode]float64{}
	for _, p := range processes {
		r, err := askFleetNode(ctx, p, fleetnode.Command{Do: fleetnode.DoMemory})
		if err != nil {
			return nil, err
		}
		live[p] = float64(r.LiveBytes)
	}
	return live, nil
}

// measureCPUPercent waits for d, and returns the percentage of a core that each process has used.
func measureCPUPercent(ctx context.Context, d time.Duration, processes ...*fleetNode) (map[*fleetNode]float64, error) {
	began := time.Now()
	before := map[*fleetNode]meter.Usage{}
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

	percent := map[*fleetNode]float64{}
	for _, p := range processes {
		u, err := meter.ReadCPU([]int{p.PID()})
		if err != nil {
			return nil, err
		}
		percent[p] = 100 * u.Since(before[p]).CPU().Seconds() / time.Since(began).Seconds()
	}
	return percent, nil
}
