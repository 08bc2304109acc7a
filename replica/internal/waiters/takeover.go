package waiters

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/slot"
)

// A new primary has no lines. The calls that waited at the former primary return at about the same
// time, but in any order, and a lock that is free would go to the fastest. The primary therefore
// gathers them: for minClaimTimeout they join their lines, but none is ordered.

// expectations tells a new primary which keys may have waiting calls. It holds, by a hash of the
// key, until when a call may wait. A collision costs only the time of the gathering.
type expectations [256]time.Time

func (e *expectations) of(key string) *time.Time { return &e[int(slot.Of(key))%len(e)] }

// Expect records at a backup that a writing call waits at the primary for at most timeout.
func (t *Table) Expect(call Call, timeout time.Duration) {
	until := time.Now().Add(timeout)
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, key := range call.lineKeys() {
		if latest := t.expected.of(key); latest.Before(until) {
			*latest = until
		}
	}
}

// Gather starts the gathering, when the replica begins to serve as the primary.
func (t *Table) Gather() {
	gathered := make(chan struct{})
	t.mu.Lock()
	defer t.mu.Unlock()
	t.gathered = gathered
	time.AfterFunc(minClaimTimeout, func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		if t.gathered == gathered {
			t.gathered = nil
		}
		close(gathered)
	})
}

// isGathering reports whether a call may be about to return to a line of the given key.
func (t *Table) isGathering(key string) bool {
	return t.gathered != nil && time.Now().Before(*t.expected.of(key))
}
