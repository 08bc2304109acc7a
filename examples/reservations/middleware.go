package reservations

import (
	"context"
	"crypto/subtle"
	"log/slog"
	"runtime/debug"
	"strings"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/auth"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/logging"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/recovery"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/selector"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/replica"
)

// Tokens maps each user to a bearer token. A real service would verify a signature instead.
type Tokens map[string]string

type userKey struct{}

// User returns the user that the interceptors have authenticated.
func User(ctx context.Context) string {
	user, _ := ctx.Value(userKey{}).(string)
	return user
}

// authenticate adds the owner of the call's token to ctx.
func (t Tokens) authenticate(ctx context.Context) (context.Context, error) {
	sent, err := auth.AuthFromMD(ctx, "bearer")
	if err != nil {
		return nil, err
	}

	for user, token := range t {
		if token != "" && subtle.ConstantTimeCompare([]byte(sent), []byte(token)) == 1 {
			return context.WithValue(ctx, userKey{}, user), nil
		}
	}
	return nil, status.Error(codes.Unauthenticated, "invalid token")
}

// Interceptors returns the server's chain: logging, authentication and recovery. The service has no
// streaming method, so it needs no chain for streams.
func (t Tokens) Interceptors() grpc.ServerOption {
	// Probes and stock clients check the health without a token.
	needsToken := selector.MatchFunc(func(_ context.Context, call interceptors.CallMeta) bool {
		return !strings.HasPrefix(call.Service, "grpc.health.")
	})
	return grpc.ChainUnaryInterceptor(
		logging.UnaryServerInterceptor(logging.LoggerFunc(logCall), logging.WithLogOnEvents(logging.FinishCall)),
		selector.UnaryServerInterceptor(auth.UnaryServerInterceptor(t.authenticate), needsToken),
		recovery.UnaryServerInterceptor(recovery.WithRecoveryHandler(reportPanic)),
	)
}

// ReplicaOptions returns the options that tell the library about users.
func (t Tokens) ReplicaOptions() []replica.Option {
	return []replica.Option{
		// Each user has idempotency keys of their own, and so cannot obtain another's stored reply.
		replica.WithPrincipal(User),

		// The session stream of a library client does not pass the interceptors.
		replica.WithSessionAuth(func(ctx context.Context) error {
			_, err := t.authenticate(ctx)
			return err
		}),
	}
}

func logCall(ctx context.Context, level logging.Level, msg string, fields ...any) {
	slog.Log(ctx, slog.Level(level), msg, fields...)
}

// reportPanic keeps the details of a panic from the caller.
func reportPanic(p any) error {
	slog.Error("recovered from a panic", "panic", p, "stack", string(debug.Stack()))
	return status.Error(codes.Internal, "internal error")
}
