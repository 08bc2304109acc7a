package system

import (
	"context"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// bearer has a token of 800 bytes, like a JWT with a few claims.
var bearer = "Bearer " + strings.Repeat("abcDEF0123", 80)

// withToken makes a client send the token with every call.
var withToken = grpc.WithPerRPCCredentials(tokenSource{})

// requireToken has the interceptors of docs/guides/interceptors.md.
var requireToken = []grpc.ServerOption{
	grpc.ChainUnaryInterceptor(authenticate), grpc.ChainStreamInterceptor(authenticateStream),
}

type tokenSource struct{}

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (tokenSource) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": bearer}, nil
}

// RequireTransportSecurity implements credentials.PerRPCCredentials.
func (tokenSource) RequireTransportSecurity() bool { return true }

// checkToken verifies no signature. That cost would be equal in all systems, and hide theirs.
func checkToken(ctx context.Context) error {
	values := metadata.ValueFromIncomingContext(ctx, "authorization")
	if len(values) != 1 || !strings.HasPrefix(values[0], bearer) {
		return status.Error(codes.Unauthenticated, "missing or invalid token")
	}
	return nil
}

func authenticate(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	if err := checkToken(ctx); err != nil {
		return nil, err
	}
	return next(ctx, req)
}

func authenticateStream(srv any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	if err := checkToken(stream.Context()); err != nil {
		return err
	}
	return next(srv, stream)
}
