package workload

import (
	"context"
	"fmt"
	"path/filepath"
	"time"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/node"
	"github.com/understudy-rpc/understudy/bench/pausenode"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

type pauseClient = process.Child[pausenode.Command, pausenode.Report]

// A pauseFleet is the processes of one trial of the pause benchmark.
type pauseFleet struct {
	*node.Group
	clients int // started so far
}

// startPauseFleet forms a new group. A failureTimeout of 0 means the default. The caller must call
// Stop even if it returns an error.
func startPauseFleet(ctx context.Context, etcd string, failureTimeout time.Duration) (g *pauseFleet, err error) {
	g = new(pauseFleet)
	g.Group, err = node.NewGroup(node.Spec{
		Etcd: etcd, Command: pausenode.ReplicaName, Args: []string{"-failure-timeout", failureTimeout.String()},
		HasJournals: true, TLSDir: system.ReplicaTLSDir, Timeout: fleet.StartTimeout,
	})
	if err != nil {
		return g, err
	}

	if err := system.PrepareDeployment(ctx, system.Target{Etcd: etcd, Group: g.Name, Dir: g.Dir}); err != nil {
		return g, err
	}
	if err := g.StartAll(); err != nil {
		return g, err
	}
	return g, g.awaitFormed(ctx)
}

// awaitFormed waits until all replicas are in-sync and ready, and notes the primary.
func (g *pauseFleet) awaitFormed(ctx context.Context) error {
	_, err := g.Await(ctx, node.View.IsReady)
	return err
}

// startClient starts a client process, which has yet to make a call.
func (g *pauseFleet) startClient(sessions int, args ...string) (*pauseClient, error) {
	g.clients++
	name := fmt.Sprintf("client%d-", g.clients)
	return startPauseClient(g.Group, name, filepath.Join(g.Dir, system.ClientTLSDir), sessions, args...)
}

func startPauseClient(g *node.Group, name, tlsDir string, sessions int, args ...string) (*pauseClient, error) {
	line := []string{pausenode.ClientName, "-etcd", g.Etcd, "-group", g.Name, "-name", name, "-tls", tlsDir,
		"-sessions", fmt.Sprint(sessions)}
	spec := process.Spec{Name: name, Args: append(line, args...)}
	return node.StartChild[pausenode.Command, pausenode.Report](g, spec)
}

// startLoad starts a client, and returns it once its load is steady. do is DoWrite or DoRead.
func (g *pauseFleet) startLoad(ctx context.Context, do string, sessions int, args ...string) (*pauseClient, error) {
	client, err := g.startClient(sessions, args...)
	if err != nil {
		return nil, err
	}
	if _, err := node.Ask(ctx, client, pausenode.Command{Do: do}); err != nil {
		return nil, err
	}

	// The sessions connect to the backups in the background.
	if err := cli.Pause(ctx, 400*time.Millisecond+time.Duration(sessions)*2*time.Millisecond); err != nil {
		return nil, err
	}
	return client, g.awaitFormed(ctx)
}
