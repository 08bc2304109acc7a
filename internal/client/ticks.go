package client

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
)

// tickInterval is how often the primary gets a tick while streaming calls are open. A lease that is
// measured from a tick is shortened by 1/driftDivisor to allow for clock drift.
const (
	tickInterval = 5 * time.Second
	driftDivisor = 12
)

// ticks checks the primary lease for messages that have no request to measure from (the output
// lease rule). The client sends numbered ticks and records when. An output names the primary's
// latest tick and the duration of the lease counted from that tick's arrival.
type ticks struct {
	n  uint64
	at [64]time.Duration // ring buffer of recent send times
}

// next records a tick sent at now and returns its number.
func (t *ticks) next(now time.Duration) uint64 {
	t.n++
	t.at[t.n%uint64(len(t.at))] = now
	return t.n
}

// sentAt returns when tick n was sent. An unknown tick is treated as older than any lease.
func (t *ticks) sentAt(n uint64) time.Duration {
	if n == 0 || n > t.n || t.n-n >= uint64(len(t.at)) {
		return -wire.MaxLease
	}
	return t.at[n%uint64(len(t.at))]
}
