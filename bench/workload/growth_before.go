package workload

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/jobs"
)

const (
	growthRounds    = 3 // of each revision
	commitsPerTrial = 3
	stallReadsPause = time.Millisecond
)

// comparisonParts returns the parts that compare the working tree with g.base.
func (g *growth) comparisonParts() []benchPart {
	return []benchPart{
		g.withBase("keys", g.compareKeys),
		g.comparison("oneway_burst_x_before", (*growthTrial).measureBurst, 20_000),
		g.comparison("outbox_stuck_x_before", (*growthTrial).measureStuckOutbox, 5000),
		g.comparison("commit_stall_x_before", (*growthTrial).measureCommitStall, 100_000),
	}
}

// withBase returns a part that is skipped unless the run has a base.
func (g *growth) withBase(name string, measure func(context.Context) error) benchPart {
	return benchPart{name, func(ctx context.Context) error {
		if g.base == "" {
			fmt.Fprintf(g.progress, "skipped %s, which needs -base or BASE\n", name)
			return nil
		}
		return measure(ctx)
	}}
}

// comparison returns a part that prints the median result of a measurement, relative to that of the
// base. The revisions take turns, each time with new processes.
func (g *growth) comparison(name string, measure growthMeasure, size int) benchPart {
	return g.withBase(name, func(ctx context.Context) error {
		programs, err := g.programs()
		if err != nil {
			return err
		}

		var micros [2][]float64
		for round := range 2 * growthRounds {
			revision := (round + 1) / 2 % 2 // A, B, B, A, …
			results, err := g.runTrial(ctx, programs[revision], measure, g.scale(size))
			if err != nil {
				return err
			}
			for _, r := range results {
				micros[revision] = append(micros[revision], stats.Microseconds(r.each))
			}
		}

		fmt.Fprintf(g.progress, "%s: %.0f µs now, %.0f before\n", name, micros[atTree], micros[atBase])
		fmt.Fprintf(g.out, "%s=%.2f\n", name, stats.Median(micros[atTree])/stats.Median(micros[atBase]))
		return nil
	})
}

// measureCommitStall records the longest read of another key during each of several commits.
func (t *growthTrial) measureCommitStall(ctx context.Context, rows int) error {
	s, err := t.startService(ctx)
	if err != nil {
		return err
	}
	other := &jobs.Job{Queue: "other"}
	if err := s.call(ctx, "Put", other); err != nil {
		return err
	}

	for i := range commitsPerTrial {
		committed := make(chan error, 1)
		go func() { committed <- s.call(ctx, "Fill", &jobs.Batch{Queue: queueName(i), Count: uint32(rows)}) }()

		var longest time.Duration
		for isOver := false; !isOver && err == nil; {
			began := time.Now()
			err = s.call(ctx, "Get", other)
			longest = max(longest, time.Since(began))
			time.Sleep(stallReadsPause)
			isOver = len(committed) > 0
		}
		if err := errors.Join(err, <-committed); err != nil {
			return err
		}
		t.results = append(t.results, growthResult{"The longest read", longest})
	}
	return nil
}
