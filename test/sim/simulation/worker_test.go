package simulation

import (
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"
)

// A run uses one core and seeds the process-wide source of randomness, so seeds run in parallel
// only in separate processes, called workers.

var (
	workerCount = flag.Int("worker.count", 0, "internal: run every n-th seed, as a worker of TestSimulate")
	workerFile  = flag.String("worker.file", "", "internal: the file to which a worker writes its totals")
)

// totals aggregates the results of several seeds.
type totals struct {
	Seeds, Calls, Faults int
	Failed               []uint64
	Virtual              time.Duration
	Coverage             map[string]int
	Running              uint64 // the seed in progress, which identifies the cause of a crash
}

// summary covers all seeds run by this process and its workers.
var summary = totals{Coverage: map[string]int{}}

// add is not safe for concurrent use.
func (s *totals) add(other totals) {
	s.Seeds += other.Seeds
	s.Calls += other.Calls
	s.Faults += other.Faults
	s.Failed = append(s.Failed, other.Failed...)
	s.Virtual += other.Virtual
	for event, n := range other.Coverage {
		s.Coverage[event] += n
	}
}

func (s *totals) report(w io.Writer, took time.Duration) {
	if s.Seeds == 0 {
		return
	}
	for _, event := range slices.Sorted(maps.Keys(s.Coverage)) {
		fmt.Fprintf(w, "%8d  %s\n", s.Coverage[event], event)
	}
	fmt.Fprintf(w, "%v of virtual time in %v: %.0f seeds a minute\n", s.Virtual.Round(time.Second),
		took.Round(time.Second), float64(s.Seeds)/took.Minutes())
	for _, seed := range slices.Sorted(slices.Values(s.Failed)) {
		fmt.Fprintf(w, "to reproduce: make simulate SEED=%d\n", seed)
	}
	fmt.Fprintf(w, "seeds=%d violations=%d calls=%d faults=%d\n", s.Seeds, len(s.Failed), s.Calls, s.Faults)
}

func (s *totals) save(file string) {
	b, err := json.Marshal(s)
	if err == nil {
		err = os.WriteFile(file, b, 0o666)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
	}
}

// runWorkers distributes the seeds over n child processes of this test binary.
func runWorkers(t *testing.T, n int) {
	dir := t.TempDir()
	type part struct {
		totals
		err error
	}
	parts := make([]part, n)
	var wg sync.WaitGroup
	for i := range parts {
		wg.Go(func() {
			p := &parts[i]
			file := filepath.Join(dir, fmt.Sprint(i))
			worker := exec.CommandContext(t.Context(), os.Args[0], "-test.timeout=0",
				"-test.run=^TestSimulate$",
				fmt.Sprint("-first=", *first+uint64(i)), fmt.Sprint("-seeds=", *seeds-i),
				fmt.Sprint("-check-timeout=", *checkTimeout), fmt.Sprint("-worker.count=", n),
				fmt.Sprint("-sharded=", *sharded), fmt.Sprint("-quorum=", *quorum), "-only="+*only,
				fmt.Sprint("-ordinary=", *ordinary), "-worker.file="+file)
			worker.Stdout = os.Stdout
			worker.Stderr = os.Stderr
			p.err = worker.Run()
			b, err := os.ReadFile(file)
			if err == nil {
				err = json.Unmarshal(b, &p.totals)
			}
			if p.err == nil {
				p.err = err
			}
		})
	}
	wg.Wait()
	for _, p := range parts {
		if p.Running != 0 {
			p.Seeds++
			p.Failed = append(p.Failed, p.Running)
		}
		summary.add(p.totals)
		if p.err != nil {
			t.Errorf("worker failed: %v", p.err)
		}
	}
}
