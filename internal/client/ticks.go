package client

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
)

// tickEvery is how often the primary is sent a tick while there are streaming calls. Clocks drift,
// by a part of the time since then: what is left of the authority is taken for so much less.
const (
	tickInterval = 5 * time.Second
	driftDivisor = 12
)

// ticks are R10 for what nobody has asked for (S11). The source numbers ticks, and sends them to
// replicas. An output says how much of the primary's authority was left when that received its
// newest tick, and the source when it had sent that.
type ticks struct {
	n  uint64
	at [64]time.Duration // when the last ones were sent
}

// next is the number of a tick that is sent now.
func (t *ticks) next(now time.Duration) uint64 {
	t.n++
	t.at[t.n%uint64(len(t.at))] = now
	return t.n
}

// when says when a tick was sent. One that isn't known any more was sent too long ago.
func (t *ticks) sentAt(n uint64) time.Duration {
	if n == 0 || n > t.n || t.n-n >= uint64(len(t.at)) {
		return -wire.MaxLease
	}
	return t.at[n%uint64(len(t.at))]
}
