package fleetnode

import (
	"sync"
	"time"
)

// A tracker records what the workers of a process observe. It is safe for concurrent use.
type tracker struct {
	mu        sync.Mutex // guards the fields below
	workers   []workerState
	window    Window // without IsSteady
	lastError time.Time
}

type workerState struct {
	isSubscribed bool
	hasRenewed   bool      // in the current window
	lastRenewal  time.Time // when the latest successful call began
}

func newTracker(workers int) *tracker { return &tracker{workers: make([]workerState, workers)} }

func (t *tracker) beginWindow() {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.window = Window{}
	for i := range t.workers {
		t.workers[i].hasRenewed = false
	}
}

func (t *tracker) recordCall(worker int, began, ended time.Time, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.window.Slowest = max(t.window.Slowest, ended.Sub(began))
	if err != nil {
		t.window.Failed++
		t.window.LastError = err.Error()
		t.lastError = ended
		return
	}

	w := &t.workers[worker]
	w.lastRenewal = began
	if !w.hasRenewed {
		w.hasRenewed = true
		t.window.Renewed++
		t.window.LastReturn = ended
	}
}

func (t *tracker) recordHandshake() {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.window.Handshakes++
}

func (t *tracker) recordMessage(worker int) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.workers[worker].isSubscribed = true
}

func (t *tracker) recordSubscriptionEnd(worker int, at time.Time, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.workers[worker].isSubscribed = false
	t.window.Ended++
	t.window.LastError = err.Error()
	t.lastError = at
}

// report returns the current window. See Window.IsSteady for since.
func (t *tracker) report(since time.Time) Window {
	t.mu.Lock()
	defer t.mu.Unlock()

	window := t.window
	for _, w := range t.workers {
		hasRenewedSince := w.lastRenewal.After(since) && w.lastRenewal.After(t.lastError)
		if !w.isSubscribed || !hasRenewedSince {
			return window
		}
	}
	window.IsSteady = true
	return window
}
