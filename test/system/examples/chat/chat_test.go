package main

import (
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/test/harness/demo"
	"github.com/understudy-rpc/understudy/test/harness/demo/demotest"
)

func TestMain(m *testing.M) { suite.TestMain(m) }

// Runs the suite until a primary has been killed and has rejoined.
func TestChatSurvivesFailover(t *testing.T) {
	cfg := demo.Config{Duration: time.Minute, KillEvery: 2700 * time.Millisecond, Replicas: 3,
		Level: understudy.Reflected}
	demotest.CheckFailover(t, suite.Runner(t, cfg, 8))
}

// The group refuses new calls during the outage, but the guests must lose no line.
func TestChatSurvivesOutageOfTwoReplicas(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and four processes")
	}
	r := suite.Runner(t, demo.Config{Duration: 6 * time.Second, KillEvery: time.Second, Replicas: 3,
		Level: understudy.Stable}, 3)
	r.Outage = 2 * time.Second
	var out strings.Builder
	if _, err := r.Run(t.Context(), t.Context(), &out); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"outage: ", "too few replicas are in-sync", " lost=0 duplicated=0 "} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("the output lacks %q", want)
		}
	}
	for line := range strings.Lines(out.String()) {
		if strings.HasPrefix(line, "failed: ") && !strings.Contains(line, " with Unavailable,") {
			t.Errorf("calls failed with another code than that of a refusal: %s", line)
		}
	}
	t.Log(out.String())
}
