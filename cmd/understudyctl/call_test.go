package main

import (
	"context"
	"log/slog"
	"net"
	"slices"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/reflection"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/replica"
)

// serveWithoutEtcd starts the only replica of the service shop, and returns its address for
// clients.
func serveWithoutEtcd(t *testing.T, opts ...replica.Option) string {
	t.Helper()
	r, err := replica.New(t.Context(), "shop", replica.Tables(items), append(opts,
		replica.WithStore(memory.NewStore()), replica.WithName("r"), replica.WithDeterministic(),
		replica.WithLogger(slog.New(slog.DiscardHandler)))...)
	must(t, err)
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	r.Registrar(s).RegisterService(&shopDesc, struct{}{})
	reflection.Register(s)

	lis, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	go func() { _ = r.Serve(context.Background(), s, lis) }()
	t.Cleanup(func() { _ = r.Stop(context.Background()) })
	must(t, r.Ready(t.Context()))
	return lis.Addr().String()
}

func TestCallWithSeedsNeedsNoStore(t *testing.T) {
	t.Parallel()
	addr := serveWithoutEtcd(t)
	want := func(code int, pattern string, flags ...string) {
		t.Helper()
		args := []string{"call", "shop", "Add", `{"name":"a"}`, "--timeout", "1m"}
		wantOutput(t, code, pattern, append(args, flags...)...)
	}
	const stopped = "127.0.0.1:1"
	want(exitOK, `^{"name":"a"}`, "--seeds", stopped+","+addr)
	want(exitFailed, "at 127.0.0.1:1: .*refused", "--seeds", stopped)
	want(exitFailed, "a certificate is required", "--seeds", "192.0.2.1:1")
	want(exitUsage, "--seeds excludes --etcd", "--seeds", stopped, "--etcd", stopped)

	// The message of a timeout would also name the group, but has another code.
	wantOutput(t, exitFailed, `FailedPrecondition: .*belongs to group "shop"`,
		"call", "shpo", "Add", "--timeout", "1m", "--seeds", addr)
}

func TestCallSendsItsTokenOnTheSessionStream(t *testing.T) {
	t.Parallel()
	addr := serveWithoutEtcd(t, replica.WithSessionAuth(func(ctx context.Context) error {
		if !slices.Equal(metadata.ValueFromIncomingContext(ctx, "authorization"), []string{"Bearer x"}) {
			return status.Error(codes.Unauthenticated, "no token")
		}
		return nil
	}))

	wantOutput(t, exitOK, `^{"name":"a"}`, "call", "shop", "Add", `{"name":"a"}`, "--timeout", "1m", "--seeds", addr,
		"--header", "authorization=Bearer x")
}
