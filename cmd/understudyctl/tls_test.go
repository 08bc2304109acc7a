//go:build !noetcd

package main

import (
	"context"
	"crypto/tls"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	grpchealth "google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/reflection"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
	"github.com/understudy-rpc/understudy/replica"
)

// selfSigned returns a configuration for mutual TLS in which all sides use one replica certificate,
// and the directory with its files.
func selfSigned(t *testing.T) (_ *tls.Config, dir string) {
	dir = t.TempDir()
	must(t, testcert.SelfSigned(testcert.Template("replica", "shop", "127.0.0.1")).WriteDir(dir))
	config, err := loadTLS(dir)
	must(t, err)
	config.ClientAuth = tls.RequireAndVerifyClientCert
	config.ClientCAs = config.RootCAs
	return config, dir
}

func withPeerTLS(t *testing.T, creds credentials.TransportCredentials) replica.Option {
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	return replica.WithPeerListener(lis, creds, creds)
}

type emptyCaller struct {
	grpc_testing.UnimplementedTestServiceServer
}

func (emptyCaller) EmptyCall(_ context.Context, in *grpc_testing.Empty) (*grpc_testing.Empty, error) {
	return in, nil
}

// Each command has a timeout of an hour, so the test hangs if one of them retries.
func TestCallNeedsOnlyAClientCertificateAndFailsAtOnceWithout(t *testing.T) {
	t.Parallel()
	etcd, stop, err := startEtcd(t.Context(), "127.0.0.1:0", t.TempDir())
	must(t, err)
	t.Cleanup(stop)
	want := func(code int, pattern, line string) {
		t.Helper()
		wantOutput(t, code, pattern, append(strings.Fields(line), "--etcd", etcd, "--timeout", "1h")...)
	}
	peers, peerDir := selfSigned(t)
	clients, clientDir := selfSigned(t)
	r, err := replica.New(t.Context(), "etcd://"+etcd+"/shop", replica.Tables(items), replica.WithName("r"),
		replica.WithDeterministic(), withPeerTLS(t, credentials.NewTLS(peers)),
		replica.WithLogger(slog.New(slog.DiscardHandler)))
	must(t, err)
	s := grpc.NewServer(append(interceptor.ServerOptions(r), grpc.Creds(credentials.NewTLS(clients)))...)
	desc := grpc_testing.TestService_ServiceDesc
	desc.Streams = nil // they would need method options
	r.Registrar(s).RegisterService(&desc, emptyCaller{})
	healthpb.RegisterHealthServer(s, grpchealth.NewServer())
	reflection.Register(s)
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	go func() { _ = r.Serve(context.Background(), s, lis) }()
	t.Cleanup(func() { _ = r.Stop(context.Background()) })
	must(t, r.Ready(t.Context()))

	want(exitOK, `^{}\n$`, "call shop EmptyCall --tls "+clientDir)
	want(exitFailed, `one of the methods /grpc.testing.TestService/EmptyCall`, "call shop Watch --tls "+clientDir)
	want(exitFailed, `r at \S+ requires TLS; set --tls or UNDERSTUDY_TLS`, "call shop EmptyCall")
	want(exitFailed, `r at \S+ requires TLS; set --tls or UNDERSTUDY_TLS`, "tables shop")
	want(exitFailed, `x509: .*; check the certificates in --tls`, "call shop EmptyCall --tls "+peerDir)
	want(exitFailed, `x509: .*; check the certificates in --tls`, "tables shop --tls "+clientDir)
	must(t, os.Remove(filepath.Join(peerDir, "tls.key")))
	want(exitUsage, `--tls: load .*tls.key`, "tables shop --tls "+peerDir)
	must(t, os.Remove(filepath.Join(peerDir, "tls.crt")))
	want(exitFailed, `certificate required.*; check the certificates in --tls`, "tables shop --tls "+peerDir)
}

func TestCallWithTLSFailsAtOnceIfTheReplicaHasNone(t *testing.T) {
	t.Parallel()
	etcd, stop, err := startEtcd(t.Context(), "127.0.0.1:0", t.TempDir())
	must(t, err)
	t.Cleanup(stop)
	startShop(t, etcd)
	_, dir := selfSigned(t)
	wantOutput(t, exitFailed, "does not use TLS; remove --tls", "call", "shop", "Count", "--tls", dir, "--etcd", etcd,
		"--timeout", "1h")
}

// A crashing replica drops a plaintext connection just as a TLS server does.
func TestDroppedConnectionIsNoTLSMismatch(t *testing.T) {
	t.Parallel()
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	defer lis.Close()
	go func() {
		if conn, err := lis.Accept(); err == nil {
			_ = conn.Close()
		}
	}()
	g := &group{cluster: cluster{globalFlags: new(globalFlags)}, name: "shop"}
	dropped := status.Error(codes.Unavailable, "error reading server preface: EOF")
	if err := g.checkTLSMismatch(t.Context(), election.Replica{}, lis.Addr().String(), dropped); err != nil {
		t.Error(err)
	}
}
