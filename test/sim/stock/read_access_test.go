package stock

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// expectReads checks the outcome of a unary and of a streaming read with the given metadata.
func expectReads(t *testing.T, conn *grpc.ClientConn, want string, pairs ...string) {
	t.Helper()
	expect(t, call(conn, "Count", "", pairs...), want)
	expect(t, exchange(open(t, conn, "/stock.Ledger/CountEach", pairs...), ""), want)
}

// checkThenAuthenticate installs interceptors that call check, and then those that authenticate.
func checkThenAuthenticate(check func(context.Context) error) []grpc.ServerOption {
	unary := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		if err := check(ctx); err != nil {
			return nil, err
		}
		return next(ctx, req)
	}
	stream := func(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
		if err := check(ss.Context()); err != nil {
			return err
		}
		return next(srv, ss)
	}
	return []grpc.ServerOption{
		grpc.ChainUnaryInterceptor(unary, authenticateUnary), grpc.ChainStreamInterceptor(stream, authenticateStream),
	}
}

func denyEve(ctx context.Context) error {
	if userOf(ctx) == "eve" {
		return status.Error(codes.PermissionDenied, "banned")
	}
	return nil
}

// withCookie makes the first cookie, if any, the user.
func withCookie(ctx context.Context, cookies []string) context.Context {
	if len(cookies) == 0 {
		return ctx
	}
	return context.WithValue(ctx, userKey{}, cookies[0])
}

// expectCookiesChecked checks a server that calls withCookie before its interceptors.
func expectCookiesChecked(t *testing.T, conn *grpc.ClientConn) {
	expectReads(t, conn, "PermissionDenied", "cookie", "eve")
	expectReads(t, conn, "0/ada/", "cookie", "ada")
	expectReads(t, conn, "0/bob/bob", "user", "bob")
	expectReads(t, conn, "FailedPrecondition", "cookie", "ada", "user", "bob")
}

func TestInterceptorsSeeTheValuesOfATapHandle(t *testing.T) {
	run(t, func(t *testing.T) {
		identify := grpc.InTapHandle(func(ctx context.Context, info *tap.Info) (context.Context, error) {
			return withCookie(ctx, info.Header["cookie"]), nil
		})
		c := newBareLedgers(t, understudytest.ServerOptions(append(checkThenAuthenticate(denyEve), identify)...))

		for entry := range 2 {
			expectCookiesChecked(t, c.DialStock("client", []int{entry}))
		}
	})
}

func TestInterceptorsSeeTheValuesOfHTTPMiddleware(t *testing.T) {
	run(t, func(t *testing.T) {
		identify := func(next http.Handler) http.Handler {
			return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				ctx := withCookie(r.Context(), r.Header["Cookie"])
				ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Minute)
				defer cancel()
				next.ServeHTTP(w, r.WithContext(ctx))
			})
		}
		register := func(s grpc.ServiceRegistrar) { registerLedger(s) }
		_, conn, _ := serveHTTP(t, register, identify, checkThenAuthenticate(denyEve)...)

		expectCookiesChecked(t, conn)
	})
}

// Such middleware removes the values of net/http, so they cannot identify its RPCs.
func TestInterceptorsSeeTheValuesOfHTTPMiddlewareWithANewContext(t *testing.T) {
	run(t, func(t *testing.T) {
		identify := func(next http.Handler) http.Handler {
			return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				next.ServeHTTP(w, r.WithContext(withCookie(context.Background(), r.Header["Cookie"])))
			})
		}
		register := func(s grpc.ServiceRegistrar) { registerLedger(s) }
		_, conn, _ := serveHTTP(t, register, identify, checkThenAuthenticate(denyEve)...)

		expectCookiesChecked(t, conn)
	})
}

// peerReplacer is a stats handler that sets the peer to the client behind a proxy.
type peerReplacer struct{}

func (peerReplacer) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context {
	return peer.NewContext(ctx, &peer.Peer{Addr: &net.TCPAddr{IP: net.IPv4(192, 0, 2, 1)}})
}

func (peerReplacer) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }

func (peerReplacer) HandleRPC(context.Context, stats.RPCStats) {}

func (peerReplacer) HandleConn(context.Context, stats.ConnStats) {}

func TestInterceptorsSeeTheValuesOfHTTPMiddlewareWithANewPeer(t *testing.T) {
	run(t, func(t *testing.T) {
		identify := func(next http.Handler) http.Handler {
			return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				next.ServeHTTP(w, r.WithContext(withCookie(context.Background(), r.Header["Cookie"])))
			})
		}
		register := func(s grpc.ServiceRegistrar) { registerLedger(s) }
		opts := append(checkThenAuthenticate(denyEve), grpc.StatsHandler(peerReplacer{}))
		_, conn, _ := serveHTTP(t, register, identify, opts...)

		expectCookiesChecked(t, conn)
	})
}

// With 13 MiB, the forwarded header would break the connection to the primary.
func TestMetadataOfAReadIsLimitedBeforeItIsForwarded(t *testing.T) {
	run(t, func(t *testing.T) {
		conn := newLedgers(t, withOptions(replica.WithMemoryLimit(4<<30))).DialStock("client", []int{1})

		expectReads(t, conn, "ResourceExhausted", "user", "mallory", "padding", strings.Repeat("x", 1<<20))
		expectReads(t, conn, "0/ada/ada", "user", "ada", "padding", strings.Repeat("x", 1023<<10))
	})
}

// It follows "Reads of stock clients" in the comment of package interceptor.
func TestSessionAuthRejectsAReadBeforeItIsForwarded(t *testing.T) {
	run(t, func(t *testing.T) {
		var runs atomic.Int32
		count := func(context.Context) error {
			runs.Add(1)
			return nil
		}
		admit := replica.WithSessionAuth(func(ctx context.Context) error {
			_, err := authenticate(ctx)
			return err
		})
		c := newBareLedgers(t, withOptions(admit), understudytest.ServerOptions(checkThenAuthenticate(count)...))
		conn := c.DialStock("client", []int{1})

		expectReads(t, conn, "Unauthenticated", "user", "mallory")
		expect(t, fmt.Sprint(runs.Load(), " runs"), "0 runs")

		expectReads(t, conn, "0/ada/ada", "user", "ada")
		expect(t, fmt.Sprint(runs.Load(), " runs"), "2 runs")
	})
}
