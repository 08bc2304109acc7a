package server_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
	"github.com/understudy-rpc/understudy/server/client"
)

func passStream(srv any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	return next(srv, stream)
}

func TestInterceptorsNeedACheckOfSessionsOrACertificate(t *testing.T) {
	t.Parallel()
	certificates := func(*server.Config) {}
	anonymous := func(c *server.Config) { c.AnonymousClients = true }
	plaintext := func(c *server.Config) { c.Config = client.Config{Store: c.Store, Insecure: true} }
	development := func(c *server.Config) {
		c.Config = client.Config{Dev: true}
		c.Journal = ""
	}
	chained := grpc.ChainUnaryInterceptor(authenticateCall)
	none := server.WithReplicaOptions()
	ownCheck := server.WithReplicaOptions(replica.WithSessionAuth(func(context.Context) error { return nil }))

	for name, tc := range map[string]struct {
		change    func(*server.Config)
		own       grpc.ServerOption
		choice    server.Option
		isRefused bool
	}{
		"anonymous clients":  {anonymous, chained, none, true},
		"plaintext":          {plaintext, chained, none, true},
		"single interceptor": {plaintext, grpc.UnaryInterceptor(authenticateCall), none, true},
		"stream interceptor": {plaintext, grpc.ChainStreamInterceptor(passStream), none, true},
		"no interceptor":     {plaintext, grpc.EmptyServerOption{}, none, false},
		"certificates":       {certificates, chained, none, false},
		"development":        {development, chained, none, false},
		"WithUser":           {anonymous, chained, server.WithUser(authenticate, userOf), false},
		"WithSessionAuth":    {anonymous, chained, ownCheck, false},
		"WithoutSessionAuth": {plaintext, chained, server.WithoutSessionAuth(), false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			d := newDeployment(t)
			c := d.config("a")
			tc.change(&c)
			d.create(c.Service)
			n := newCounter(t, c, tc.choice)
			served := serve(n, grpc.NewServer(n.ServerOptions(tc.own)...))

			if tc.isRefused {
				wantMentions(t, fmt.Sprint(<-served), "server.WithUser", "server.WithoutSessionAuth()")
				return
			}
			d.awaitReady(c)
			n.Close()
			check(t, <-served)
		})
	}
}

// The users share a certificate and an idempotency key, and differ only in their API keys.
func TestWithUserKeepsTheRepliesOfUsersApart(t *testing.T) {
	t.Parallel()
	for name, own := range map[string]grpc.ServerOption{
		"with an interceptor":    grpc.ChainUnaryInterceptor(authenticateCall),
		"without an interceptor": grpc.EmptyServerOption{},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			d := newDeployment(t)
			primary, backup, _ := d.startPair(server.WithOrdinaryHandlers(), server.WithUser(authenticate, userOf),
				server.WithServerOptions(own))
			gateway := client.Config{Store: d.store, TLS: d.ca.Issue(t.TempDir(), "none", "gateway")}
			keyed := metadata.AppendToOutgoingContext(t.Context(), "idempotency-key", "1")

			for _, user := range []struct {
				name  string
				key   apiKey
				total int64
				code  codes.Code
			}{
				{"ada", "key-1", 1, codes.OK}, {"bob", "key-2", 2, codes.OK},
				{"eve", "guess", 0, codes.Unauthenticated},
			} {
				want := func(ctx context.Context, conn *grpc.ClientConn) {
					t.Helper()
					if total, err := add(ctx, conn, 1); total != user.total || status.Code(err) != user.code {
						t.Errorf("%s: add = %d, %v; want %d, %v", user.name, total, err, user.total, user.code)
					}
				}

				library, err := gateway.Dial("counter", asUser(user.name, user.key)...)
				check(t, err)
				want(keyed, library)
				check(t, library.Close())

				withKey := metadata.AppendToOutgoingContext(keyed, "x-api-key", string(user.key))
				want(withKey, d.dialStock(primary.Listen, gateway.TLS))
				want(withKey, d.dialStock(backup.Listen, gateway.TLS))
			}
		})
	}
}

func TestWithUserCanKeepAMethodPublic(t *testing.T) {
	t.Parallel()
	exceptAdd := func(ctx context.Context) (context.Context, error) {
		if method, _ := grpc.Method(ctx); method == "/test.Counter/Add" {
			return ctx, nil
		}
		return authenticate(ctx)
	}
	d := newDeployment(t)
	_, backup, _ := d.startPair(server.WithOrdinaryHandlers(), server.WithUser(exceptAdd, userOf))

	conn := d.dialStock(backup.Listen, d.ca.Issue(t.TempDir(), "none", "app"))
	wantTotal(t, conn, 1)
	wantMentions(t, fmt.Sprint(checkPrincipal(t.Context(), conn, "")), "unknown API key")
}

func TestWithUserNeedsBothFunctions(t *testing.T) {
	t.Parallel()
	err := runCounter(t.Context(), newDeployment(t).config("a"), register, server.WithUser(authenticate, nil))
	wantMentions(t, fmt.Sprint(err), "WithUser: a function is nil")
}

// Neither a session stream nor the check of a stock client's call passes the interceptor that masks
// the errors of authenticate.
func TestWithUserRevealsOnlyTheTextOfADenial(t *testing.T) {
	t.Parallel()
	const secret = "made-up-password"
	denial := status.Error(codes.Unauthenticated, "unknown API key")
	cases := map[string]struct {
		err  error
		code codes.Code
		text string
	}{
		"plain":     {errors.New(secret), codes.Unknown, "log"},
		"temporary": {status.Error(codes.Unavailable, secret), codes.Unavailable, "log"},
		"wrapped":   {fmt.Errorf("%s: %w", secret, denial), codes.Unauthenticated, "unknown API key"},
	}
	failByKey := func(ctx context.Context) (context.Context, error) {
		key := strings.Join(metadata.ValueFromIncomingContext(ctx, "x-api-key"), "")
		return ctx, cases[key].err
	}
	d := newDeployment(t)
	_, backup, _ := d.startPair(server.WithOrdinaryHandlers(), server.WithUser(failByKey, userOf))
	conn := d.dialStock(backup.Listen, d.ca.Issue(t.TempDir(), "none", "app"))

	for key, want := range cases {
		_, err := add(metadata.AppendToOutgoingContext(t.Context(), "x-api-key", key), conn, 1)
		if status.Code(err) != want.code || strings.Contains(fmt.Sprint(err), secret) {
			t.Errorf("%s: got %v, want %v without the secret", key, err, want.code)
		}
		wantMentions(t, fmt.Sprint(err), want.text)
	}
}
