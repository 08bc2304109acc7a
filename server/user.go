package server

import (
	"context"
	"errors"
	"log/slog"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/replica"
)

// WithUser identifies callers with the program's own authentication, whichever metadata that reads.
// authenticate returns a context with the caller, or a status error; the AuthFunc of
// go-grpc-middleware is such a function. user returns the stable name of the caller in that
// context, or "" if it has none. The name must include the tenant if a user has several. Both
// functions may be called concurrently.
//
// The option sets [replica.WithSessionAuth], because session streams bypass the interceptors, and
// [replica.WithPrincipal], so that no user receives another's stored reply. It installs no
// interceptor: keep the one that calls authenticate, or handlers will not find the user.
//
// authenticate also checks every call that a stock client makes to a replicated service. To keep a
// method public, such as a login, return ctx unchanged if grpc.Method reports that method. A
// library client must send its token with grpc.WithPerRPCCredentials, and declare its user with
// transport.WithPrincipal.
//
// Those checks precede all interceptors, so authenticate must not need their context values, and
// they cannot mask its error. The caller therefore receives only the error's code, unless that is
// Unauthenticated or PermissionDenied. The replica logs the text that it withholds.
func WithUser(authenticate func(context.Context) (context.Context, error), user func(context.Context) string) Option {
	if authenticate == nil || user == nil {
		return newOption(func(o *options) { o.problems.AddIf(true, "WithUser: a function is nil") })
	}

	identify := func(ctx context.Context) string {
		if name := user(ctx); name != "" {
			return name
		}

		// No interceptor has authenticated this call, for example because its handler does that
		// itself. Its callers would otherwise all be anonymous, and share their idempotency keys.
		authenticated, err := authenticate(ctx)
		if err != nil {
			return ""
		}
		return user(authenticated)
	}
	return newOption(func(o *options) { // by now, Main has set the default logger
		check := newSessionCheck(authenticate, logs.Default())
		o.replica = append(o.replica, replica.WithSessionAuth(check), replica.WithPrincipal(identify))
	})
}

// A statusError is an error of package status, without the text that may wrap it.
type statusError interface {
	error
	GRPCStatus() *status.Status
}

// newSessionCheck returns the function for replica.WithSessionAuth. It calls authenticate, and
// passes on the text of an error only if its code is Unauthenticated or PermissionDenied.
//
// authenticate was written for a chain whose earlier interceptors may mask its errors, and none of
// them runs here. An error can quote a secret, for example the URL of the users' database, and its
// recipient is not even authenticated.
func newSessionCheck(
	authenticate func(context.Context) (context.Context, error), log *logs.Logger,
) func(context.Context) error {
	began := time.Now()
	return func(ctx context.Context) error {
		_, err := authenticate(ctx)
		if err == nil {
			return nil
		}

		// public is the status without the text of any error that wraps it. The code OK would turn
		// the failure into a success, so it counts as Unknown.
		code := codes.Unknown
		public, isStatus := errors.AsType[statusError](err)
		if isStatus && status.Code(public) != codes.OK {
			code = status.Code(public)
		}
		if code == codes.Unauthenticated || code == codes.PermissionDenied {
			return public
		}

		// Any stranger can cause this record, so limit its rate and its size. The first argument is
		// the limiter's clock.
		log.RateLimited(time.Since(began), slog.LevelWarn,
			"cannot authenticate a caller; repair the cause, or return Unauthenticated for bad credentials",
			"err", logs.Truncate(err.Error()))
		return status.Error(code, "understudy: cannot authenticate the caller; the replica's log has the cause")
	}
}

// WithoutSessionAuth confirms that anyone who reaches the client port may open a session, as in a
// public service whose interceptors only log.
//
// Each library client opens a session stream, which bypasses the server's interceptors. A stranger
// could use it to occupy the replicas' memory and delay other clients. With Config.Insecure or
// Config.AnonymousClients no certificate protects that stream, so a server with interceptors fails
// to start unless it has [WithUser], replica.WithSessionAuth or this option. The option removes no
// check that another has set.
func WithoutSessionAuth() Option { return newOption(func(o *options) { o.allowsOpenSessions = true }) }
