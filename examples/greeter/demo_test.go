package main

import (
	"os"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/understudy-rpc/understudy/examples/internal/demo"
	"github.com/understudy-rpc/understudy/examples/internal/demo/demotest"
	"github.com/understudy-rpc/understudy/examples/internal/greeterdemo"
)

// The test binary is also the program that runs as a child.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 && (os.Args[1] == "replica" || os.Args[1] == "client") {
		main() // exits
	}
	goleak.VerifyTestMain(m,
		goleak.IgnoreTopFunction("github.com/understudy-rpc/understudy/internal/testutil/process.startAll"))
}

// The whole, with real processes: the primary is killed and comes back, and nothing is amiss.
func TestPlay(t *testing.T) {
	demotest.Survives(t, greeterdemo.New(
		demo.Config{Duration: time.Minute, KillEvery: 2700 * time.Millisecond, Replicas: 3}, 4, ""))
}

// Primaries hand over to each other, and nothing is amiss.
func TestHandoverPlay(t *testing.T) {
	if testing.Short() {
		t.Skip("starts an etcd and four processes")
	}
	var out strings.Builder
	ok, err := greeterdemo.New(
		demo.Config{Duration: 5 * time.Second, Replicas: 3, Scenario: "handover"}, 4, "",
	).Run(t.Context(), t.Context(), &out)
	if err != nil || !ok || !strings.Contains(out.String(), " failed=0 lost=0 duplicated=0 failovers=20 ") {
		t.Errorf("ok %v, %v", ok, err)
	}
	t.Log(out.String())
}

// Another version takes the place of all replicas, one by one, and nothing is amiss.
func TestUpgradePlay(t *testing.T) {
	demotest.Survives(t, greeterdemo.New(
		demo.Config{Duration: time.Minute, Replicas: 3, Scenario: "upgrade"}, 4, ""))
}

// The power is cut under all replicas at once, and nothing is amiss.
func TestPowerCutPlay(t *testing.T) {
	if testing.Short() {
		t.Skip("compiles the program anew, and starts an etcd and four processes")
	}
	var out strings.Builder
	ok, err := greeterdemo.New(
		demo.Config{Duration: 16 * time.Second, Replicas: 3, Scenario: "power-cut"}, 4, "",
	).Run(t.Context(), t.Context(), &out)
	if err != nil || !ok || !strings.Contains(out.String(), " failed=0 lost=0 duplicated=0 failovers=3 ") {
		t.Errorf("ok %v, %v", ok, err)
	}
	t.Log(out.String())
}
