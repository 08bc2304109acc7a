package measure

import (
	"io"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/benchtest"
)

func TestMain(m *testing.M) { benchtest.Main(m, nil) }

func TestLineupReplacesAFailedSystem(t *testing.T) {
	if testing.Short() {
		t.Skip("starts processes")
	}
	l, err := StartLineup(t.Context(), []string{"plain", "windows"}, fleet.DefaultConfig(), "", io.Discard)
	defer l.Stop()
	if err != nil {
		t.Fatal(err)
	}
	l.Fleets[1].Servers[0].KillAndWait()
	const rounds, calls = 2, 10
	all, err := l.Measure(t.Context(), rounds,
		fleet.Load{Rate: 20 * calls, WarmUp: time.Millisecond, For: time.Second / 20})
	if err != nil || len(all) != rounds || len(l.Notes) != 1 {
		t.Fatalf("got %d rounds, notes %q and error %v; want %d rounds and one note", len(all), l.Notes, err, rounds)
	}
	for _, round := range all {
		for name, w := range round {
			if w.Calls != calls || len(w.Latencies) != calls || FindMetric("writes").Value(w) == 0 {
				t.Errorf("%s: got %+v, want %d calls with their latencies and writes", name, w, calls)
			}
		}
	}
}
