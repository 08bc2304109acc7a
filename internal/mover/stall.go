package mover

import (
	"context"
	"time"

	"github.com/understudy-rpc/understudy/election"
)

const (
	// minBytesPerSecond is the slowest link for which a transfer waits, about 0.26 Mbit/s.
	minBytesPerSecond = 32 << 10
	// maxBytesInFlight covers the chunks and flow-control windows between the two primaries.
	maxBytesInFlight = 16 << 20
)

// watchTransfer returns when ctx ends or the transfer of b's slots has stalled; the caller then
// cancels the transfer. received delivers the size of each chunk that arrives from the source.
//
// No chunk arrives while buffered data drains through a slow link, so the timeout grows with the
// size. The slots are unavailable meanwhile, so watchTransfer also checks the store after each
// scanTimeout, and returns early if either group has had a failover.
func (m *Mover) watchTransfer(ctx context.Context, b Move, received <-chan int) {
	var total uint64 // unlike b.Bytes, it includes idempotency records
	progressAt := time.Now()
	for {
		// Allow the time in which the slowest link delivers what may be buffered on the way.
		inFlight := min(max(b.Bytes, total), maxBytesInFlight)
		timeout := scanTimeout + time.Duration(inFlight/minBytesPerSecond)*time.Second
		remaining := timeout - time.Since(progressAt)

		select {
		case size := <-received:
			total += uint64(size)
			progressAt = time.Now()
		case <-time.After(min(remaining, scanTimeout)):
			timedOut := remaining <= scanTimeout // this wait has used all of the remaining time
			if timedOut || m.hasNewPrimary(ctx, b.From) || m.hasNewPrimary(ctx, b.To) {
				return
			}
		case <-ctx.Done():
			return
		}
	}
}

// hasNewPrimary reports whether the store shows that a group has replaced the dialed primary.
func (m *Mover) hasNewPrimary(ctx context.Context, group string) bool {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	record, err := m.cfg.Store.Open(group, election.Config{}).Read(ctx)

	m.mu.Lock()
	defer m.mu.Unlock()
	return err == nil && record.Primary != m.dialed[group]
}
