package grpcprobe

import (
	"context"
	"slices"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

func TestProbesMatchLinkedGRPC(t *testing.T) {
	t.Parallel()
	p := Prober{Warn: func(msg string, args ...any) { t.Error(msg, args) }}
	s := grpc.NewServer(grpc.MaxConcurrentStreams(1), grpc.MaxSendMsgSize(2), grpc.MaxRecvMsgSize(3),
		grpc.MaxHeaderListSize(4))
	defer s.Stop()
	if got, want := p.ServerLimits(s), (Limits{1, 2, 3, 4}); got != want {
		t.Errorf("ServerLimits = %v, want %v", got, want)
	}

	if got := p.ServerTransport(s); got.Obstacle != "" {
		t.Errorf("ServerTransport = %v, want no obstacle", got)
	}

	var got []bool
	probe := func(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn,
		next grpc.UnaryInvoker, _ ...grpc.CallOption,
	) error {
		got = append(got, p.IsFinalInvoker(next))
		if len(got) == 3 {
			return nil
		}
		return next(ctx, method, req, reply, conn)
	}
	conn, err := grpc.NewClient("passthrough:///unused", grpc.WithChainUnaryInterceptor(probe, probe, probe),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close() }()
	if got := p.ClientTransport(conn, 1); got.Obstacle != "" {
		t.Errorf("ClientTransport = %v, want no obstacle", got)
	}
	if err := conn.Invoke(t.Context(), "/a/b", nil, nil); err != nil || !slices.Equal(got, []bool{false, false, true}) {
		t.Errorf("IsFinalInvoker along the chain = %v, %v; want true for the last only", got, err)
	}
}

func TestFailedProbeWarnsOnce(t *testing.T) {
	t.Parallel()
	for name, fails := range map[string]func(*Prober) bool{
		"invoker":   func(p *Prober) bool { return !p.isFinal("google.golang.org/grpc.renamed") },
		"transport": func(p *Prober) bool { return p.transport(new(grpc.Server), "opts.renamed").Obstacle != "" },
		"option":    func(p *Prober) bool { return p.option(new(grpc.Server), "renamed") == Unknown },
	} {
		warnings := 0
		p := &Prober{Warn: func(string, ...any) { warnings++ }}
		for range 2 {
			if failed := fails(p); !failed || warnings != 1 {
				t.Errorf("%s: failed = %v with %d warnings, want true with 1", name, failed, warnings)
			}
		}
	}
}
