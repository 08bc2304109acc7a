package system

import (
	"context"
	"strconv"
	"strings"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// tokens tells which bearer tokens a client sends as per-RPC credentials.
type tokens int

const (
	noTokens     tokens = iota
	sharedToken         // the same with every call
	uniqueTokens        // another with every call
)

// bearer has a token of 800 bytes, like a JWT with a few claims. A unique token adds a number.
var bearer = "Bearer " + strings.Repeat("abcDEF0123", 80)

func (t tokens) dialOptions() []grpc.DialOption {
	if t == noTokens {
		return nil
	}
	return []grpc.DialOption{grpc.WithPerRPCCredentials(&tokenSource{isUnique: t == uniqueTokens})}
}

// serverOptions returns the interceptors of docs/guides/middleware.md.
func (t tokens) serverOptions() []grpc.ServerOption {
	if t == noTokens {
		return nil
	}
	return []grpc.ServerOption{
		grpc.ChainUnaryInterceptor(authenticate), grpc.ChainStreamInterceptor(authenticateStream),
	}
}

type tokenSource struct {
	isUnique bool
	issued   atomic.Uint64
}

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (s *tokenSource) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	token := bearer
	if s.isUnique {
		token += strconv.FormatUint(s.issued.Add(1), 10)
	}
	return map[string]string{"authorization": token}, nil
}

// RequireTransportSecurity implements credentials.PerRPCCredentials.
func (*tokenSource) RequireTransportSecurity() bool { return true }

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
