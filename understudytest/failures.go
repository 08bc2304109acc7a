package understudytest

import (
	"errors"
	"fmt"
	"sync"
	"time"
)

// maxFirings limits how often one timer may fire without the clock advancing.
const maxFirings = 10_000

var errEndless = errors.New("it keeps the clock from advancing; set it to a time after understudy.Now")

// failures collects the errors of a unit's timers, tasks and one-way calls, which no caller
// receives. It is safe for concurrent use.
type failures struct {
	mu      sync.Mutex
	errs    []error        // since the last call of take
	causes  map[cause]bool // of errs
	instant time.Time
	firings map[timerID]int // at that instant
	endless timerID         // the timer that has reached maxFirings
}

type timerID struct{ name, key string }

// A cause is the text of an error, and the name of the timer, task or method that has returned it.
type cause struct{ name, text string }

// recordTimer implements replay.Hooks.OnTimer.
func (f *failures) recordTimer(name, key string, err error) {
	hasReachedLimit, isEndless := f.countFiring(timerID{name, key})
	if hasReachedLimit {
		err = errEndless
	}
	if err != nil {
		f.add(cause{name, err.Error()},
			fmt.Errorf("understudytest: timer or task %q of key %q has failed: %w", name, key, err))
	}

	// Fake time advances only while all goroutines are blocked, so an endless series of firings
	// would hang the test.
	if isEndless {
		time.Sleep(time.Second)
	}
}

// recordDeadLetter implements replay.Hooks.OnDeadLetter.
func (f *failures) recordDeadLetter(target, method string, err error) {
	f.add(cause{target + method, err.Error()},
		fmt.Errorf("understudytest: the one-way call %s to %q has become a dead letter: %w", method, target, err))
}

// add keeps only the first error of each cause, because retries repeat it.
func (f *failures) add(c cause, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.causes[c] {
		return
	}

	if f.causes == nil {
		f.causes = map[cause]bool{}
	}
	f.causes[c] = true
	f.errs = append(f.errs, err)
}

// countFiring reports whether the timer has reached maxFirings now, and whether it has done so yet.
func (f *failures) countFiring(id timerID) (hasReachedLimit, isEndless bool) {
	f.mu.Lock()
	defer f.mu.Unlock()

	if now := time.Now(); !now.Equal(f.instant) {
		f.instant = now
		f.firings = map[timerID]int{}
	}
	f.firings[id]++
	hasReachedLimit = f.firings[id] == maxFirings
	if hasReachedLimit {
		f.endless = id
	}
	return hasReachedLimit, f.endless == id
}

// hasEndless reports whether a timer has reached maxFirings.
func (f *failures) hasEndless() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.endless != timerID{}
}

// take joins the errors since its last call.
func (f *failures) take() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	err := errors.Join(f.errs...)
	f.errs = nil
	f.causes = nil
	return err
}
