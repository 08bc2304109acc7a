package demo

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// cluster is the server side of a demo: etcd and the supervised replicas.
type cluster struct {
	cfg         Config
	etcd        string   // host:port[,host:port]
	name        string   // name of the first group in etcd
	groups      []group  // Runner.Group, or the shards
	journalRoot string   // parent directory of the journals; empty without journals
	cleanups    []func() // run by stop in reverse order
}

// start starts the replicas, and an embedded etcd if none is configured. name is the first group's
// name. The caller must call stop even if start fails.
func (c *cluster) start(ctx context.Context, r *Runner, name string) error {
	cfg := r.Config
	c.cfg = cfg
	c.etcd = cfg.Etcd
	c.name = name
	if c.etcd == "" {
		e, err := etcdnode.Start(ctx, etcdnode.Config{})
		if err != nil {
			return err
		}
		c.cleanups = append(c.cleanups, func() { _ = e.Stop() })
		c.etcd = e.Addr
	}
	program := ""
	if cfg.Scenario == powerCut {
		var err error
		if program, err = c.compile(ctx); err != nil {
			return err
		}
	}
	ctx, cancel := context.WithCancel(ctx)
	var supervising sync.WaitGroup
	c.cleanups = append(c.cleanups, supervising.Wait, cancel)
	total := cfg.Replicas
	if r.isSharded() {
		total *= 2
	}
	c.groups = make([]group, total/cfg.Replicas)
	for i := range total {
		// A restarted replica reuses its peer address, which lets it reclaim its name immediately.
		peers, err := process.FreeAddr()
		if err != nil {
			return err
		}
		m := &member{name: string(rune('a' + i)), onEvent: r.handleEvent, logf: r.logf, restartDelay: restartDelay,
			program: program}
		group := name
		groupIndex := i / cfg.Replicas
		m.args = c.args("replica", group, "--name", m.name, "--peers", peers, "--level", cfg.Level.String())
		if r.isSharded() {
			m.args = append(m.args, "--shard", shardNames[groupIndex])
		}
		if cfg.Scenario == upgrade || r.isSharded() {
			m.args = append(m.args, "--version", "1")
		}
		if cfg.Mode == passive || cfg.Mode == mixed && i%2 == 1 {
			m.args = append(m.args, "--passive")
		}
		if r.ReplicaArgs != nil && groupIndex == 0 {
			m.args = append(m.args, r.ReplicaArgs(i)...)
		}
		if c.journalRoot != "" {
			m.journalDir = filepath.Join(c.journalRoot, m.name)
			m.args = append(m.args, "--journal", m.journalDir)
			if cfg.Async {
				m.args = append(m.args, "--async")
			}
		}
		if m.logs, err = c.log(m.name); err != nil {
			return err
		}
		if c.groups[groupIndex] == nil {
			if r.isSharded() {
				group += "." + shardNames[groupIndex]
			}
			if err := c.create(ctx, group); err != nil {
				return err
			}
		}
		c.groups[groupIndex] = append(c.groups[groupIndex], m)
		supervising.Go(func() { m.supervise(ctx) })
	}
	return nil
}

// create does what understudyctl create does.
func (c *cluster) create(ctx context.Context, group string) error {
	store, err := election.Connect(strings.Split(c.etcd, ","), nil, "", "")
	if err != nil {
		return err
	}
	defer store.Close()
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	if err := store.Open(group, election.Config{}).AllowCreate(ctx); err != nil {
		return fmt.Errorf("create the group in etcd at %s: %w", c.etcd, err)
	}
	return nil
}

// stop stops all processes and removes temporary files.
func (c *cluster) stop() {
	for _, end := range slices.Backward(c.cleanups) {
		end()
	}
}

// args builds the command line of a child process.
func (c *cluster) args(subcommand, group string, own ...string) []string {
	args := append([]string{subcommand, "--control", "--etcd", c.etcd, "--group", group}, own...)
	if c.cfg.Logs != "" {
		args = append(args, "--verbose")
	}
	return args
}

// log creates a process's log file. It returns nil if --logs is not set.
func (c *cluster) log(name string) (io.Writer, error) {
	if c.cfg.Logs == "" {
		return nil, nil
	}
	f, err := os.Create(filepath.Join(c.cfg.Logs, name+".log"))
	if err != nil {
		return nil, err
	}
	c.cleanups = slices.Insert(c.cleanups, 0, func() { f.Close() })
	return f, nil
}

// await waits until all replicas are in-sync, or until interrupt is done.
func (c *cluster) await(ctx, interrupt context.Context) error {
	ctx, done := context.WithTimeout(ctx, startTimeout)
	defer done()
	defer context.AfterFunc(interrupt, done)()
	for _, g := range c.groups {
		_, err := g.await(ctx, view.checkInSync)
		if err == nil {
			continue
		}
		if interrupt.Err() != nil {
			return errors.New("interrupted")
		}
		err = fmt.Errorf("wait for replicas to be in-sync: %w", err)
		for _, m := range g {
			if now := m.process(); now != nil && now.Log() != "" {
				err = fmt.Errorf("%w\n%s logged:\n%s", err, m.name, now.Log())
			}
		}
		return err
	}
	return nil
}
