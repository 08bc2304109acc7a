package replay

import "context"

type loadKey struct{}

// WithLoad returns a context that makes a replica assume the result of load in place of the load
// that it measures. A nil load has no effect.
func WithLoad(ctx context.Context, load func() (callsPerSecond, sessionsPerBatch int)) context.Context {
	return context.WithValue(ctx, loadKey{}, load)
}

// Load returns the argument of WithLoad, or nil.
func Load(ctx context.Context) func() (callsPerSecond, sessionsPerBatch int) {
	load, _ := ctx.Value(loadKey{}).(func() (int, int))
	return load
}
