package replay

import (
	"context"
	"time"
)

// Pacing converts to member.Pacing, which documents the fields.
type Pacing struct {
	Exempt, Batch       int
	Interval, IdleAfter time.Duration
}

type pacingKey struct{}

// WithPacing returns a context that sets how fast a new primary informs its idle clients. The zero
// Pacing has no effect.
func WithPacing(ctx context.Context, p Pacing) context.Context {
	return context.WithValue(ctx, pacingKey{}, p)
}

// PacingFrom returns the argument of WithPacing, or the zero Pacing.
func PacingFrom(ctx context.Context) Pacing {
	p, _ := ctx.Value(pacingKey{}).(Pacing)
	return p
}
