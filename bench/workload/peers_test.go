package workload

import (
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/report"
	"github.com/understudy-rpc/understudy/bench/system"
)

// checkPeer measures one system briefly. Such a table is incomplete, and must not be published.
func checkPeer(t *testing.T, name, title string) {
	t.Helper()
	if testing.Short() {
		t.Skip("starts processes")
	}
	dir := newPages(t, "peers")
	var output strings.Builder
	args := []string{"-folder", dir, "-systems", name, "-rounds", "1", "-window", "20ms"}
	if err := Peers(args, &output, t.Output()); err != nil {
		t.Fatal(err)
	}
	if !strings.Contains(output.String(), "\n| "+title) {
		t.Errorf("the table has no row for %s:\n%s", title, &output)
	}
	checkPage(t, filepath.Join(dir, report.ReferenceFile), "old")
}

func TestPeersMeasuresUnderstudy(t *testing.T) { checkPeer(t, "sync", "Understudy") }

func TestPeersMeasuresRestate(t *testing.T) {
	if _, _, err := system.FindRestate(); err != nil {
		t.Skip(err)
	}
	checkPeer(t, "restate", "Restate")
}

func TestPeersPublishesOnlyACompleteTable(t *testing.T) {
	t.Parallel()
	r := &peersRun{peers: allPeers(), notes: []string{"a note"}}
	for _, p := range r.peers {
		if err := r.checkComplete(); err == nil {
			t.Errorf("a table without %s is complete", p.title)
		}
		p.latency.Calls = 1
		p.pauses = []float64{30, 10, 20}
	}
	if err := r.checkComplete(); err != nil {
		t.Fatal(err)
	}
	dir := newPages(t, "peers")
	if err := r.write(dir, &meter.Conditions{}, time.Millisecond); err != nil {
		t.Fatal(err)
	}
	checkPage(t, filepath.Join(dir, report.ReferenceFile), "before\n", "| dragonboat |", "| 20 (10–30) | 3 |")
	checkPage(t, filepath.Join(dir, report.ResultsFile), "| dragonboat |", "- a note")
}
