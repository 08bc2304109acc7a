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

// The handover scenario moves the primary role at regular intervals.
const (
	handover  = "handover"
	handovers = 20
)

// The power-cut scenario kills all replicas simultaneously at regular intervals.
const (
	powerCut  = "power-cut"
	powerCuts = 3
)

// The upgrade scenario performs a rolling upgrade from service version 1 to 2.
const (
	upgrade     = "upgrade"
	minCompared = 1000 // executions that each backup must verify before the next restart
)

func (r *Runner) describeScenario() string {
	switch {
	case r.NoKill:
		return "no failures are injected"
	case r.isSharded():
		return "two shards are killed, resharded and upgraded"
	case r.Scenario == handover:
		return fmt.Sprintf("the primary hands over %d times", handovers)
	case r.Scenario == upgrade:
		return "the service is upgraded"
	case r.Scenario == powerCut:
		return fmt.Sprintf("the power is cut %d times", powerCuts)
	default:
		return fmt.Sprintf("the primary is killed every %v", r.KillEvery)
	}
}

// compile rebuilds this program with the powercut tag, which makes journals record which data was
// synced.
func (c *cluster) compile(ctx context.Context) (program string, err error) {
	dir, err := os.MkdirTemp("", "understudy-power-cut-")
	if err != nil {
		return "", err
	}
	c.journalRoot = dir
	c.cleanups = slices.Insert(c.cleanups, 0, func() { os.RemoveAll(dir) })
	program = filepath.Join(dir, "replica")
	return program, process.Build(ctx, program, ".", "-tags", "powercut")
}

// repeat calls step n times at regular intervals, each time with a view in which all replicas are
// in-sync. It takes r.Duration, or longer if the machine is too slow for that.
func (r *Runner) repeat(ctx context.Context, g group, n int, step func(view)) {
	interval := r.Duration / time.Duration(n+1)
	for i := range n {
		due := r.began.Add(interval * time.Duration(i+1))
		if sleep(ctx, time.Until(due)) != nil {
			return
		}

		v, err := g.await(ctx, view.checkInSync)
		if err != nil { // ctx has ended
			return
		}
		step(v)
	}
	_ = sleep(ctx, interval) // the load continues after the last step; an error only ends that early
}

// cutPower runs the power-cut scenario. The replicas restart with only the data they had synced.
func (r *Runner) cutPower(ctx context.Context, g group) {
	r.repeat(ctx, g, powerCuts, func(v view) {
		primary, _ := v.primary()
		for _, m := range g {
			if at, ok := m.kill(); ok && m.name == primary.name {
				r.mu.Lock()
				r.kills = append(r.kills, kill{m.name, at})
				r.mu.Unlock()
			}
		}
		r.logf("power cut")
	})
}

// rollingUpgrade restarts the group's replicas with version 2 one at a time, the primary last.
// Before each restart, every backup must have compared the given number of executions.
func (r *Runner) rollingUpgrade(ctx context.Context, g group, compared uint64) {
	old := slices.Clone(g)
	for len(old) > 0 {
		v, err := g.await(ctx, func(v view) error { return v.checkCompared(compared) })
		if err != nil {
			return
		}
		primary, _ := v.primary()
		next := max(0, slices.IndexFunc(old, func(m *member) bool { return m.name != primary.name }))
		m := old[next]
		old = slices.Delete(old, next, next+1)
		r.mu.Lock()
		r.notUpgraded--
		if m.name == primary.name {
			r.kills = append(r.kills, kill{m.name, time.Now()})
		}
		r.mu.Unlock()
		r.logf("upgrading %s to version 2", m.name)
		m.replace("--version", "2", "--compatible-with", "1")
	}
}

// checkCompared returns nil if all replicas are in-sync and each backup has compared at least n
// executions with the primary's, without a mismatch.
func (v view) checkCompared(n uint64) error {
	if err := v.checkInSync(); err != nil {
		return err
	}
	for _, r := range v {
		if s := r.status; s.Role == replica.RoleBackup && (s.Compared < n || s.Mismatches > 0) {
			return fmt.Errorf("%s compared %d executions with the primary's and found %d mismatches",
				r.name, s.Compared, s.Mismatches)
		}
	}
	return nil
}

// handOver runs the handover scenario.
func (r *Runner) handOver(ctx context.Context, g group) {
	r.repeat(ctx, g, handovers, func(v view) {
		primary, _ := v.primary()
		for _, m := range g {
			if m.name != primary.name {
				continue
			}
			r.mu.Lock()
			r.kills = append(r.kills, kill{m.name, time.Now()})
			r.mu.Unlock()
			if _, err := m.call(ctx, command{Do: doHandover}); err != nil {
				r.logf("handover from %s failed: %v", m.name, err)
			}
		}
	})
}
