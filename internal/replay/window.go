package replay

import "context"

// TTLWindow converts to timers.WindowLimits, which documents the fields.
type TTLWindow struct{ MinSize, MaxDue, ScanStep int }

type windowKey struct{}

// WithTTLWindow returns a context that sets how many TTLs a primary queues. The zero TTLWindow has
// no effect.
func WithTTLWindow(ctx context.Context, w TTLWindow) context.Context {
	return context.WithValue(ctx, windowKey{}, w)
}

// TTLWindowFrom returns the argument of WithTTLWindow, or the zero TTLWindow.
func TTLWindowFrom(ctx context.Context) TTLWindow {
	w, _ := ctx.Value(windowKey{}).(TTLWindow)
	return w
}
