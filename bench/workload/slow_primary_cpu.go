package workload

import (
	"context"
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
)

// A groupPair holds a running group of each revision.
type groupPair [2]*fleet.Fleet

// A cpuSample is the CPU time of each revision's replicas in one round, in ms per second.
type cpuSample [2]float64

// cpuSamples holds the samples of each state of a group.
type cpuSamples struct{ lone, idle, longIdle []cpuSample }

// measureCPU starts new groups for each run, because each process has a persistent bias.
func (b *slowPrimaryBench) measureCPU(ctx context.Context) error {
	var all cpuSamples
	for range b.runs {
		if err := b.sampleCPU(ctx, &all); err != nil {
			return err
		}
	}

	b.printCPU("lone_", all.lone)
	b.printCPU("idle_", all.idle)
	b.printCPU("long_idle_", all.longIdle)
	return nil
}

// sampleCPU adds the samples of one new pair of groups.
func (b *slowPrimaryBench) sampleCPU(ctx context.Context, all *cpuSamples) (err error) {
	var groups groupPair
	for revision := range groups {
		groups[revision], err = b.start(ctx, revision)
		defer groups[revision].Stop()
		if err != nil {
			return err
		}
	}

	for round := range restartEvery {
		sample, err := groups.sampleLone(ctx, round, b.window)
		if err != nil {
			return err
		}
		all.lone = append(all.lone, sample)
	}

	lastCall := time.Now()
	idle, err := groups.sampleIdle(ctx, b.window/2, b.window) // the rest covers the work that the last calls left
	if err != nil {
		return err
	}
	all.idle = append(all.idle, idle...)

	longIdle, err := groups.sampleIdle(ctx, b.longIdle-time.Since(lastCall), b.window)
	all.longIdle = append(all.longIdle, longIdle...)
	return err
}

// sampleLone loads the groups in turn with calls that rarely overlap.
func (g groupPair) sampleLone(ctx context.Context, round int, window time.Duration) (sample cpuSample, _ error) {
	for _, revision := range revisionOrder(round) {
		w, err := g[revision].Measure(ctx, fleet.Load{Rate: loneRate, WarmUp: window / 10, For: window})
		if err != nil {
			return sample, err
		}
		sample[revision] = inMilliseconds(w.Primary.Plus(w.Backups).CPU()) / w.Took.Seconds()
	}
	return sample, nil
}

// sampleIdle waits for rest, and then takes consecutive samples without calls. Idle groups do not
// compete for the cores, so both are measured in the same windows.
func (g groupPair) sampleIdle(ctx context.Context, rest, window time.Duration) (samples []cpuSample, _ error) {
	if err := cli.Pause(ctx, rest); err != nil {
		return nil, err
	}

	for range restartEvery {
		before, err := g.readCPU(ctx)
		if err != nil {
			return nil, err
		}
		if err := cli.Pause(ctx, window); err != nil {
			return nil, err
		}
		after, err := g.readCPU(ctx)
		if err != nil {
			return nil, err
		}

		var sample cpuSample
		for revision := range sample {
			sample[revision] = inMilliseconds(after[revision]-before[revision]) / window.Seconds()
		}
		samples = append(samples, sample)
	}
	return samples, nil
}

// readCPU returns the CPU time that each group's replicas have used since their start.
func (g groupPair) readCPU(ctx context.Context) (totals [2]time.Duration, _ error) {
	for revision, f := range g {
		r, err := f.Usage(ctx)
		if err != nil {
			return totals, err
		}
		for _, u := range r.Servers {
			totals[revision] += u.CPU()
		}
	}
	return totals, nil
}

func (b *slowPrimaryBench) printCPU(prefix string, samples []cpuSample) {
	var now, before, ratios []float64
	for _, s := range samples {
		now = append(now, s[atTree])
		before = append(before, s[atBase])
		ratios = append(ratios, s[atTree]/s[atBase])
	}

	fmt.Fprintf(b.out, "%scpu_ms_per_s=%.2f\n", prefix, stats.Median(now))
	fmt.Fprintf(b.out, "before_%scpu_ms_per_s=%.2f\n", prefix, stats.Median(before))
	printMedian(b.out, prefix+"cpu_x_before", ratios)
}
