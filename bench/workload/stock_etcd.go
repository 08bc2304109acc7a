package workload

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/test/harness/etcdcluster"
)

// etcdComparison measures the service in test/compat/etcdapi beside etcd, with etcd's own client.
type etcdComparison struct {
	rounds int
	window time.Duration
	kills  int

	out, progress io.Writer
	dir           string // holds the programs and their data
}

// An etcdFigure is the CPU time of one load.
type etcdFigure struct {
	name string
	load etcdLoad
}

// etcdVariants lists the figures for each variant of test/compat/etcdapi/cmd/variants.
var etcdVariants = []struct {
	name    string
	figures []etcdFigure
}{
	{"auth", []etcdFigure{{"auth_get", loadGets}}},
	{"keyed", []etcdFigure{{"keyed_get", loadGetsBesideWrites}}},
	{"plain", []etcdFigure{{"get", loadGets}, {"put", loadPuts}, {"event", loadEvents}}},
}

func (c *etcdComparison) etcdProgram() string   { return filepath.Join(c.dir, "etcd") }
func (c *etcdComparison) serverProgram() string { return filepath.Join(c.dir, "variants") }

func (c *etcdComparison) run(ctx context.Context) (err error) {
	c.dir, err = os.MkdirTemp("", "bench-stock-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(c.dir)
	if err := c.build(ctx); err != nil {
		return err
	}

	// Every system receives the token, so that all decode the same headers.
	ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer bench")

	cluster, err := etcdcluster.StartEtcd(ctx, filepath.Join(c.dir, "members"), c.etcdProgram(), 3)
	if err != nil {
		return err
	}
	etcd, err := newEtcdTarget(ctx, "etcd", cluster)
	if err != nil {
		return err
	}
	defer etcd.stop()

	for _, variant := range etcdVariants {
		if err := c.measureVariant(ctx, etcd, variant.name, variant.figures); err != nil {
			return fmt.Errorf("variant %s: %w", variant.name, err)
		}
	}
	if c.kills == 0 {
		return nil
	}
	return c.measurePauses(ctx, etcd)
}

func (c *etcdComparison) build(ctx context.Context) error {
	fmt.Fprintln(c.progress, "building etcd and the service")
	_, etcdErr := output(ctx, ".", "go", "build", "-o", c.etcdProgram(), "go.etcd.io/etcd/server/v3")
	_, serverErr := output(ctx, "../test/compat/etcdapi", "go", "build", "-o", c.serverProgram(), "./cmd/variants")
	return errors.Join(etcdErr, serverErr)
}

func (c *etcdComparison) startGroup(ctx context.Context, variant string) (*etcdTarget, error) {
	const name = "understudy"
	dir, err := os.MkdirTemp(c.dir, name)
	if err != nil {
		return nil, err
	}
	cluster, err := etcdcluster.StartGroup(ctx, dir, c.etcdProgram(), c.serverProgram(), variant)
	if err != nil {
		return nil, err
	}
	return newEtcdTarget(ctx, name, cluster)
}

func (c *etcdComparison) measureVariant(
	ctx context.Context, etcd *etcdTarget, variant string, figures []etcdFigure,
) error {
	group, err := c.startGroup(ctx, variant)
	if err != nil {
		return err
	}
	defer group.stop()

	for _, figure := range figures {
		if err := c.measureFigure(ctx, figure, group, etcd); err != nil {
			return fmt.Errorf("%s: %w", figure.name, err)
		}
	}
	return nil
}

// measureFigure prints the CPU time per operation of the group and of etcd, and the median of their
// ratios within a round.
func (c *etcdComparison) measureFigure(ctx context.Context, f etcdFigure, group, etcd *etcdTarget) error {
	targets := []*etcdTarget{group, etcd}
	costs := make(map[*etcdTarget][]float64)
	for round := range 1 + c.rounds {
		for _, target := range targets {
			cost, err := target.measureCPU(ctx, f.load, c.window)
			if err != nil {
				return fmt.Errorf("%s: %w", target.name, err)
			}
			if round > 0 { // the first round warms up
				costs[target] = append(costs[target], cost)
			}
		}
		slices.Reverse(targets)
	}

	var ratios []float64
	for round, cost := range costs[group] {
		ratios = append(ratios, cost/costs[etcd][round])
	}
	printMedian(c.out, f.name+"_cpu_x_etcd", ratios)
	fmt.Fprintf(c.out, "etcd_%s_cpu_us=%.1f\n", f.name, stats.Median(costs[etcd]))
	fmt.Fprintf(c.out, "%s_cpu_us=%.1f\n", f.name, stats.Median(costs[group]))
	return nil
}

func (c *etcdComparison) measurePauses(ctx context.Context, etcd *etcdTarget) error {
	group, err := c.startGroup(ctx, "plain")
	if err != nil {
		return err
	}
	defer group.stop()

	pauses := make(map[*etcdTarget][]float64)
	for range c.kills {
		for _, target := range []*etcdTarget{group, etcd} {
			pause, err := target.measurePause(ctx)
			if err != nil {
				return fmt.Errorf("kill the leader of %s: %w", target.name, err)
			}
			fmt.Fprintf(c.progress, "%s: puts paused for %v\n", target.name, pause.Round(time.Millisecond))
			pauses[target] = append(pauses[target], 1000*pause.Seconds())
		}
	}

	printMedian(c.out, "put_pause_ms", pauses[group])
	printMedian(c.out, "etcd_put_pause_ms", pauses[etcd])
	return nil
}
