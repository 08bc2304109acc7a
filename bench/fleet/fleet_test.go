package fleet

import (
	"context"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/internal/benchtest"
	"github.com/understudy-rpc/understudy/bench/system"
)

func TestNestedCallsExecuteInBothServices(t *testing.T) {
	etcd := benchtest.StartEtcd(t)
	cfg := Config{Replicas: 3, Request: system.MinRequest, Deadline: 10 * time.Second}
	fleets, err := StartAll(t.Context(), []string{"nested-plain", "nested", "nested-hashicorp"}, cfg, etcd)
	defer StopAll(fleets)
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range fleets {
		if _, _, err := f.Burst(t.Context(), 2, 50*time.Millisecond); err != nil {
			t.Error(err)
		}
		if err := f.Check(t.Context()); err != nil {
			t.Error(err)
		}
	}
}

// Runs a fleet with several sessions, several groups and think time.
func TestMultipleSessionsAndGroups(t *testing.T) {
	etcd := benchtest.StartEtcd(t)
	s, _ := system.Find("reflected")
	cfg := Config{Replicas: 2, Request: system.MinRequest, Deadline: 10 * time.Second, Sessions: 2, Groups: 2,
		Think: time.Millisecond}
	f, err := Start(t.Context(), s, cfg, etcd)
	defer f.Stop()
	if err != nil {
		t.Fatal(err)
	}
	r, _, err := f.Burst(t.Context(), 3, 50*time.Millisecond)
	if err != nil || r.Calls > 3*50 {
		t.Errorf("burst = %d calls, %v; want at most 150 and no error", r.Calls, err)
	}
	if err := f.Check(t.Context()); err != nil {
		t.Error(err)
	}
}

// Passive backups do not execute calls, so the check compares their log positions, not their
// states.
func TestPassiveAndDiskSystems(t *testing.T) {
	etcd := benchtest.StartEtcd(t)
	for _, name := range []string{"passive", "async", "sync"} {
		s, _ := system.Find(name)
		f, err := Start(t.Context(), s, Config{Replicas: 3, Request: 100, Deadline: 10 * time.Second}, etcd)
		defer f.Stop()
		if err != nil {
			t.Fatal(err)
		}
		w, err := f.Window(t.Context(), 3, 10*time.Millisecond, 100*time.Millisecond)
		if err != nil || w.Calls == 0 {
			t.Errorf("%s: window = %d calls, %v; want some calls and no error", name, w.Calls, err)
		}
		if err := f.Check(t.Context()); err != nil {
			t.Error(err)
		}
		locks, err := filepath.Glob(filepath.Join(f.Dir, "*", "*", "LOCK"))
		if err != nil || s.Disk != (len(locks) == 3) {
			t.Errorf("%s: journal locks = %q, %v; want 3 only for systems on disk", name, locks, err)
		}
	}
}

func TestFleetDetectsWrongStateAndDeadServer(t *testing.T) {
	if testing.Short() {
		t.Skip("starts two processes")
	}
	cfg := Config{Replicas: 1, Request: 100, Deadline: 10 * time.Second}
	f, err := Start(t.Context(), system.All[0], cfg, "127.0.0.1:1")
	t.Cleanup(f.Stop)
	if err != nil {
		t.Fatal(err)
	}
	w, err := f.Window(t.Context(), 3, time.Millisecond, 10*time.Millisecond)
	if err != nil || w.Calls == 0 || w.ToPrimary.In == 0 || w.ToPrimary.Out == 0 || w.Primary.Flows.Accepted.In == 0 {
		t.Errorf("window = %+v, %v; want nonzero calls and traffic", w, err)
	}
	if err := f.Check(t.Context()); err != nil {
		t.Error(err)
	}
	f.Expect.Sum++
	if err := f.Check(t.Context()); err == nil || !strings.Contains(err.Error(), "has state") {
		t.Errorf("check with a wrong sum: got %v, want a state mismatch", err)
	}
	f.Expect.Adds++
	short, cancel := context.WithTimeout(t.Context(), time.Second) // enough for one poll on a busy machine
	defer cancel()
	if _, _, err := f.Burst(short, 1, time.Millisecond); err == nil || !strings.Contains(err.Error(), "has executed") {
		t.Errorf("burst with a missing call: got %v, want a count mismatch", err)
	}
	f.Servers[0].KillAndWait()
	if _, err := f.Window(t.Context(), 1, time.Millisecond, time.Millisecond); err == nil {
		t.Error("window succeeded after the server was killed")
	}
}

func TestViewDetectsGroupChanges(t *testing.T) {
	t.Parallel()
	led := func(epoch uint64, members int) control.ServerReport {
		return control.ServerReport{Status: control.GroupStatus{IsLeader: true, Epoch: epoch, Members: members}}
	}
	follower := control.ServerReport{Status: control.GroupStatus{Epoch: 7}}
	v := View{follower, led(7, 3), follower}
	if err := v.CheckFormed(); err != nil || v.Leader() != 1 {
		t.Errorf("got leader %d, %v; want 1, nil", v.Leader(), err)
	}
	for _, other := range []View{{follower, follower, follower}, {follower, led(7, 2), follower},
		{follower, led(7, 3), led(8, 2)}} {
		if other.CheckFormed() == nil {
			t.Errorf("checkFormed accepted %+v", other)
		}
	}
	if Disturbed(v, v) {
		t.Error("an unchanged view counts as disturbed")
	}
	logged := follower
	logged.Status.Events++
	for _, after := range []View{{follower, follower, led(7, 3)}, {follower, led(8, 3), follower},
		{follower, led(7, 3), logged}} {
		if !Disturbed(v, after) {
			t.Errorf("the change to %+v does not count as disturbed", after)
		}
	}
}
