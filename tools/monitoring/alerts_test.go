package monitoring

import (
	"fmt"
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
)

// healthy is a group while all is well, as Prometheus has it: 20 minutes, in promtool's notation.
func healthy() map[string]string {
	series := map[string]string{`understudy_client_lost_total{understudy_group="g"}`: "0x120"}
	for _, name := range []string{"a", "b", "c"} {
		of := fmt.Sprintf(`understudy_group="g",understudy_replica_name=%q`, name)
		for metric, values := range map[string]string{
			"ready": "1x120", "in_sync": "3x120", "suspicion": "0x120", "epoch": "7x120", "lag_seconds": "0x120",
			"differing_total": "0x120", "forged_total": "0x120", "memory_limit_bytes": "1000x120",
		} {
			series["understudy_replica_"+metric+"{"+of+"}"] = values
		}
		for use, values := range map[string]string{"log": "400x120", "replies": "100x120"} {
			series[fmt.Sprintf("understudy_replica_memory_usage_bytes{%s,understudy_memory_use=%q}", of, use)] = values
		}
		isPrimary := map[bool]string{true: "1x120", false: "0x120"}
		series["understudy_replica_status{"+of+`,understudy_replica_role="leading"}`] = isPrimary[name == "a"]
		series["understudy_replica_status{"+of+`,understudy_replica_role="following"}`] = isPrimary[name != "a"]
	}
	return series
}

// TestAlerts: each alert is raised by what it is for, and by nothing else here.
func TestAlerts(t *testing.T) {
	t.Parallel()
	const (
		a         = `{understudy_group="g",understudy_replica_name="a"}`
		isPrimary = `understudy_replica_status{understudy_group="g",understudy_replica_name="a",` +
			`understudy_replica_role="leading"}`
	)
	causes := map[string]map[string]string{
		"":                           {},
		"UnderstudyNoPrimary":        {isPrimary: "0x120"},
		"UnderstudyStoreNotBelieved": {"understudy_replica_suspicion" + a: "1x120"},
		"UnderstudyDataLoss":         {`understudy_client_lost_total{understudy_group="g"}`: "0x90 1x30"},
		"UnderstudyAlone":            {"understudy_replica_in_sync" + a: "1x120"},
		"UnderstudyNotReady":         {"understudy_replica_ready" + a: "0x120"},
		"UnderstudyReplicasDiffer":   {"understudy_replica_differing_total" + a: "0x90 2x30"},
		"UnderstudyManyPrimaries":    {"understudy_replica_epoch" + a: "7x60 8x10 9x10 10x10 11x30"},
		"UnderstudyBehind":           {"understudy_replica_lag_seconds" + a: "3x120"},
		"UnderstudyMemory":           {"understudy_replica_memory_limit_bytes" + a: "600x120"},
		"UnderstudyForged":           {"understudy_replica_forged_total" + a: "0x90 1x30"},
	}
	rules := alerts(t)
	for _, r := range rules {
		if causes[r.Alert] == nil {
			t.Errorf("nothing here raises %s", r.Alert)
		}
	}
	engine := promql.NewEngine(promql.EngineOpts{MaxSamples: 100_000, Timeout: time.Minute, Parser: parse})
	defer engine.Close()
	for want, cause := range causes {
		series := healthy()
		for s := range cause {
			if series[s] == "" {
				t.Errorf("%s: all is well without %s", want, s)
			}
		}
		maps.Copy(series, cause)
		var described []string
		for s, values := range series {
			described = append(described, s+" "+values)
		}
		store := &storage.MockQueryable{MockQuerier: loadSeries(t, described)}
		var raised []string
		for _, r := range rules {
			q, err := engine.NewInstantQuery(t.Context(), store, nil, r.Expr, time.Unix(0, 0).Add(19*time.Minute))
			if err != nil {
				t.Fatal(err)
			}
			result, err := q.Exec(t.Context()).Vector()
			if err != nil {
				t.Fatal(r.Alert, err)
			}
			if len(result) > 0 {
				raised = append(raised, r.Alert)
			}
			q.Close()
		}
		if got := strings.Join(raised, " "); got != want {
			t.Errorf("what is to raise %q raises %q", want, got)
		}
	}
}
