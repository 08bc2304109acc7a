package election

import (
	"context"
	"time"

	"github.com/understudy-rpc/understudy/internal/backoff"
)

// retryDelays returns the delays between the attempts of a request to the store.
func retryDelays() *backoff.Exponential {
	return &backoff.Exponential{Base: 50 * time.Millisecond, Max: time.Second}
}

// awaitRetry waits for the next of the delays, or until ctx ends.
func awaitRetry(ctx context.Context, delays *backoff.Exponential) {
	timer := time.NewTimer(delays.Next())
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
}
