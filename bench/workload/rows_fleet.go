package workload

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/rownode"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

const (
	rowReplicas = 3
	rowTimeout  = 3 * time.Minute // of one step
)

type rowNode = process.Child[rownode.Command, rownode.Report]

// A rowFleet is the replicas of one revision in the rows benchmark.
type rowFleet struct {
	command  []string // the arguments of env(1) that all its processes share
	dir      string
	peers    [rowReplicas]string
	replicas []*rowNode // running
}

// newRowFleet starts no process. quota may be 0 for the default. The caller must call stop.
func (b *rowsBench) newRowFleet(revision, quota int, env ...string) (g *rowFleet, err error) {
	g = new(rowFleet)
	for i := range g.peers {
		if g.peers[i], err = process.FreeAddr(); err != nil {
			return nil, err
		}
	}
	if g.dir, err = os.MkdirTemp("", "bench-rows-"); err != nil {
		return nil, err
	}

	target := b.etcd + "/" + filepath.Base(g.dir)
	g.command = append(env, b.programs[revision], rownode.Name, "-target", target, "-quota", fmt.Sprint(quota))
	return g, nil
}

func (g *rowFleet) startNode(name string, args ...string) (*rowNode, error) {
	spec := process.Spec{Name: name, Program: "env", Args: slices.Concat(g.command, args)}
	return process.StartChild[rownode.Command](spec, func(rownode.Report) {})
}

// grow starts replicas until n are running, and waits until all are in-sync and ready.
func (g *rowFleet) grow(ctx context.Context, n int) error {
	for i := len(g.replicas); i < n; i++ {
		name := fmt.Sprint("r", i)
		p, err := g.startNode(name, "-name", name, "-peers", g.peers[i], "-dir", filepath.Join(g.dir, name))
		if err != nil {
			return err
		}
		g.replicas = append(g.replicas, p)
	}

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	return process.Poll(ctx, rowTimeout, func() error {
		reports, err := g.ask(ctx, rownode.DoStatus)
		if err != nil {
			cancel(err) // a replica has exited
			return err
		}

		isFormed := slices.ContainsFunc(reports, func(r rownode.Report) bool { return r.InSync == n })
		hasUnready := slices.ContainsFunc(reports, func(r rownode.Report) bool { return !r.Ready })
		return cli.ErrorIf(!isFormed || hasUnready, "the group is not ready: %+v", reports)
	})
}

// ask sends a command to one replica after another.
func (g *rowFleet) ask(ctx context.Context, do string) (reports []rownode.Report, _ error) {
	for _, p := range g.replicas {
		r, err := p.Call(ctx, rownode.Command{Do: do})
		if err != nil {
			return nil, fmt.Errorf("%w\n%s", err, p.Log())
		}
		reports = append(reports, r)
	}
	return reports, nil
}

// kill signals all replicas before it waits, so that none can evict another.
func (g *rowFleet) kill() {
	for _, p := range g.replicas {
		p.Kill()
	}
	for _, p := range g.replicas {
		<-p.Done
	}
	g.replicas = nil
}

// stop is idempotent.
func (g *rowFleet) stop() {
	g.kill()
	_ = os.RemoveAll(g.dir) // it is temporary
}

// fill starts the first replica, and creates rows until the quota refuses them.
func (g *rowFleet) fill(ctx context.Context, rows int) (created int, _ error) {
	if err := g.grow(ctx, 1); err != nil {
		return 0, err
	}
	client, err := g.startNode("client")
	if err != nil {
		return 0, err
	}
	defer client.Shutdown(rowTimeout) // ends its session, for which a takeover would wait

	r, err := client.Call(ctx, rownode.Command{Do: rownode.DoFill, Rows: rows})
	return r.Rows, err
}

// prepare leaves all replicas running, each with a checkpoint of the rows and no log. Only the
// first executes the calls, because a join takes a fraction of that time.
func (g *rowFleet) prepare(ctx context.Context, rows int) error {
	if created, err := g.fill(ctx, rows); err != nil || created != rows {
		return errors.Join(err, fmt.Errorf("created %d of %d rows", created, rows))
	}

	first := g.replicas[0]
	first.Shutdown(rowTimeout) // writes a checkpoint
	g.replicas = nil
	if first.Err != nil {
		return first.ExitError()
	}

	if err := g.grow(ctx, 1); err != nil {
		return err
	}
	return g.grow(ctx, rowReplicas)
}

// restart kills all replicas, and returns the time from their start until all are ready.
func (g *rowFleet) restart(ctx context.Context) (time.Duration, error) {
	g.kill()
	began := time.Now()
	err := g.grow(ctx, rowReplicas)
	return time.Since(began), err
}

// measureHeap returns the mean live heap of the replicas, in bytes.
func (g *rowFleet) measureHeap(ctx context.Context) (mean float64, _ error) {
	reports, err := g.ask(ctx, rownode.DoMemory)
	for _, r := range reports {
		mean += float64(r.Heap) / float64(len(reports))
	}
	return mean, err
}

// measureP99 applies a load for at least the window, and until each replica has collected garbage.
// A large heap is collected only about once a minute, so a fixed window could miss its tail.
func (g *rowFleet) measureP99(ctx context.Context, load rownode.Command, window time.Duration) (time.Duration, error) {
	before, err := g.ask(ctx, rownode.DoStatus)
	if err != nil {
		return 0, err
	}
	client, err := g.startNode("client")
	if err != nil {
		return 0, err
	}
	defer client.KillAndWait()

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var ending sync.WaitGroup
	ending.Go(func() {
		err := g.awaitCollections(ctx, before, window)
		if err == nil {
			_, err = client.Call(ctx, rownode.Command{Do: rownode.DoEndLoad})
		}
		if err != nil {
			cancel(err)
		}
	})

	r, err := client.Call(ctx, load)
	cancel(nil)
	ending.Wait()
	return r.P99, err
}

// awaitCollections waits for the window, and until each replica has more collections than before.
func (g *rowFleet) awaitCollections(ctx context.Context, before []rownode.Report, window time.Duration) error {
	const interval = 500 * time.Millisecond
	hasCollected := func(was, is rownode.Report) bool { return is.Collections > was.Collections }

	for pause := window; ; pause = interval {
		if err := cli.Pause(ctx, pause); err != nil {
			return err
		}
		now, err := g.ask(ctx, rownode.DoStatus)
		if err != nil {
			return err
		}
		if slices.EqualFunc(before, now, hasCollected) {
			return cli.Pause(ctx, interval) // for the backlog of the last collection
		}
	}
}
