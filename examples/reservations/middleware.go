package reservations

import (
	"context"
	"crypto/subtle"
	"errors"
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
)

// Tokens maps each user to a bearer token. A real service would verify a signature instead.
type Tokens map[string]string

// ParseTokens reads a list such as "ada=secret1 bob=secret2".
func ParseTokens(list string) Tokens {
	tokens := Tokens{}
	for entry := range strings.FieldsSeq(list) {
		user, token, _ := strings.Cut(entry, "=")
		tokens[user] = token
	}
	return tokens
}

type userKey struct{}

// User returns the user that the interceptors have authenticated.
func User(ctx context.Context) string {
	user, _ := ctx.Value(userKey{}).(string)
	return user
}

// Authenticate adds the owner of the call's token to ctx.
func (t Tokens) Authenticate(ctx context.Context) (context.Context, error) {
	sent, err := auth.AuthFromMD(ctx, "bearer")
	if err != nil {
		return nil, err
	}

	for user, token := range t {
		// ParseTokens gives a user without a secret the empty token, which must match no caller.
		if token != "" && subtle.ConstantTimeCompare([]byte(sent), []byte(token)) == 1 {
			return context.WithValue(ctx, userKey{}, user), nil
		}
	}
	return nil, status.Error(codes.Unauthenticated, "invalid token")
}

// Interceptors returns the server's chain: logging, authentication, the translation of errors and
// recovery. The service has no streaming method, so it needs no chain for streams.
func (t Tokens) Interceptors() grpc.ServerOption {
	// Probes and stock clients check the health without a token.
	needsToken := selector.MatchFunc(func(_ context.Context, call interceptors.CallMeta) bool {
		return !strings.HasPrefix(call.Service, "grpc.health.")
	})
	return grpc.ChainUnaryInterceptor(
		logging.UnaryServerInterceptor(logging.LoggerFunc(logCall), logging.WithLogOnEvents(logging.FinishCall)),
		selector.UnaryServerInterceptor(auth.UnaryServerInterceptor(t.Authenticate), needsToken),
		translateErrors,
		recovery.UnaryServerInterceptor(recovery.WithRecoveryHandler(reportPanic)),
	)
}

// publicErrors has the code of each error whose text callers may read.
var publicErrors = map[error]codes.Code{
	errSoldOut:               codes.FailedPrecondition,
	errNotFound:              codes.NotFound,
	context.Canceled:         codes.Canceled,
	context.DeadlineExceeded: codes.DeadlineExceeded,
}

var errInternal = status.Error(codes.Internal, "internal error")

// A statusError comes from package status, so its text is meant for callers.
type statusError interface {
	error
	GRPCStatus() *status.Status
}

// translateErrors gives known errors their codes, without the text that wraps them. It masks all
// others, because those may quote a secret, such as the URL of a database.
func translateErrors(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	reply, err := next(ctx, req)
	if err == nil {
		return reply, nil
	}

	if public, ok := errors.AsType[statusError](err); ok {
		return nil, public
	}
	for public, code := range publicErrors {
		if errors.Is(err, public) {
			return nil, status.Error(code, public.Error())
		}
	}
	slog.ErrorContext(ctx, "masked an error", "err", err)
	return nil, errInternal
}

func logCall(ctx context.Context, level logging.Level, msg string, fields ...any) {
	slog.Log(ctx, slog.Level(level), msg, fields...)
}

// reportPanic keeps the details of a panic from the caller.
func reportPanic(p any) error {
	slog.Error("recovered from a panic", "panic", p, "stack", string(debug.Stack()))
	return errInternal
}
