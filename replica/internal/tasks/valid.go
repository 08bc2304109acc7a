package tasks

import (
	"fmt"
	"math"
)

// Valid returns an error if the tallies and the indexes of d disagree. It takes linear time.
func (d *Dispatcher) Valid() error {
	for _, t := range d.tasks {
		if err := t.valid(); err != nil {
			return fmt.Errorf("task %q: %w", t.name, err)
		}
		if d.phase != dispatching && t.backlog.taken > 0 {
			return fmt.Errorf("task %q has a call before the interrupted ones are known", t.name)
		}
	}
	return nil
}

func (t *task) valid() error {
	callsBy := map[owner]int{}
	for key, c := range t.calls {
		hasTimer := c.needsOutcome() || c.isQueued()
		if key != c.Key || !hasTimer {
			return fmt.Errorf("the key %q has the call of %q, in the state %d", key, c.Key, c.state)
		}
		callsBy[c.owner]++
	}

	// Abandoned calls hold places too, but are in no index.
	for o, calls := range callsBy {
		if taken := t.backlog.takenBy[o]; calls > taken {
			return fmt.Errorf("%+v has %d calls in %d places", o, calls, taken)
		}
	}
	if due := len(t.calls) + t.backlog.byAge.Len(); due > t.counts.Pending {
		return fmt.Errorf("%d timers are due, but only %d are pending", due, t.counts.Pending)
	}

	if err := t.backlog.validPlaces(); err != nil {
		return err
	}
	return t.backlog.validLines()
}

// validPlaces checks that taken and takenByRetries are the sums of takenBy.
func (b *backlog) validPlaces() error {
	var taken, takenByRetries int
	for o, places := range b.takenBy {
		if places <= 0 {
			return fmt.Errorf("%+v is recorded with %d places", o, places)
		}
		taken += places
		if o.isRetry {
			takenByRetries += places
		}
	}

	if taken != b.taken || takenByRetries != b.takenByRetries {
		return fmt.Errorf("%d places are taken, %d of them by retries, but the tallies are %d and %d",
			taken, takenByRetries, b.taken, b.takenByRetries)
	}
	return nil
}

// validLines checks that both indexes have the same timers, and that the lines have exactly the
// first timer of each owner, with that owner's number of places.
func (b *backlog) validLines() error {
	var waiters []*waiter
	b.byAge.Ascend(&waiter{sinceUs: math.MinInt64}, func(w *waiter) bool {
		waiters = append(waiters, w)
		return true
	})
	if len(waiters) != b.byOwner.Len() {
		return fmt.Errorf("%d timers are sorted by age, and %d by owner", len(waiters), b.byOwner.Len())
	}

	owners := 0
	for _, w := range waiters {
		if found, _ := b.byOwner.Get(w); found != w {
			return fmt.Errorf("%q is not sorted by owner", w.key)
		}
		if b.firstOf(w.owner()) != w {
			continue
		}

		owners++
		if found, _ := b.lineOf(w.owner()).Get(w); found != w {
			return fmt.Errorf("%q is the first of its owner, but is in no line", w.key)
		}
		if taken := b.takenBy[w.owner()]; int(w.taken) != taken {
			return fmt.Errorf("%q is in line with %d places, but its owner has %d", w.key, w.taken, taken)
		}
		if w.nameHasPlace != b.nameHasPlace(w.owner()) {
			return fmt.Errorf("%q is in line with an outdated nameHasPlace of %t", w.key, w.nameHasPlace)
		}
	}

	if inLines := b.firstAttempts.Len() + b.retries.Len(); inLines != owners {
		return fmt.Errorf("the lines have %d timers for %d owners", inLines, owners)
	}
	return nil
}
