package turn

import (
	"context"

	"google.golang.org/grpc/metadata"
)

type principalKey struct{}

// WithPrincipal attaches a verified caller identity to a handler's context. If ctx has no incoming
// metadata, the result has empty metadata. A handler can observe that, so a replay depends on it.
func WithPrincipal(ctx context.Context, name string) context.Context {
	return &principalContext{Context: ctx, name: name}
}

// principalContext holds both values in one allocation, which every replica makes for every call.
type principalContext struct {
	context.Context
	name string
}

// emptyIncoming can be shared, because package metadata returns only copies of its value.
var emptyIncoming = metadata.NewIncomingContext(context.Background(), metadata.MD{})

// Value implements context.Context.
func (c *principalContext) Value(key any) any {
	if key == (principalKey{}) {
		return c
	}
	if v := c.Context.Value(key); v != nil {
		return v
	}
	return emptyIncoming.Value(key)
}

// Principal returns the identity that WithPrincipal attached, or "".
func Principal(ctx context.Context) string {
	if c, ok := ctx.Value(principalKey{}).(*principalContext); ok {
		return c.name
	}
	return ""
}
