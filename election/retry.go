package election

import (
	"context"
	"math/rand/v2"
	"time"
)

// retryBackoff is an exponential backoff from 50 ms to 1 s, with jitter.
type retryBackoff struct {
	last time.Duration
}

func (r *retryBackoff) reset() { r.last = 0 }

// wait waits for the next attempt, or until ctx ends.
func (r *retryBackoff) wait(ctx context.Context) {
	r.last = min(max(2*r.last, 50*time.Millisecond), time.Second)
	timer := time.NewTimer(jitter(r.last))
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
}

// jitter returns d ± 20%, to keep clients from retrying in lockstep.
func jitter(d time.Duration) time.Duration {
	return time.Duration(float64(d) * (0.8 + 0.4*rand.Float64()))
}
