package understudy

import (
	"context"

	"github.com/understudy-rpc/understudy/internal/turn"
)

// Principal returns the caller's identity, as verified by the function given to
// replica.WithPrincipal. It is the same on every replica, in every kind of handler. It is "" for an
// anonymous caller, in a timer's call, without that option, and outside a handler.
func Principal(ctx context.Context) string { return turn.Principal(ctx) }
