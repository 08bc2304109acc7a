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

// principalOf returns the identity that a call declares, or "".
func (c *config) principalOf(ctx context.Context) string {
	if c.principal == nil {
		return ""
	}
	return c.principal(ctx)
}

// declarePrincipal adds an identity to the outgoing metadata, which an outbox stores with a nested
// call, and which precedes the first message of a stream. Other replicated calls use
// client.Request.Principal instead, because replicas read only the copy in their request.
func declarePrincipal(ctx context.Context, name string) context.Context {
	if name == "" {
		return ctx
	}
	return metadata.AppendToOutgoingContext(ctx, wire.PrincipalKey, name)
}

func hasIdempotencyKey(ctx context.Context) bool {
	return len(metadata.ValueFromOutgoingContext(ctx, wire.IdempotencyKey)) > 0
}
