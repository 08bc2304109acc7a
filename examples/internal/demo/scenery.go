package demo

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// scenery is what stands before anybody calls: an etcd, and replicas that are started again
// whenever they die.
type scenery struct {
	cfg    Config
	etcd   string   // host:port[,host:port]
	name   string   // of the first group, there
	groups []group  // that of Play.Group, and that of Play.Behind, if there is one
	disks  string   // where replicas have their journals; empty: they have none
	ends   []func() // what strike does, the last first
}

// build starts an etcd, unless there is one, and the play's replicas, whose first group has that
// name. Whatever it returns, strike is to be called.
func (s *scenery) build(ctx context.Context, p *Play, name string) error {
	cfg := p.Config
	s.cfg, s.etcd, s.name = cfg, cfg.Etcd, name
	if s.etcd == "" {
		e, err := etcdnode.Start(ctx, etcdnode.Config{})
		if err != nil {
			return err
		}
		s.ends = append(s.ends, func() { _ = e.Stop() })
		s.etcd = e.Addr
	}
	program := ""
	if cfg.Scenario == powerCut {
		var err error
		if program, err = s.compile(ctx); err != nil {
			return err
		}
	}
	ctx, cancel := context.WithCancel(ctx)
	var supervising sync.WaitGroup
	s.ends = append(s.ends, supervising.Wait, cancel)
	total := cfg.Replicas
	if p.Behind != "" {
		total *= 2
	}
	s.groups = make([]group, total/cfg.Replicas)
	for i := range total {
		// A restarted replica reuses its peer address, which lets it reclaim its name immediately.
		peers, err := process.FreeAddr()
		if err != nil {
			return err
		}
		m := &member{name: string(rune('a' + i)), event: p.unasked, say: p.say, rest: restartAfter,
			program: program}
		subcommand, group, of := "replica", name, i/cfg.Replicas
		if of > 0 {
			subcommand, group = p.Behind, BehindName(name, p.Behind)
		}
		m.args = s.args(subcommand, group, "--name", m.name, "--peers", peers, "--level", cfg.Level.String())
		if cfg.Scenario == upgrade {
			m.args = append(m.args, "--version", "1")
		}
		if cfg.Mode == passive || cfg.Mode == mixed && i%2 == 1 {
			m.args = append(m.args, "--passive")
		}
		if p.Replica != nil && of == 0 {
			m.args = append(m.args, p.Replica(i)...)
		}
		if s.disks != "" {
			m.disk = filepath.Join(s.disks, m.name)
			if m.args = append(m.args, "--journal", m.disk); cfg.Async {
				m.args = append(m.args, "--async")
			}
		}
		if m.logs, err = s.log(m.name); err != nil {
			return err
		}
		s.groups[of] = append(s.groups[of], m)
		supervising.Go(func() { m.supervise(ctx) })
	}
	return nil
}

// strike ends all that was started.
func (s *scenery) strike() {
	for _, end := range slices.Backward(s.ends) {
		end()
	}
}

// args are the arguments of a process: a subcommand, its group, its own, and those that all have.
func (s *scenery) args(subcommand, group string, own ...string) []string {
	args := append([]string{subcommand, "--control", "--etcd", s.etcd, "--group", group}, own...)
	if s.cfg.Logs != "" {
		args = append(args, "--verbose")
	}
	return args
}

// log makes the file that a process logs to; nil if there are to be none.
func (s *scenery) log(name string) (io.Writer, error) {
	if s.cfg.Logs == "" {
		return nil, nil
	}
	f, err := os.Create(filepath.Join(s.cfg.Logs, name+".log"))
	if err != nil {
		return nil, err
	}
	s.ends = slices.Insert(s.ends, 0, func() { f.Close() })
	return f, nil
}

// await waits until the replicas have come together; early ends it early.
func (s *scenery) await(ctx, early context.Context) error {
	ctx, done := context.WithTimeout(ctx, startTimeout)
	defer done()
	defer context.AfterFunc(early, done)()
	for _, g := range s.groups {
		_, err := g.await(ctx, view.whole)
		if err == nil {
			continue
		}
		if early.Err() != nil {
			return errors.New("interrupted")
		}
		err = fmt.Errorf("the replicas haven't come together: %w", err)
		for _, m := range g {
			if now := m.process(); now != nil && now.Log() != "" {
				err = fmt.Errorf("%w\n%s logged:\n%s", err, m.name, now.Log())
			}
		}
		return err
	}
	return nil
}

// BehindName is what Play.Behind is called in etcd, when the first group has that name.
func BehindName(group, behind string) string { return group + "-" + behind }
