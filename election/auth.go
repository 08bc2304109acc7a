package election

import (
	"context"
	"errors"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/backoff"
)

const (
	// loginTimeout bounds a login, and loginBackoff is the pause after etcd has rejected one. Both
	// double with each consecutive failure, at most maxLoginDoublings times.
	loginTimeout      = 5 * time.Second
	loginBackoff      = time.Second
	maxLoginDoublings = 3
	// tokenStallTimeout is how long requests may keep timing out before the token is discarded. A
	// replaced cluster does not reject a simple token until it reaches the token's Raft index.
	tokenStallTimeout = 10 * time.Second
	// placeholderToken makes etcd demand a login if authentication is enabled. Without any token,
	// etcd would run the request as the user that the client certificate names.
	placeholderToken = "none"
)

// An authenticator adds an auth token to etcd requests. Checking a password is expensive for etcd,
// and clientv3 logs in for every stream and every rejected request. Here all requests share one
// login, which outlives them, and reuse its token until etcd rejects it.
type authenticator struct {
	user, password string

	mu           sync.Mutex // guards the fields below
	token        string     // empty if a login is required
	login        *login     // the login in progress, or a failed one during its backoff
	failures     int        // consecutive failed logins
	stalledSince time.Time  // first timeout since etcd last responded, or zero
}

// A login is one Authenticate request. Its fields are set before done is closed.
type login struct {
	conn    *grpc.ClientConn
	done    chan struct{}
	token   string
	err     error
	retryAt time.Time
}

// errLoginAbandoned ends a login whose client was closed. The other clients retry at once.
var errLoginAbandoned = status.FromContextError(context.Canceled).Err()

// getToken returns the auth token for an etcd request, and waits for a login if there is none.
// Several clients share one login, because checking a password is expensive for etcd. clientCtx
// ends when the caller's client is closed.
func (a *authenticator) getToken(ctx, clientCtx context.Context, conn *grpc.ClientConn) (string, error) {
	a.mu.Lock()
	if a.needsLogin() {
		a.login = &login{conn: conn, done: make(chan struct{})}
		go a.logIn(clientCtx, a.login, min(a.failures, maxLoginDoublings))
	}
	token := a.token
	l := a.login
	a.mu.Unlock()

	if token != "" {
		return token, nil
	}

	select {
	case <-l.done:
		// The client that started the login was closed. If this one is still open, log in again.
		if errors.Is(l.err, errLoginAbandoned) && clientCtx.Err() == nil {
			return a.getToken(ctx, clientCtx, conn)
		}
		return l.token, l.err
	case <-ctx.Done():
		return "", status.FromContextError(ctx.Err()).Err()
	}
}

// needsLogin reports whether to start a login now. Callers share a pending login, and the error of
// a failed one until its retry is due. The caller must hold mu.
func (a *authenticator) needsLogin() bool {
	if a.token != "" {
		return false
	}
	if a.login == nil {
		return true
	}
	return a.login.err != nil && time.Now().After(a.login.retryAt)
}

