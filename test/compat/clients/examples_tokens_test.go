//go:build unix

package clients

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/testutil/netfault"
	"github.com/understudy-rpc/understudy/test/harness/stock"
)

// A tokenAuth is the valid token. Its methods are the functions of docs/guides/interceptors.md.
type tokenAuth string

const healthService = "/grpc.health.v1.Health/"

func (a tokenAuth) check(ctx context.Context) error {
	if !slices.Equal(metadata.ValueFromIncomingContext(ctx, "authorization"), []string{string(a)}) {
		return status.Error(codes.Unauthenticated, "missing or invalid token")
	}
	return nil
}

func (a tokenAuth) intercept(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler,
) (any, error) {
	if strings.HasPrefix(info.FullMethod, healthService) {
		return next(ctx, req)
	}
	if err := a.check(ctx); err != nil {
		return nil, err
	}
	return next(ctx, req)
}

func (a tokenAuth) interceptStream(
	srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler,
) error {
	if strings.HasPrefix(info.FullMethod, healthService) {
		return next(srv, stream)
	}
	if err := a.check(stream.Context()); err != nil {
		return err
	}
	return next(srv, stream)
}

func TestExamplesWithTokensLeaveAReplicaThatIsCutOff(t *testing.T) {
	const (
		token = "secret"
		entry = 1
	)

	for role, primary := range map[string]int{"primary": entry, "backup": 0} {
		t.Run(role, func(t *testing.T) {
			ctx := t.Context()
			g := startLogGroup(t, "-token", token)
			g.check(g.SetPrimary(ctx, primary))

			var clients []*stock.Client
			for _, kind := range exampleKinds {
				c, err := g.StartClient(kind)
				g.check(err)
				g.check(c.Dial(ctx, g.Addrs()))
				if _, err := c.Append(ctx); status.Code(err) != codes.Unauthenticated {
					t.Fatalf("%s: got %v without a token, want Unauthenticated", c.Name, err)
				}

				c.Options.Authorization = token
				g.check(c.Connect(ctx, g.Addrs(), entry))
				clients = append(clients, c)
			}
			load := g.StartLoad(ctx, fullLoad, clients...)
			g.check(load.AwaitProgress(ctx))

			start := time.Now()
			g.forEachPeerLink(entry, (*netfault.Link).Stall)
			g.check(load.AwaitProgress(ctx))
			g.wantDelays(load, clients, start, 2*time.Second)

			_, err := load.Finish(metadata.AppendToOutgoingContext(ctx, "authorization", token), 0)
			g.check(err)
		})
	}
}
