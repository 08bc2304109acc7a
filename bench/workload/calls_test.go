package workload

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/measure"
)

// Runs the benchmark end to end with real processes and very short windows.
func TestBench(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and six processes")
	}

	t.Run("reflected", func(t *testing.T) { testBench(t, "reflected", false) })
	t.Run("stable-fan-out", func(t *testing.T) { testBench(t, "stable-fan-out", true) })
}

// testBench measures the named system and checks every metric. Set alwaysFansOut if the system's
// client sends each request to the backups itself.
func testBench(t *testing.T, name string, alwaysFansOut bool) {
	dir := t.TempDir()
	cfg := measure.Plan{
		Config:  fleet.DefaultConfig(),
		Systems: []string{name}, Callers: []int{2}, Rounds: 2, Window: 100 * time.Millisecond,
		WarmUp:  20 * time.Millisecond,
		Profile: dir, ProfileFor: 100 * time.Millisecond,
	}
	result, err := measure.Run(t.Context(), cfg, io.Discard)
	if err != nil {
		t.Fatal(err)
	}
	if n := len(result.Rounds); n != cfg.Rounds {
		t.Errorf("%d rounds, want %d", n, cfg.Rounds)
	}
	for _, r := range result.Rounds {
		if r.Before.System != "plain" || r.Window.System != name || r.After.System != "plain" {
			t.Errorf("round has windows %s, %s, %s; want plain, %s, plain",
				r.Before.System, r.Window.System, r.After.System, name)
		}
	}
	var text, asJSON bytes.Buffer
	if err := errors.Join(result.WriteText(&text), result.WriteJSON(&asJSON)); err != nil {
		t.Fatal(err)
	}
	t.Log(text.String())
	var back measure.Result
	if err := json.Unmarshal(asJSON.Bytes(), &back); err != nil || len(back.Figures) != len(measure.Metrics) {
		t.Errorf("JSON has %d figures, want %d: %v", len(back.Figures), len(measure.Metrics), err)
	}
	// Plain gRPC has no backups, so metrics about backups have no baseline or ratio.
	for _, f := range back.Figures {
		switch f.Metric {
		case "cpu_backups", "allocs_backups", "alloc_bytes_backups", "bytes_backups", "bytes_servers":
			// While a busy primary relays, a client sends the backups nothing for seconds.
			mayBeZero := f.Metric == "bytes_backups" && !alwaysFansOut
			isExpectedZero := mayBeZero && f.Value == 0
			hasValue := f.Value > 0 || isExpectedZero
			if !hasValue || f.Plain != 0 || f.Ratio != 0 {
				t.Errorf("got %+v, want a value without a baseline", f)
			}
		default:
			if f.Value <= 0 || f.Plain <= 0 || f.Ratio <= 0 {
				t.Errorf("got %+v, want a positive value, baseline and ratio", f)
			}
		}
	}

	if mutexes, _ := filepath.Glob(filepath.Join(dir, "*.mutex.pprof")); len(mutexes) != 6 {
		t.Errorf("mutex profiles = %q, want 6 files", mutexes)
	}
}

func TestCallsParsesLists(t *testing.T) {
	t.Parallel()
	cfg, err := parseCalls([]string{"-systems", "stable,direct", "-callers", "2,3"}, io.Discard)
	if err != nil || !slices.Equal(cfg.Systems, []string{"stable", "direct"}) ||
		!slices.Equal(cfg.Callers, []int{2, 3}) {
		t.Errorf("parseBench = %+v, %v; want the given systems and callers", cfg, err)
	}
}
