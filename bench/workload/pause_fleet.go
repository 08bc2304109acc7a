package workload

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/pausenode"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

const pauseReplicas = 3

type pauseNode = process.Child[pausenode.Command, pausenode.Report]

// A pauseFleet is the processes of one trial of the pause benchmark.
type pauseFleet struct {
	target  system.Target
	addrs   map[*pauseNode]string // the replicas' client ports
	all     []*pauseNode          // the replicas, and then the clients
	primary *pauseNode
	backups []*pauseNode
}

// startPauseFleet forms a new group. A failureTimeout of 0 means the default. The caller must call
// stop even if it returns an error.
func startPauseFleet(
	ctx context.Context, etcd string, failureTimeout time.Duration,
) (g *pauseFleet, err error) {
	g = &pauseFleet{target: system.Target{Etcd: etcd}, addrs: map[*pauseNode]string{}}
	if g.target.Dir, err = os.MkdirTemp("", "bench-pause-"); err != nil {
		return g, err
	}
	g.target.Group = filepath.Base(g.target.Dir)
	if err := system.PrepareDeployment(ctx, g.target); err != nil {
		return g, err
	}

	for i := range pauseReplicas {
		listen, listenErr := process.FreeAddr()
		peers, peersErr := process.FreeAddr()
		if err := errors.Join(listenErr, peersErr); err != nil {
			return g, err
		}

		name := fmt.Sprint("r", i)
		journal := filepath.Join(g.target.Dir, name)
		p, err := g.startNode(name, system.ReplicaTLSDir, "-journal", journal, "-listen", listen, "-peers", peers,
			"-failure-timeout", failureTimeout.String())
		if err != nil {
			return g, err
		}
		g.addrs[p] = listen
	}
	return g, g.awaitFormed(ctx)
}

func (g *pauseFleet) startNode(name, tlsDir string, args ...string) (*pauseNode, error) {
	common := []string{pausenode.Name, "-etcd", g.target.Etcd, "-group", g.target.Group, "-name", name,
		"-tls", filepath.Join(g.target.Dir, tlsDir)}
	spec := process.Spec{Name: name, Args: slices.Concat(common, args)}
	p, err := process.StartChild[pausenode.Command](spec, func(pausenode.Report) {})
	if err == nil {
		g.all = append(g.all, p)
	}
	return p, err
}

// awaitFormed waits until all replicas are in-sync and ready, and notes their roles.
func (g *pauseFleet) awaitFormed(ctx context.Context) error {
	return process.Poll(ctx, fleet.StartTimeout, func() error {
		g.primary = nil
		g.backups = nil
		for _, p := range g.all[:pauseReplicas] {
			switch r, err := askPauseNode(ctx, p, pausenode.Command{Do: pausenode.DoStatus}); {
			case err != nil:
				return err
			case !r.Ready:
				return fmt.Errorf("%s is not ready", p.Name)
			case r.IsPrimary && r.InSync == pauseReplicas:
				g.primary = p
			default:
				g.backups = append(g.backups, p)
			}
		}
		return cli.ErrorIf(g.primary == nil, "no primary has %d in-sync replicas", pauseReplicas)
	})
}

// startClient starts a client process, which has yet to make a call.
func (g *pauseFleet) startClient(sessions int, args ...string) (*pauseNode, error) {
	args = append(args, "-sessions", fmt.Sprint(sessions))
	return g.startNode(fmt.Sprintf("client%d-", len(g.all)), system.ClientTLSDir, args...)
}

// startLoad starts a client, and returns it once its load is steady. do is DoWrite or DoRead.
func (g *pauseFleet) startLoad(ctx context.Context, do string, sessions int, args ...string) (*pauseNode, error) {
	client, err := g.startClient(sessions, args...)
	if err != nil {
		return nil, err
	}
	if _, err := askPauseNode(ctx, client, pausenode.Command{Do: do}); err != nil {
		return nil, err
	}

	// The sessions connect to the backups in the background.
	if err := cli.Pause(ctx, 400*time.Millisecond+time.Duration(sessions)*2*time.Millisecond); err != nil {
		return nil, err
	}
	return client, g.awaitFormed(ctx)
}

// stop kills all processes, and removes their files.
func (g *pauseFleet) stop() {
	var holders []int
	for _, p := range g.all {
		if holder := process.FindHolder(p.PID()); holder != 0 {
			holders = append(holders, holder)
		}
		p.Kill()
	}
	for _, p := range g.all {
		<-p.Done
	}

	// A holder that still frees its replica's memory would compete with the next trial.
	for _, holder := range holders {
		_ = process.AwaitExit(context.Background(), holder) // the next trial does not depend on it
	}
	_ = os.RemoveAll(g.target.Dir) // it is temporary
}

// askPauseNode sends a command. Its error includes the process's log.
func askPauseNode(ctx context.Context, p *pauseNode, c pausenode.Command) (pausenode.Report, error) {
	r, err := p.Call(ctx, c)
	if err != nil {
		return r, fmt.Errorf("%w\n%s", err, p.Log())
	}
	return r, nil
}
