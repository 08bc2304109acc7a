package turn

import (
	"context"
	"sync/atomic"
)

type clockKey struct{}

// WithClock returns a context in which understudy.Now, outside a turn, reads nowUs. Its unit is
// microseconds since the Unix epoch.
func WithClock(ctx context.Context, nowUs *atomic.Int64) context.Context {
	return context.WithValue(ctx, clockKey{}, nowUs)
}

// ClockFromContext returns the clock from WithClock, or nil.
func ClockFromContext(ctx context.Context) *atomic.Int64 {
	nowUs, _ := ctx.Value(clockKey{}).(*atomic.Int64)
	return nowUs
}
