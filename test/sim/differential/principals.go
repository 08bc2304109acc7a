package differential

import (
	"context"
	"strings"

	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// principalOptions make the value of tokenHeader a call's principal. That header is not replicated,
// so a backup learns the name only from the request.
func principalOptions() []understudytest.Option {
	return []understudytest.Option{
		understudytest.ReplicaOptions(replica.WithPrincipal(verifiedPrincipal)),
		understudytest.ClientOptions(transport.WithPrincipal(declaredPrincipal)),
	}
}

func declaredPrincipal(ctx context.Context) string {
	return strings.Join(metadata.ValueFromOutgoingContext(ctx, tokenHeader), ",")
}

func verifiedPrincipal(ctx context.Context) string {
	return strings.Join(metadata.ValueFromIncomingContext(ctx, tokenHeader), ",")
}

// principal returns the caller of a handler. A plain server derives it from the RPC.
func (s *service) principal(ctx context.Context) string {
	if s.replicated {
		return understudy.Principal(ctx)
	}
	return verifiedPrincipal(ctx)
}
