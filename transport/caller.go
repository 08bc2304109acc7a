package transport

import (
	"context"

	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/wire"
)

// WithPrincipal declares the caller's identity to a group that uses replica.WithPrincipal. Backups
// receive requests directly from the client, so the client must include the identity that handlers
// will see. The primary verifies it, and fails the call with PermissionDenied if it is wrong. The
// default is "", the anonymous principal. Groups without replica.WithPrincipal, or with
// replica.Anonymous, ignore it. For the default of package server, see [CertificatePrincipal].
//
// f receives the context of each call, and may be called concurrently.
func WithPrincipal(f func(context.Context) string) Option {
	return func(c *config) {
		c.check("WithPrincipal", f != nil, nilArgument)
		c.principal = f
	}
}

// declarePrincipal adds the caller's identity to the outgoing metadata.
func (c *config) declarePrincipal(ctx context.Context) context.Context {
	if c.principal == nil {
		return ctx
	}
	if name := c.principal(ctx); name != "" {
		return metadata.AppendToOutgoingContext(ctx, wire.PrincipalKey, name)
	}
	return ctx
}

func hasIdempotencyKey(ctx context.Context) bool {
	return len(metadata.ValueFromOutgoingContext(ctx, wire.IdempotencyKey)) > 0
}
