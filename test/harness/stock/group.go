package stock

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// GroupSize is the number of replicas. They are numbered from 0.
const GroupSize = 3

// stepTimeout limits each wait for the group or for a client.
const stepTimeout = time.Minute

// Config describes a group.
type Config struct {
	Service string
	Etcd    string // host:port
	Dir     string // an empty directory for the certificates, the journals and the logs
	Clients string // the directory that install.sh has filled

	// Args returns the first arguments with which this program runs a replica. They are followed
	// by the flags -service, -name, -etcd, -tls, -journal, -listen and -peers of package server.
	// The replica must serve [Register] and gRPC's health service, and must start an [Agent].
	Args func(replica int) []string
}

// A Group is the processes of three replicas and of their clients. A replica keeps its addresses
// and its journal when it restarts. The methods are not safe for concurrent use.
type Group struct {
	config           Config
	addrs, peerAddrs [GroupSize]string
	replicas         [GroupSize]*process.Child[replicaCommand, replicaReport]
	clients          []*Client
}

// NewGroup issues the certificates, and chooses the addresses. It starts no process.
func NewGroup(c Config) (*Group, error) {
	g := &Group{config: c}
	for i := range GroupSize {
		addr, addrErr := process.FreeAddr()
		peerAddr, peerErr := process.FreeAddr()
		if err := errors.Join(addrErr, peerErr); err != nil {
			return nil, err
		}
		g.addrs[i] = addr
		g.peerAddrs[i] = peerAddr
	}
	return g, writeCertificates(c.Dir, c.Service)
}

// Addrs returns the addresses of the replicas' client ports.
func (g *Group) Addrs() []string { return g.addrs[:] }

// PeerAddrs returns the addresses of the replicas' peer ports.
func (g *Group) PeerAddrs() []string { return g.peerAddrs[:] }

// Replica returns the latest process of a replica.
func (g *Group) Replica(i int) *process.Process { return g.replicas[i].Process }

func replicaName(i int) string { return fmt.Sprint("replica", i) }

// Start starts replicas that are not running.
func (g *Group) Start(replicas ...int) error {
	c := g.config
	for _, i := range replicas {
		name := replicaName(i)
		log, err := g.openLog(name)
		if err != nil {
			return err
		}

		args := slices.Concat(c.Args(i), []string{"-service", c.Service, "-name", name, "-etcd", c.Etcd,
			"-tls", filepath.Join(c.Dir, replicaTLS), "-journal", filepath.Join(c.Dir, name),
			"-listen", g.addrs[i], "-peers", g.peerAddrs[i]})
		spec := process.Spec{Name: name, Args: args, Stderr: log}
		g.replicas[i], err = process.StartChild[replicaCommand](spec, func(replicaReport) {})
		if err != nil {
			return err
		}
	}
	return nil
}

func (g *Group) openLog(name string) (*os.File, error) {
	return os.OpenFile(filepath.Join(g.config.Dir, name+".log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
}

// AwaitReady waits until all replicas are ready and in-sync, and returns the primary.
func (g *Group) AwaitReady(ctx context.Context) (primary int, err error) {
	err = process.Poll(ctx, stepTimeout, func() error {
		primary = -1
		for i, r := range g.replicas {
			switch report, err := r.Call(ctx, replicaCommand{}); {
			case err != nil:
				return err
			case report.NotReadyReason != "":
				return fmt.Errorf("%s is not ready: %s", r.Name, report.NotReadyReason)
			case report.IsPrimary && report.InSync == GroupSize:
				primary = i
			}
		}

		if primary < 0 {
			return errors.New("no primary has all replicas in-sync")
		}
		return nil
	})
	return primary, err
}

// SetPrimary hands the primary role to a replica, unless it has the role.
func (g *Group) SetPrimary(ctx context.Context, i int) error {
	primary, err := g.AwaitReady(ctx)
	if err != nil || primary == i {
		return err
	}

	if _, err := g.replicas[primary].Call(ctx, replicaCommand{HandOverTo: replicaName(i)}); err != nil {
		return err
	}
	_, err = g.AwaitReady(ctx)
	return err
}

// RollingRestart stops each replica gracefully, starts it again, and waits until it is ready.
func (g *Group) RollingRestart(ctx context.Context) error {
	for i, r := range g.replicas {
		if err := r.Terminate(); err != nil {
			return err
		}
		select {
		case <-r.Done:
		case <-ctx.Done():
			return fmt.Errorf("stop %s: %w", r.Name, context.Cause(ctx))
		}

		if err := g.Start(i); err != nil {
			return err
		}
		if _, err := g.AwaitReady(ctx); err != nil {
			return err
		}
	}
	return nil
}

// SetCheckFault changes how a replica's current process answers health checks.
func (g *Group) SetCheckFault(ctx context.Context, i int, f CheckFault) error {
	_, err := g.replicas[i].Call(ctx, replicaCommand{CheckFault: &f})
	return err
}

// HoldTakes makes a replica hold new calls of Take, or lets them continue. Calls with true and
// false must alternate, and begin with true.
func (g *Group) HoldTakes(ctx context.Context, i int, hold bool) error {
	_, err := g.replicas[i].Call(ctx, replicaCommand{HoldTakes: &hold})
	return err
}

// Takes returns the counts of a replica's current process.
func (g *Group) Takes(ctx context.Context, i int) (Takes, error) {
	report, err := g.replicas[i].Call(ctx, replicaCommand{})
	return report.Takes, err
}

// Received returns the sum over the replicas' current processes.
func (g *Group) Received(ctx context.Context) (sum Received, _ error) {
	for _, r := range g.replicas {
		report, err := r.Call(ctx, replicaCommand{})
		if err != nil {
			return sum, err
		}
		sum.Calls += report.Received.Calls
		sum.WithToken += report.Received.WithToken
		sum.Open += report.Received.Open
		sum.Checks += report.Received.Checks
	}
	return sum, nil
}

// Stop kills all processes.
func (g *Group) Stop() {
	for _, c := range g.clients {
		c.child.KillAndWait()
	}
	for _, r := range g.replicas {
		if r != nil {
			r.KillAndWait()
		}
	}
}
