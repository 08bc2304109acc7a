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

// This file plays seeds on several cores: a bubble uses one, and the randomness that a seed decides
// is the process's. So each core has a process of its own.

var (
	partOf   = flag.Int("part.of", 0, "for processes of TestSimulate's own: play every n-th seed")
	partSums = flag.String("part.sums", "", "where such a process leaves its sums")
)

// sums are of several seeds.
type sums struct {
	Seeds, Calls, Faults int
	Failed               []uint64
	Virtual              time.Duration
	Coverage             map[string]int
}

// summary is of all seeds that this process has played, or has had played.
var summary = sums{Coverage: map[string]int{}}

// add isn't for two goroutines at once.
func (s *sums) add(other sums) {
	s.Seeds += other.Seeds
	s.Calls += other.Calls
	s.Faults += other.Faults
	s.Failed = append(s.Failed, other.Failed...)
	s.Virtual += other.Virtual
	for what, n := range other.Coverage {
		s.Coverage[what] += n
	}
}

func (s *sums) report(w io.Writer, took time.Duration) {
	if s.Seeds == 0 {
		return
	}
	for _, what := range slices.Sorted(maps.Keys(s.Coverage)) {
		fmt.Fprintf(w, "%8d  %s\n", s.Coverage[what], what)
	}
	fmt.Fprintf(w, "%v of virtual time in %v: %.0f seeds a minute\n", s.Virtual.Round(time.Second),
		took.Round(time.Second), float64(s.Seeds)/took.Minutes())
	for _, seed := range slices.Sorted(slices.Values(s.Failed)) {
		fmt.Fprintf(w, "again: make simulate SEED=%d\n", seed)
	}
	fmt.Fprintf(w, "seeds=%d violations=%d calls=%d faults=%d\n", s.Seeds, len(s.Failed), s.Calls, s.Faults)
}

func (s *sums) save(file string) {
	b, err := json.Marshal(s)
	if err == nil {
		err = os.WriteFile(file, b, 0o666)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
	}
}

// inParts has n processes of this same binary play the seeds, each every n-th.
func inParts(t *testing.T, n int) {
	folder := t.TempDir()
	type part struct {
		sums
		said []byte
		err  error
	}
	parts := make([]part, n)
	var playing sync.WaitGroup
	for i := range parts {
		playing.Go(func() {
			p, file := &parts[i], filepath.Join(folder, fmt.Sprint(i))
			p.said, p.err = exec.CommandContext(t.Context(), os.Args[0], "-test.timeout=0", "-test.run=^TestSimulate$",
				fmt.Sprint("-first=", *first+uint64(i)), fmt.Sprint("-seeds=", *seeds-i),
				fmt.Sprint("-patience=", *patience), fmt.Sprint("-part.of=", n), "-part.sums="+file).CombinedOutput()
			b, err := os.ReadFile(file)
			if err == nil {
				err = json.Unmarshal(b, &p.sums)
			}
			if p.err == nil {
				p.err = err
			}
		})
	}
	playing.Wait()
	for _, p := range parts {
		summary.add(p.sums)
		if p.err != nil {
			t.Errorf("%v\n%s", p.err, p.said)
		}
	}
}
