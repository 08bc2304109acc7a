package client

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
)

// tickInterval is how often a streaming client sends a tick. The client shortens that lease by
// 1/driftDivisor for clock drift.
const (
	tickInterval = 5 * time.Second
	driftDivisor = 12
)

// ticks lets the client check the primary's lease on streamed and multiplexed responses, which have
// no request to measure time from (the output lease rule). A tick is a numbered message whose send
// time the client records. Each response carries the number of the last tick that the primary
// received, and how long the lease lasts from that tick's arrival.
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

// sentAt returns when tick n was sent, or, if unknown, a time so early that the lease check fails.
func (t *ticks) sentAt(n uint64) time.Duration {
	if n == 0 || n > t.n || t.n-n >= uint64(len(t.at)) {
		return -wire.MaxLease
	}
	return t.at[n%uint64(len(t.at))]
}
