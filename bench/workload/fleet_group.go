package workload

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/bench/fleetnode"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/node"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// fleetTimeout limits a wait for the replicas, which their clients may be overloading.
const fleetTimeout = 90 * time.Second

type fleetClients = process.Child[fleetnode.Command, fleetnode.Report]

// A fleetGroup is the replicas of the fleet benchmark, and their clients.
type fleetGroup struct{ *node.Group }

// startFleetGroup forms a new group, and issues certificates for the given number of clients. The
// caller must call Stop even if it returns an error.
func startFleetGroup(ctx context.Context, etcd string, clients int) (g *fleetGroup, err error) {
	g = new(fleetGroup)
	g.Group, err = node.NewGroup(node.Spec{
		Etcd: etcd, Command: fleetnode.ReplicaName, HasJournals: true, TLSDir: fleetnode.ReplicaTLSDir,
		Timeout: fleetTimeout,
	})
	if err != nil {
		return g, err
	}

	if err := fleetnode.IssueCertificates(g.Dir, g.Name, clients); err != nil {
		return g, err
	}
	if err := system.AllowCreate(ctx, system.Target{Etcd: etcd, Group: g.Name}); err != nil {
		return g, err
	}
	if err := g.StartAll(); err != nil {
		return g, err
	}
	return g, g.awaitFormed(ctx)
}

func (g *fleetGroup) startClients(name string, args ...string) (*fleetClients, error) {
	line := append([]string{fleetnode.ClientsName, "-group", g.Name, "-dir", g.Dir}, args...)
	return node.StartChild[fleetnode.Command, fleetnode.Report](g.Group, process.Spec{Name: name, Args: line})
}

func (g *fleetGroup) seeds() string { return strings.Join(g.Addrs, ",") }

// dial returns a stock client for the benchmark's own calls. The caller must close it.
func (g *fleetGroup) dial() (*grpc.ClientConn, error) {
	return fleetnode.DialStock(g.seeds(), g.Name, fleetnode.ClientTLSDir(g.Dir, 0))
}

// terminate stops replicas gracefully and at once, and waits until they have exited.
func terminate(ctx context.Context, replicas ...*node.Replica) error {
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
func awaitReady(ctx context.Context, replicas ...*node.Replica) error {
	for _, p := range replicas {
		err := process.Poll(ctx, fleetTimeout, func() error {
			r, err := node.Ask(ctx, p, node.Command{Do: node.DoStatus})
			if err != nil {
				return err
			}
			return cli.ErrorIf(!r.IsReady, "%s is not ready\n%s", p.Name, p.Log())
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// findPrimary returns the report of a primary that is ready. It skips replicas that have exited,
// and asks none after the primary, because a replica that is still starting would delay the answer.
func (g *fleetGroup) findPrimary(ctx context.Context) (node.Report, error) {
	for _, p := range g.Replicas {
		if p == nil || p.Exited() {
			continue
		}
		r, err := node.Ask(ctx, p, node.Command{Do: node.DoStatus})
		isServing := r.IsPrimary && r.IsReady
		if err != nil || isServing {
			return r, err
		}
	}
	return node.Report{}, errors.New("no primary is ready")
}

// awaitPrimary waits until a primary is ready.
func (g *fleetGroup) awaitPrimary(ctx context.Context) error {
	return process.Poll(ctx, fleetTimeout, func() error {
		_, err := g.findPrimary(ctx)
		return err
	})
}

// isFormed reports whether all replicas are in-sync, and every session is attached to the backups.
func isFormed(primary node.Report) bool {
	return primary.InSync == node.Size && primary.Detached == 0
}

// awaitFormed waits until the replicas are ready and isFormed holds, and notes the primary.
func (g *fleetGroup) awaitFormed(ctx context.Context) error {
	if err := awaitReady(ctx, g.Replicas...); err != nil {
		return err
	}

	_, err := g.Await(ctx, func(v node.View) bool { return v.Primary.IsReady && isFormed(v.Primary) })
	return err
}

// tellClients sends clients a command that has neither arguments nor a result.
func tellClients(ctx context.Context, p *fleetClients, do string) error {
	_, err := node.Ask(ctx, p, fleetnode.Command{Do: do})
	return err
}
