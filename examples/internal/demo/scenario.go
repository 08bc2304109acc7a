package demo

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/replica"
)

// handover is a scenario: primaries hand over to each other, so many times, evenly.
const (
	handover  = "handover"
	handovers = 20
)

// powerCut is another one: the power is cut under all replicas at once, so many times, evenly.
const (
	powerCut  = "power-cut"
	powerCuts = 3
)

// upgrade is a third one: version 2 of the service takes the place of version 1, one by one.
const (
	upgrade = "upgrade"
	proof   = 1000 // turns that each backup compares before the next replica is replaced
)

// plot is the scenario in words.
func (p *Play) plot() string {
	switch {
	case p.NoKill:
		return "nobody is killed"
	case p.Scenario == handover:
		return fmt.Sprintf("the primary hands over %d times", handovers)
	case p.Scenario == upgrade:
		return "the service is upgraded"
	case p.Scenario == powerCut:
		return fmt.Sprintf("the power is cut %d times", powerCuts)
	case p.Behind != "":
		return fmt.Sprintf("the primary is killed every %v, and that of %s every %v", p.KillEvery, p.Behind, p.pause(1))
	default:
		return fmt.Sprintf("the primary is killed every %v", p.KillEvery)
	}
}

// pause is how often the primary of a group is killed: each third time of the first one's, both die
// at once.
func (p *Play) pause(group int) time.Duration { return p.KillEvery * time.Duration(2+group) / 2 }

// compile makes this program anew, with a file layer beneath its journals that records what is
// synced.
func (s *scenery) compile(ctx context.Context) (program string, err error) {
	folder, err := os.MkdirTemp("", "understudy-power-cut-")
	if err != nil {
		return "", err
	}
	s.disks = folder
	s.ends = slices.Insert(s.ends, 0, func() { os.RemoveAll(folder) })
	program = filepath.Join(folder, "replica")
	return program, process.Build(ctx, program, ".", "-tags", "powercut")
}

// cutPower kills all replicas of a group at once. On their disks they find what was synced.
func (p *Play) cutPower(ctx context.Context, g group) {
	for i := range powerCuts {
		select {
		case <-ctx.Done():
			return
		case <-time.After(time.Until(p.began.Add(p.Duration * time.Duration(i+1) / (powerCuts + 1)))):
		}
		v, err := g.await(ctx, view.whole)
		if err != nil {
			return
		}
		leader, _ := v.leader()
		for _, m := range g {
			if at, ok := m.kill(); ok && m.name == leader.name {
				p.mu.Lock()
				p.kills = append(p.kills, kill{m.name, at})
				p.mu.Unlock()
			}
		}
		p.say("the power is cut")
	}
}

// upgrades replaces one replica of a group after the other, the primary last.
func (p *Play) upgrades(ctx context.Context, g group) {
	old := slices.Clone(g)
	for len(old) > 0 {
		v, err := g.await(ctx, view.proved)
		if err != nil {
			return
		}
		leader, _ := v.leader()
		next := max(0, slices.IndexFunc(old, func(m *member) bool { return m.name != leader.name }))
		m := old[next]
		old = slices.Delete(old, next, next+1)
		p.mu.Lock()
		if p.old--; m.name == leader.name {
			p.kills = append(p.kills, kill{m.name, time.Now()})
		}
		p.mu.Unlock()
		p.say("%s makes room for version 2", m.name)
		m.replace("--version", "2", "--compatible-with", "1")
	}
}

// proved returns nil when the group is whole, and each backup has said the same as the primary for
// long enough.
func (v view) proved() error {
	if err := v.whole(); err != nil {
		return err
	}
	for _, r := range v {
		if s := r.status; s.Role == replica.RoleBackup && (s.Compared < proof || s.Differed > 0) {
			return fmt.Errorf("%s has compared %d turns with the primary's, and %d differ", r.name, s.Compared,
				s.Differed)
		}
	}
	return nil
}

// handOver lets one primary of a group after the other hand over to the next.
func (p *Play) handOver(ctx context.Context, g group) {
	for i := range handovers {
		select {
		case <-ctx.Done():
			return
		case <-time.After(time.Until(p.began.Add(p.Duration * time.Duration(i+1) / (handovers + 1)))):
		}
		v, err := g.await(ctx, view.whole)
		if err != nil { // ctx has ended
			return
		}
		leader, _ := v.leader()
		for _, m := range g {
			if m.name != leader.name {
				continue
			}
			p.mu.Lock()
			p.kills = append(p.kills, kill{m.name, time.Now()})
			p.mu.Unlock()
			if _, err := m.ask(ctx, command{Do: doYield}); err != nil {
				p.say("%s hasn't handed over: %v", m.name, err)
			}
		}
	}
}