// logIn requests a token from etcd, stores the result in l, and closes l.done. doublings grows with
// the consecutive failures, and scales both the timeout and the delay before the next attempt.
func (a *authenticator) logIn(ctx context.Context, l *login, doublings int) {
	ctx, cancel := context.WithTimeout(ctx, loginTimeout<<doublings)
	defer cancel()
	var resp *pb.AuthenticateResponse
	// An etcd learner refuses the request, so skipLearners repeats it for another member.
	// WaitForReady waits for a connection, as clientv3 does for its own requests.
	err := skipLearners(func() (err error) {
		req := &pb.AuthenticateRequest{Name: a.user, Password: a.password}
		resp, err = pb.NewAuthClient(l.conn).Authenticate(ctx, req, grpc.WaitForReady(true))
		return err
	})
	a.mu.Lock()
	defer a.mu.Unlock()
	defer close(l.done)
	// rpctypes.Error converts a gRPC status to the error value that etcd defines for it.
	switch cause := rpctypes.Error(err); {
	case err == nil:
		l.token = resp.GetToken()
	// etcd needs no token now. The placeholder makes it demand a login once it does.
	case errors.Is(cause, rpctypes.ErrAuthNotEnabled):
		l.token = placeholderToken
	// The client that started the login was closed. That is no failure, and needs no backoff.
	case errors.Is(ctx.Err(), context.Canceled):
		l.err = errLoginAbandoned
		a.login = nil
		return
	// etcd has refused the login, as for a wrong password. Each check of a password is expensive,
	// so wait longer than after a timeout or a lost connection, which the default case handles.
	case isRejected(cause):
		l.err = err
		l.retryAt = time.Now().Add(backoff.Jitter(loginBackoff << doublings))
	default:
		l.err = err
		// hedgeDelay, 100 ms, is the shortest wait before any slow etcd request is sent again.
		l.retryAt = time.Now().Add(backoff.Jitter(hedgeDelay << doublings))
	}
	// A failed login stays in a.login, so that callers share its error until retryAt.
	a.failures++
	if l.err == nil {
		a.token = l.token
		a.login = nil
		a.failures = 0
		a.stalledSince = time.Time{}
	}
}

// discardIfRejected discards token if reason, the text of an error, shows that etcd rejected it.
// A late rejection leaves a newer token in place.
func (a *authenticator) discardIfRejected(token, reason string) (rejected bool) {
	if reason != rpctypes.ErrGRPCInvalidAuthToken.Error() && reason != rpctypes.ErrGRPCAuthOldRevision.Error() {
		return false
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.token == token {
		a.token = ""
	}
	return true
}

// recordResult discards token if no request has succeeded with it for tokenStallTimeout.
func (a *authenticator) recordResult(token string, succeeded, timedOut bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	switch {
	case succeeded:
		a.stalledSince = time.Time{}
	case !timedOut || a.token != token:
	case a.stalledSince.IsZero():
		a.stalledSince = time.Now()
	case time.Since(a.stalledSince) > tokenStallTimeout:
		a.token = placeholderToken
	}
}

func (c *clientAuth) unary(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn,
	invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	if _, ok := req.(*pb.AuthenticateRequest); ok { // etcd 3.4 rejects a login that carries an invalid token
		return invoke(ctx, method, req, reply, conn, opts...)
	}
	a := c.authenticator()
	for retried := false; ; retried = true {
		token, err := a.getToken(ctx, c.client.Ctx(), conn)
		if err != nil {
			return err
		}
		err = invoke(withToken(ctx, token), method, req, reply, conn, opts...)
		a.recordResult(token, err == nil, errors.Is(ctx.Err(), context.DeadlineExceeded))
		if err == nil || !a.discardIfRejected(token, err.Error()) || retried {
			return err
		}
	}
}

func (c *clientAuth) stream(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string,
	open grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	a := c.authenticator()
	token, err := a.getToken(ctx, c.client.Ctx(), conn)
	if err != nil {
		return nil, err
	}
	s, err := open(withToken(ctx, token), desc, conn, method, opts...)
	if err != nil {
		return nil, err
	}
	return authStream{s, a, token}, nil
}

func withToken(ctx context.Context, token string) context.Context {
	return metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, token)
}

// authStream detects token rejections on a stream.
type authStream struct {
	grpc.ClientStream
	auth  *authenticator
	token string
}

// RecvMsg implements grpc.ClientStream. etcd rejects a watch with a message rather than a status.
func (s authStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if err != nil {
		s.auth.discardIfRejected(s.token, err.Error())
	} else if w, ok := m.(*pb.WatchResponse); ok && w.GetCanceled() {
		s.auth.discardIfRejected(s.token, w.GetCancelReason())
	}
	return err
}
