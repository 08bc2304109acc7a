package turn

import "context"

type principalKey struct{}

// WithPrincipal attaches a verified caller identity to a handler's context.
func WithPrincipal(ctx context.Context, name string) context.Context {
	return context.WithValue(ctx, principalKey{}, name)
}

// Principal returns the identity that WithPrincipal attached, or "".
func Principal(ctx context.Context) string {
	name, _ := ctx.Value(principalKey{}).(string)
	return name
}
