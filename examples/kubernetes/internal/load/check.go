package main

import (
	"fmt"
	"io"
	"strings"
)

// maxRolloutPause is the longest that a call may take during a rollout, in milliseconds.
const maxRolloutPause = 1000

// A step holds the results of the calls that started between its start and the next step's.
type step struct {
	name                            string
	start                           int64            // Unix milliseconds
	pause                           map[string]int64 // by client: its slowest call, in milliseconds
	calls, failed, lost, duplicated int
}

// A counter holds what the replies so far imply about a key.
type counter struct {
	count   int // in the last reply
	unknown int // failed calls, each of which may have been executed once
}

// check prints a line for each step and a summary. It reports whether every call succeeded, was
// executed exactly once, and was fast enough if it ran during a rollout.
//
// A line of steps is "START NAME". A line of history is "START DURATION CLIENT KEY COUNT CODE".
func check(out io.Writer, steps, history string) (ok bool, err error) {
	var all []*step
	for line := range strings.Lines(steps) {
		s := &step{pause: map[string]int64{}}
		if _, err := fmt.Sscan(line, &s.start, &s.name); err != nil {
			return false, fmt.Errorf("step %q: %w", line, err)
		}
		all = append(all, s)
	}
	counters := map[string]counter{}
	for line := range strings.Lines(history) {
		var start, duration int64
		var client, key, code string
		var count int
		if _, err := fmt.Sscan(line, &start, &duration, &client, &key, &count, &code); err != nil {
			return false, fmt.Errorf("call %q: %w", line, err)
		}
		var s *step
		for _, candidate := range all {
			if candidate.start <= start {
				s = candidate
			}
		}
		if s == nil {
			return false, fmt.Errorf("call %q precedes the first step", line)
		}
		s.calls++
		s.pause[client] = max(s.pause[client], duration)
		c := counters[key]
		if code != "OK" {
			s.failed++
			c.unknown++
		} else {
			skipped := count - c.count - 1
			explained := min(max(skipped, 0), c.unknown)
			s.lost += max(-skipped, 0)
			s.duplicated += max(skipped-explained, 0)
			c = counter{count: count, unknown: c.unknown - explained}
		}
		counters[key] = c
	}
	return report(out, all), nil
}

func report(out io.Writer, steps []*step) (ok bool) {
	var total step
	rollout := map[string]int64{}
	for _, s := range steps {
		fmt.Fprintf(out, "%-10s calls=%d failed=%d lost=%d duplicated=%d go_pause_ms=%d stock_pause_ms=%d\n",
			s.name, s.calls, s.failed, s.lost, s.duplicated, s.pause["go"], s.pause["stock"])
		total.calls += s.calls
		total.failed += s.failed
		total.lost += s.lost
		total.duplicated += s.duplicated
		if s.name == "rollouts" || s.name == "upgrade" {
			for client, pause := range s.pause {
				rollout[client] = max(rollout[client], pause)
			}
		}
	}
	pause := max(rollout["go"], rollout["stock"])
	if len(rollout) > 0 {
		fmt.Fprintf(out, "rollout_pause_ms=%d go=%d stock=%d limit=%d\n",
			pause, rollout["go"], rollout["stock"], maxRolloutPause)
	}
	fmt.Fprintf(out, "calls=%d failed=%d lost=%d duplicated=%d\n",
		total.calls, total.failed, total.lost, total.duplicated)
	return total.calls > 0 && total.failed+total.lost+total.duplicated == 0 && pause <= maxRolloutPause
}
