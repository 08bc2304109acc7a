package workload

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/bench/fleetnode"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

const (
	fleetReplicas = 3
	// fleetTimeout limits a wait for the replicas, which their clients may be overloading.
	fleetTimeout = 90 * time.Second
)

type fleetNode = process.Child[fleetnode.Command, fleetnode.Report]

// A fleetGroup is the replicas of the fleet benchmark, and their clients.
type fleetGroup struct {
	system.Target // Servers has the replicas' client addresses

	peers    []string
	replicas [fleetReplicas]*fleetNode
	started  []*process.Process // every process so far, including those that have exited
	primary  int                // an index of replicas, as of the last awaitFormed
}

// startFleetGroup forms a new group, and issues certificates for the given number of clients. The
// caller must call stop even if it returns an error.
func startFleetGroup(ctx context.Context, etcd string, clients int) (g *fleetGroup, err error) {
	g = &fleetGroup{Target: system.Target{Etcd: etcd}}
	if g.Dir, err = os.MkdirTemp("", "bench-fleet-"); err != nil {
		return g, err
	}
	g.Group = filepath.Base(g.Dir)
	if err := fleetnode.IssueCertificates(g.Dir, g.Group, clients); err != nil {
		return g, err
	}
	if err := system.AllowCreate(ctx, g.Target); err != nil {
		return g, err
	}

	for i := range fleetReplicas {
		listen, listenErr := process.FreeAddr()
		peers, peersErr := process.FreeAddr()
		if err := errors.Join(listenErr, peersErr); err != nil {
			return g, err
		}
		g.Servers = append(g.Servers, listen)
		g.peers = append(g.peers, peers)

		if err := g.startReplica(i); err != nil {
			return g, err
		}
	}
	return g, g.awaitFormed(ctx)
}

// stop kills all processes, and removes their files.
func (g *fleetGroup) stop() {
	for _, p := range g.started {
		p.Kill()
	}
	for _, p := range g.started {
		<-p.Done
	}
	_ = os.RemoveAll(g.Dir) // it is temporary
}

func (g *fleetGroup) startNode(name string, args ...string) (*fleetNode, error) {
	common := []string{fleetnode.Name, "-group", g.Group, "-dir", g.Dir}
	spec := process.Spec{Name: name, Args: slices.Concat(common, args)}
	p, err := process.StartChild[fleetnode.Command](spec, func(fleetnode.Report) {})
	if err != nil {
		return nil, err
	}
	g.started = append(g.started, p.Process)
	return p, nil
}

// startReplica starts or restarts replica i.
func (g *fleetGroup) startReplica(i int) (err error) {
	name := fmt.Sprint("r", i)
	g.replicas[i], err = g.startNode(name, "-name", name, "-etcd", g.Etcd, "-journal", filepath.Join(g.Dir, name),
		"-listen", g.Servers[i], "-peers", g.peers[i])
	return err
}

func (g *fleetGroup) seeds() string { return strings.Join(g.Servers, ",") }

// dial returns a stock client for the benchmark's own calls. The caller must close it.
func (g *fleetGroup) dial() (*grpc.ClientConn, error) {
	return fleetnode.DialStock(g.seeds(), g.Group, fleetnode.ClientTLSDir(g.Dir, 0))
}

// terminate stops replicas gracefully and at once, and waits until they have exited.
func terminate(ctx context.Context, replicas ...*fleetNode) error {
	for _, p := range replicas {
		if err := p.Terminate(); err != nil {
			return fmt.Errorf("stop %s: %w\n%s", p.Name, err, p.Log())
		}
	}

	for _, p := range replicas {
		select {
		case <-p.Done:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return nil
}

// awaitReady waits until each of the replicas has been ready. They need not be ready together,
// because an overloaded group may keep evicting one of them.
func awaitReady(ctx context.Context, replicas ...*fleetNode) error {
	for _, p := range replicas {
		err := process.Poll(ctx, fleetTimeout, func() error {
			r, err := askFleetNode(ctx, p, fleetnode.Command{Do: fleetnode.DoStatus})
			if err != nil {
				return err
			}
			return cli.ErrorIf(!r.Replica.IsReady, "%s is not ready\n%s", p.Name, p.Log())
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// findPrimary returns the index and the status of a primary that is ready. It skips replicas that
// have exited.
func (g *fleetGroup) findPrimary(ctx context.Context) (int, fleetnode.ReplicaStatus, error) {
	for i, p := range g.replicas {
		if p.Exited() {
			continue
		}
		r, err := askFleetNode(ctx, p, fleetnode.Command{Do: fleetnode.DoStatus})
		if err != nil || (r.Replica.IsPrimary && r.Replica.IsReady) {
			return i, r.Replica, err
		}
	}
	return 0, fleetnode.ReplicaStatus{}, errors.New("no primary is ready")
}

// awaitPrimary waits until a primary is ready.
func (g *fleetGroup) awaitPrimary(ctx context.Context) error {
	return process.Poll(ctx, fleetTimeout, func() error {
		_, _, err := g.findPrimary(ctx)
		return err
	})
}

// isFormed reports whether all replicas are in-sync, and every session is attached to the backups.
func isFormed(primary fleetnode.ReplicaStatus) bool {
	return primary.InSync == fleetReplicas && primary.Detached == 0
}

// awaitFormed waits until the replicas are ready and isFormed holds, and notes the primary.
func (g *fleetGroup) awaitFormed(ctx context.Context) error {
	if err := awaitReady(ctx, g.replicas[:]...); err != nil {
		return err
	}

	return process.Poll(ctx, fleetTimeout, func() error {
		i, s, err := g.findPrimary(ctx)
		if err != nil {
			return err
		}
		g.primary = i
		return cli.ErrorIf(!isFormed(s), "the group has not formed: %+v", s)
	})
}

// askFleetNode sends a command. Its error includes the process's log.
func askFleetNode(ctx context.Context, p *fleetNode, c fleetnode.Command) (fleetnode.Report, error) {
	r, err := p.Call(ctx, c)
	if err != nil {
		return r, fmt.Errorf("%w\n%s", err, p.Log())
	}
	return r, nil
}

// tellFleetNode sends a command that has neither arguments nor a result.
func tellFleetNode(ctx context.Context, p *fleetNode, do string) error {
	_, err := askFleetNode(ctx, p, fleetnode.Command{Do: do})
	return err
}
