package main

import (
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/internal/greeterdemo"
	"github.com/understudy-rpc/understudy/test/harness/demo"
	"github.com/understudy-rpc/understudy/test/harness/demo/demotest"
)

// The demo re-executes the test binary to start its child processes.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 && (os.Args[1] == "replica" || os.Args[1] == "client") {
		main() // exits
	}
	goleak.VerifyTestMain(m,
		goleak.IgnoreTopFunction("github.com/understudy-rpc/understudy/internal/testutil/process.startAll"))
}

// Runs the demo with real processes, killing and restarting the primary.
func TestDemoSurvivesFailover(t *testing.T) {
	demotest.CheckFailover(t, greeterdemo.New(demo.Config{Duration: time.Minute,
		KillEvery: 2700 * time.Millisecond, Replicas: 3, Level: understudy.Stable}, 4, ""))
}

func TestDemoTakesBothPathsUnlessItFansOut(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and four processes")
	}
	for flags, want := range map[string]string{
		"--duration 2s --no-kill":                 `paths: [1-9]\d* calls fanned out .*, [1-9]\d* relayed`,
		"--duration 3s --kill-every 2s --fan-out": `paths: [1-9]\d* calls fanned out .*, 0 relayed`,
	} {
		var out strings.Builder
		code := greeterdemo.Main(greeterdemo.Service{}, strings.Fields(flags), nil, &out, &out)
		if code != 0 || !regexp.MustCompile(want).MatchString(out.String()) {
			t.Errorf("%s: exit code %d, want 0 and a match for %s in:\n%s", flags, code, want, &out)
		}
	}
}

func TestDemoSurvivesHandovers(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and four processes")
	}
	var out strings.Builder
	ok, err := greeterdemo.New(
		demo.Config{Duration: 5 * time.Second, Replicas: 3, Scenario: "handover", Level: understudy.Direct}, 4, "",
	).Run(t.Context(), t.Context(), &out)
	if err != nil || !ok || !strings.Contains(out.String(), " failed=0 lost=0 duplicated=0 failovers=20 ") {
		t.Errorf("Run() = %v, %v; want success with 20 handovers", ok, err)
	}
	t.Log(out.String())
}

func TestDemoSurvivesRollingUpgrade(t *testing.T) {
	demotest.CheckFailover(t, greeterdemo.New(
		demo.Config{Duration: time.Minute, Replicas: 3, Scenario: "upgrade", Level: understudy.Reflected}, 4, ""))
}

func TestDemoSurvivesPowerCuts(t *testing.T) {
	if testing.Short() {
		t.Skip("rebuilds the program and starts etcd and four processes")
	}
	var out strings.Builder
	ok, err := greeterdemo.New(
		demo.Config{Duration: 16 * time.Second, Replicas: 3, Scenario: "power-cut", Level: understudy.Reflected}, 4, "",
	).Run(t.Context(), t.Context(), &out)
	if err != nil || !ok || !strings.Contains(out.String(), " failed=0 lost=0 duplicated=0 failovers=3 ") {
		t.Errorf("Run() = %v, %v; want success with 3 failovers", ok, err)
	}
	t.Log(out.String())
}
