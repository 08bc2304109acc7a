package stock

import (
	"errors"
	"fmt"
	"slices"
)

// A history is the log at the end of a load, and what the clients have observed.
type history struct {
	log          []string // the texts; entry 1 comes first
	acknowledged []Reply
	feeds        [][]feedRecord
	jobs         []Reply
	hasWorkers   bool
}

// check returns the first violation of each kind.
func (h history) check() error {
	return errors.Join(h.checkWrites(), h.checkFeeds(), h.checkJobs())
}

func (h history) has(number uint64, text string) bool {
	return number >= 1 && number <= uint64(len(h.log)) && h.log[number-1] == text
}

func (h history) checkWrites() error {
	// Each write has its own text, so one that appears twice was executed twice.
	distinct := slices.Compact(slices.Sorted(slices.Values(h.log)))
	if repeated := len(h.log) - len(distinct); repeated > 0 {
		return fmt.Errorf("%d writes were repeated", repeated)
	}

	for _, w := range h.acknowledged {
		if !h.has(w.Number, w.Text) {
			return fmt.Errorf("the acknowledged entry %d was lost", w.Number)
		}
	}
	return nil
}

func (h history) checkFeeds() error {
	for _, feed := range h.feeds {
		for i, r := range feed {
			if r.number != uint64(i+1) || !h.has(r.number, r.text) {
				return fmt.Errorf("a subscriber's message %d is entry %d, with the text %q", i+1, r.number, r.text)
			}
		}
		if len(feed) < len(h.log) {
			return fmt.Errorf("a subscriber has received %d of %d entries", len(feed), len(h.log))
		}
	}
	return nil
}

func (h history) checkJobs() error {
	taken := map[uint64]bool{}
	for _, job := range h.jobs {
		if taken[job.Number] || !h.has(job.Number, job.Text) {
			return fmt.Errorf("job %d was repeated, or is not in the log", job.Number)
		}
		taken[job.Number] = true
	}

	if h.hasWorkers && len(taken) < len(h.log) {
		return fmt.Errorf("the workers have received %d of %d jobs", len(taken), len(h.log))
	}
	return nil
}
