package fleet

import (
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/bench/system"
)

// Every Raft system executes the same calls in the same order on all servers, with or without a
// network delay.
func TestRaftSystemsReplicateCalls(t *testing.T) {
	if testing.Short() {
		t.Skip("starts many processes")
	}
	for _, c := range []struct {
		system string
		cfg    Config
	}{
		{"hashicorp", Config{Replicas: 3}},
		{"etcdraft", Config{Replicas: 3}},
		{"dragonboat", Config{Replicas: 3}},
		{"etcd", Config{Replicas: 3}},
		{"hashicorp-disk", Config{Replicas: 3}},
		{"etcdraft-disk", Config{Replicas: 3}},
		{"dragonboat-disk", Config{Replicas: 3}},
		{"etcd-disk", Config{Replicas: 3}},
		{"etcdraft", Config{Replicas: 2, Delay: time.Millisecond}},
		{"dragonboat", Config{Replicas: 2, Delay: time.Millisecond}},
		{"etcd", Config{Replicas: 2, Delay: time.Millisecond}},
	} {
		name := c.system
		if c.cfg.Delay > 0 {
			name += ", delayed"
		}
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c.cfg.Request = 100
			c.cfg.Deadline = 10 * time.Second
			c.cfg.Tight = true
			s, ok := system.Find(c.system)
			if !ok {
				t.Fatal("unknown system")
			}
			f, err := Start(t.Context(), s, c.cfg, "")
			defer f.Stop()
			if err != nil {
				t.Fatal(err)
			}
			w, err := f.Window(t.Context(), 4, 10*time.Millisecond, 50*time.Millisecond)
			if err != nil {
				t.Fatal(err)
			}
			if w.Calls == 0 || w.ToPrimary.Out < uint64(100*w.Calls) {
				t.Errorf("got %d calls and traffic %+v, want at least 100 bytes per call", w.Calls, w.ToPrimary)
			}
			// A call needs two round trips: client to leader, and leader to followers.
			if lo := 4 * c.cfg.Delay; w.P50 < lo {
				t.Errorf("median latency = %v, want at least %v", w.P50, lo)
			}
			if bytes := w.BetweenServers.Bytes(); bytes == 0 &&
				(strings.HasPrefix(s.Name, "hashicorp") || s.Name == "etcdraft" || c.cfg.Delay > 0) {
				t.Error("no traffic was counted between the servers")
			}
			if err := f.Check(t.Context()); err != nil {
				t.Error(err)
			}
			f.Expect.Adds++
			if err := f.Check(t.Context()); err == nil {
				t.Error("check did not detect a missing call")
			}
			t.Log(w.Calls, w.P50, w.All().CPU()/time.Duration(w.Calls))
		})
	}
}
