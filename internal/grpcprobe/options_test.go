package grpcprobe

import (
	"context"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/tap"
)

func TestForcedCodecIsFound(t *testing.T) {
	t.Parallel()
	p := newProber(t)
	if got := p.ForcedCodec(newServer(t)); got != nil {
		t.Errorf("ForcedCodec without the option = %v, want nil", got)
	}

	codec := encoding.GetCodecV2("proto")
	if got := p.ForcedCodec(newServer(t, grpc.ForceServerCodecV2(codec))); got != codec {
		t.Errorf("ForcedCodec = %v, want %v", got, codec)
	}
}

// A trace records the names of the interceptors that have run.
type trace struct{ names string }

func (tr *trace) unary(name string) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		tr.names += name
		return next(ctx, req)
	}
}

func (tr *trace) stream(name string) grpc.StreamServerInterceptor {
	return func(srv any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
		tr.names += name
		return next(srv, stream)
	}
}

func TestInterceptorsAreTheWholeChains(t *testing.T) {
	t.Parallel()
	var tr trace
	unary, stream := newProber(t).Interceptors(newServer(t,
		grpc.UnaryInterceptor(tr.unary("a")), grpc.ChainUnaryInterceptor(tr.unary("b"), tr.unary("c")),
		grpc.StreamInterceptor(tr.stream("d")), grpc.ChainStreamInterceptor(tr.stream("e"), tr.stream("f"))))
	if unary == nil || stream == nil {
		t.Fatal("a chain is missing")
	}

	_, err := unary(t.Context(), nil, nil, func(_ context.Context, req any) (any, error) { return req, nil })
	check(t, err)
	check(t, stream(nil, nil, nil, func(any, grpc.ServerStream) error { return nil }))
	if tr.names != "abcdef" {
		t.Errorf("the chains ran %q, want abcdef", tr.names)
	}
}

func TestServerRunsTheWrappedChain(t *testing.T) {
	t.Parallel()
	var tr trace
	own := tr.stream("c")
	s := newServer(t, grpc.StreamInterceptor(tr.stream("b")), grpc.ChainStreamInterceptor(own),
		echoAfter(func(grpc.ServerStream) {
			if tr.names != "abc" {
				t.Errorf("the server ran %q, want abc", tr.names)
			}
		}))

	WrapStreamInterceptors(s, own, func(chain grpc.StreamServerInterceptor) grpc.StreamServerInterceptor {
		return func(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			tr.names += "a"
			return chain(srv, stream, info, next)
		}
	})
	check(t, call(t, s))
}

func TestServerTransportFindsEachOption(t *testing.T) {
	t.Parallel()
	admit := func(ctx context.Context, _ *tap.Info) (context.Context, error) { return ctx, nil }
	for want, option := range map[string]grpc.ServerOption{
		"":            grpc.EmptyServerOption{},
		"inTapHandle": grpc.InTapHandle(admit),
		"cp":          grpc.RPCCompressor(grpc.NewGZIPCompressor()), //nolint:staticcheck // deprecated, but it works
	} {
		got := newProber(t).ServerTransport(newServer(t, option, grpc.StatsHandler(tagger{})))
		if got.Obstacle != want || len(got.Stats) != 1 {
			t.Errorf("ServerTransport = %+v, want one stats handler and the obstacle %q", got, want)
		}
	}
}

// token is a credential for connections that make no call.
type token struct{ credentials.PerRPCCredentials }

func (token) RequireTransportSecurity() bool { return false }

type tokenBundle struct{ credentials.Bundle }

func (tokenBundle) PerRPCCredentials() credentials.PerRPCCredentials { return token{} }

func TestClientTransportFindsEachOption(t *testing.T) {
	t.Parallel()
	compressor := grpc.WithCompressor(grpc.NewGZIPCompressor()) //nolint:staticcheck // deprecated, but it works
	for want, option := range map[string]grpc.DialOption{
		"":                  grpc.WithMaxHeaderListSize(2),
		"compressorV0":      compressor,
		"MaxHeaderListSize": grpc.WithMaxHeaderListSize(1),
	} {
		got := newProber(t).ClientTransport(newClient(t, option, grpc.WithStatsHandler(tagger{})), 2)
		if got.Obstacle != want || len(got.Stats) != 1 {
			t.Errorf("ClientTransport = %+v, want one stats handler and the obstacle %q", got, want)
		}
	}
}

func TestClientTransportFindsCredentials(t *testing.T) {
	t.Parallel()
	for name, option := range map[string]grpc.DialOption{
		"option": grpc.WithPerRPCCredentials(token{}),
		"bundle": grpc.WithCredentialsBundle(tokenBundle{insecure.NewBundle()}),
	} {
		got := newProber(t).ClientTransport(newClient(t, option), 2)
		if got.Obstacle != "" || len(got.Credentials) != 1 {
			t.Errorf("%s: ClientTransport = %+v, want one credential and no obstacle", name, got)
		}
	}
}

func TestResolverFindsItsClientConn(t *testing.T) {
	t.Parallel()
	found := make(chan *grpc.ClientConn, 1)
	r := manual.NewBuilderWithScheme("passthrough")
	r.BuildCallback = func(_ resolver.Target, conn resolver.ClientConn, _ resolver.BuildOptions) {
		found <- newProber(t).ClientConn(conn)
	}

	conn := newClient(t, grpc.WithResolvers(r))
	conn.Connect()
	if got := <-found; got != conn {
		t.Errorf("ClientConn = %p, want %p", got, conn)
	}
}
