//go:build unix

package clients

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/cluster"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

const (
	groupSize   = 3
	stepTimeout = time.Minute
)

// group is the replica processes, which keep their addresses when they restart.
type group struct {
	launcher *cluster.Launcher
	dir      string

	addrs, peerAddrs, monitoringAddrs [groupSize]string
	replicas                          [groupSize]*process.Child[query, report]
	proxy                             *process.Process // the latest one
}

func (g *group) start() (err error) {
	if err := ledger.WriteTLS(g.dir); err != nil {
		return err
	}
	for i := range groupSize {
		if g.addrs[i], err = process.FreeAddr(); err != nil {
			return err
		}
		if g.peerAddrs[i], err = process.FreeAddr(); err != nil {
			return err
		}
		if g.monitoringAddrs[i], err = process.FreeAddr(); err != nil {
			return err
		}
		if err := g.startReplica(i); err != nil {
			return err
		}
	}
	return nil
}

func (g *group) startReplica(i int) error {
	name := fmt.Sprint("replica", i)
	log, err := os.OpenFile(filepath.Join(g.dir, name+".log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	g.replicas[i] = cluster.Launch[query, report](g.launcher, process.Spec{Name: name, Stderr: log, Args: []string{
		"replica", g.launcher.Target("clients"), g.dir, name, g.addrs[i], g.peerAddrs[i], g.monitoringAddrs[i],
	}})
	return nil
}

// startProxy runs nginx or haproxy with its configuration, and returns its address.
func (g *group) startProxy(program string) (addr string, err error) {
	template, err := os.ReadFile(program + ".conf")
	if err != nil {
		return "", err
	}
	if addr, err = process.FreeAddr(); err != nil {
		return "", err
	}
	values := []string{"${LISTEN}", addr}
	for i := range groupSize {
		_, port, err := net.SplitHostPort(g.monitoringAddrs[i])
		if err != nil {
			return "", err
		}
		values = append(values, fmt.Sprintf("${REPLICA%d}", i), g.addrs[i])
		values = append(values, fmt.Sprintf("${MONITORING_PORT%d}", i), port)
	}
	config := strings.NewReplacer(values...).Replace(string(template))
	path := filepath.Join(g.dir, program+".conf")
	if err := os.WriteFile(path, []byte(config), 0o600); err != nil {
		return "", err
	}
	args := map[string][]string{"nginx": {"-p", g.dir, "-c", path}, "haproxy": {"-f", path}}
	g.proxy = g.launcher.Start(process.Spec{Name: program, Program: program, Args: args[program]})
	return addr, nil
}

// awaitReady waits until all replicas are in-sync and, if q asks for them, have the same lines.
func (g *group) awaitReady(ctx context.Context, q query) (primary int, lines []string, err error) {
	err = process.Poll(ctx, stepTimeout, func() error {
		primary = -1
		for i, child := range g.replicas {
			r, err := child.Call(ctx, q)
			switch {
			case err != nil:
				return err
			case r.NotReadyReason != "":
				return fmt.Errorf("replica %d is not ready: %s", i, r.NotReadyReason)
			case i > 0 && !slices.Equal(r.Lines, lines):
				return fmt.Errorf("the states of replicas %d and %d differ", i-1, i)
			case r.IsPrimary && r.InSync == groupSize:
				primary = i
			}
			lines = r.Lines
		}
		if primary < 0 {
			return errors.New("no primary has all replicas in-sync")
		}
		return nil
	})
	return primary, lines, err
}
