package turn

import (
	"context"
	"time"
)

type clockKey struct{}

// WithClock returns a context in which understudy.Now, outside a turn, calls now.
func WithClock(ctx context.Context, now func() time.Time) context.Context {
	return context.WithValue(ctx, clockKey{}, now)
}

// ClockFromContext returns the clock from WithClock, or nil.
func ClockFromContext(ctx context.Context) func() time.Time {
	now, _ := ctx.Value(clockKey{}).(func() time.Time)
	return now
}
