package main

import (
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/test/harness/demo"
)

func TestMain(m *testing.M) { suite.TestMain(m) }

// Runs the suite for long enough to reach its second kill, which is the outage.
func TestLocksSurviveKillsAndAnOutage(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and four processes")
	}
	var out strings.Builder
	cfg := demo.Config{Duration: 14 * time.Second, KillEvery: 3 * time.Second, Replicas: 3, Level: understudy.Stable}
	ok, err := suite.Runner(t, cfg, suite.Callers).Run(t.Context(), t.Context(), &out)
	if !ok || err != nil || !strings.Contains(out.String(), " failed=0 lost=0 duplicated=0 ") {
		t.Errorf("Run() = %v, %v; want true, nil and no errors in the result line", ok, err)
	}
	t.Log(out.String())
}

func TestCheckerFindsOverlapsAndOvertakenCallers(t *testing.T) {
	const s = time.Second
	overtake := func(o *observations, _ *replicaState) { o.Grants[1].Requested = 0 }
	for name, tc := range map[string]struct {
		spoil            func(*observations, *replicaState)
		lost, duplicated bool
	}{
		"nothing":      {spoil: func(*observations, *replicaState) {}},
		"two holders":  {func(o *observations, _ *replicaState) { o.Grants[0].Held.To = 6 * s }, false, true},
		"one token":    {func(o *observations, _ *replicaState) { o.Grants[0].Token = 2 }, false, true},
		"a lost grant": {func(_ *observations, r *replicaState) { r.Token = 1 }, true, false},
		"overtaken":    {overtake, true, false},
		"overtaken in a stall": {spoil: func(o *observations, r *replicaState) {
			overtake(o, r)
			o.Stalls = []interval{{0, s}}
		}},
		"only stalls": {func(o *observations, _ *replicaState) { o.Stalls = []interval{{0, 6 * s}} }, true, false},
	} {
		o := observations{Grants: []grant{{1, s, interval{3 * s, 4 * s}}, {2, 2 * s, interval{5 * s, 6 * s}}}}
		state := replicaState{Token: 2}
		tc.spoil(&o, &state)
		v := verify(o, map[string]replicaState{"a": state}, "a")
		if v.Lost > 0 != tc.lost || v.Duplicated > 0 != tc.duplicated {
			t.Errorf("%s: got %+v, want lost %v and duplicated %v", name, v, tc.lost, tc.duplicated)
		}
	}
}

func TestCheckerFindsLeasesThatEndEarlyOrLate(t *testing.T) {
	const s = time.Second
	failover := []interval{{3 * s, 3*s + s/10}}
	outage := []interval{{2 * s, 8 * s}}
	for name, tc := range map[string]struct {
		stalls      []interval
		failovers   []interval
		ended       time.Duration
		early, late bool
	}{
		"on time":                       {ended: 5 * s},
		"within its term":               {ended: 4 * s, early: true},
		"a whole term after a failover": {stalls: failover, ended: 7 * s, late: true},
		"after a quick failover":        {failovers: []interval{{5 * s, 5*s + s/50}}, ended: 6*s + s/2},
		"as late without a failover":    {ended: 6*s + s/2, late: true},
		"as long again as the outage":   {stalls: outage, ended: 14 * s},
		"soon after the outage":         {stalls: outage, ended: 10 * s, early: true},
	} {
		a := abandonment{Set: interval{s, s}, Ended: interval{tc.ended, tc.ended}}
		var v demo.Verdict
		verifyLeases(observations{Abandoned: []abandonment{a}, Stalls: tc.stalls, Failovers: tc.failovers}, &v)
		if v.Duplicated > 0 != tc.early || v.Lost > 0 != tc.late {
			t.Errorf("%s: got %+v, want early %v and late %v", name, v, tc.early, tc.late)
		}
	}
}
