package replica_test

import (
	"context"
	"net"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/replica"
)

func TestReachableReplicaWithInterceptorsMustChooseACheckOfSessions(t *testing.T) {
	const local, remote = "127.0.0.1", "192.0.2.1"
	unary := grpc.ChainUnaryInterceptor(
		func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			return next(ctx, req)
		})
	stream := grpc.ChainStreamInterceptor(
		func(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			return next(srv, ss)
		})
	with := func(opts ...replica.Option) []replica.Option { return opts }
	check := replica.WithSessionAuth(func(context.Context) error { return nil })

	for name, tt := range map[string]struct {
		ip        string
		own       grpc.ServerOption
		opts      []replica.Option
		isRefused bool
	}{
		"unary interceptor":  {remote, unary, nil, true},
		"stream interceptor": {remote, stream, nil, true},
		"sidecar":            {local, unary, with(replica.WithAdvertiseAddr("a.example:1")), true},
		"no interceptor":     {remote, grpc.EmptyServerOption{}, nil, false},
		"loopback":           {local, unary, nil, false},
		"WithSessionAuth":    {remote, unary, with(check), false},
		"WithoutSessionAuth": {remote, unary, with(replica.WithoutSessionAuth()), false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				listen := func() net.Listener { return listenerAt{bufconn.Listen(1), tt.ip} }
				r, err := replica.New(t.Context(), "etcd:///test", replica.Stateless(), append(tt.opts,
					replica.WithName("a"), replica.WithoutContextValues(), replica.WithStore(memory.NewStore()),
					replica.WithLogger(verbose), replica.WithInsecurePeers(),
					replica.WithPeerListener(listen(), nil, nil))...)
				if err != nil {
					t.Fatal(err)
				}
				s := grpc.NewServer(append(interceptor.ServerOptions(r), tt.own)...)
				defer s.Stop()
				r.Registrar(s).RegisterService(&recorderDesc, &recorder{})

				served := make(chan error, 1)
				go func() { served <- r.Serve(t.Context(), s, listen()) }()
				err = r.Ready(t.Context())
				_ = r.Stop(t.Context()) // Serve reports a refusal
				serveErr := <-served

				if (err != nil) != tt.isRefused {
					t.Errorf("Ready has returned %v, and Serve %v", err, serveErr)
				}
				if tt.isRefused {
					wantErrorContains(t, "Serve", serveErr, "replica.WithSessionAuth", "replica.WithoutSessionAuth()")
				}
			})
		})
	}
}
