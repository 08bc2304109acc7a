package server_test

import (
	"context"
	"crypto/tls"
	"io"
	"net"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
	"github.com/understudy-rpc/understudy/server/client"
	"github.com/understudy-rpc/understudy/transport"
)

// listenAsEtcd returns a listener that stands in for etcd.
func listenAsEtcd(t *testing.T) net.Listener {
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	t.Cleanup(func() { _ = lis.Close() }) // nothing was written
	return lis
}

// wantTLS checks that the next connection to lis begins with a TLS handshake.
func wantTLS(t *testing.T, lis net.Listener) {
	t.Helper()
	conn, err := lis.Accept()
	check(t, err)
	defer conn.Close()

	const handshakeRecord = 22
	first := make([]byte, 1)
	_, err = io.ReadFull(conn, first)
	check(t, err)
	if first[0] != handshakeRecord {
		t.Errorf("the connection to etcd begins with %q, want a TLS handshake", first)
	}
}

func TestReplicaKeepsTheEtcdCredentialsOfAnOption(t *testing.T) {
	t.Parallel()
	etcd := listenAsEtcd(t)
	c := newDeployment(t).config("a")
	c.Store = nil
	c.Etcd = etcd.Addr().String()

	ctx, cancel := context.WithCancel(t.Context())
	stopped := make(chan error, 1)
	withTLS := server.WithReplicaOptions(replica.WithEtcd(new(tls.Config), "", ""))
	go func() {
		stopped <- runCounter(ctx, c, register, withTLS)
		_ = etcd.Close() // in case Run has failed before it connected
	}()

	wantTLS(t, etcd)
	cancel()
	if err := <-stopped; err != nil { // etcd has never answered
		t.Log(err)
	}
}

func TestClientKeepsTheEtcdCredentialsOfAnOption(t *testing.T) {
	t.Parallel()
	etcd := listenAsEtcd(t)
	c := client.Config{Etcd: etcd.Addr().String(), Insecure: true}

	conn, err := c.Dial("counter", client.WithTransportOptions(transport.WithEtcd(new(tls.Config), "", "")))
	check(t, err)
	defer conn.Close()
	conn.Connect()
	wantTLS(t, etcd)
}

// The caller's connection settings take effect, but its credentials do not.
func TestClientAppliesConnectionSettings(t *testing.T) {
	t.Parallel()
	lis := listenAsEtcd(t) // stands in for a seed
	timeouts := make(chan time.Duration, 1)
	dial := func(ctx context.Context, addr string) (net.Conn, error) {
		deadline, _ := ctx.Deadline()
		select {
		case timeouts <- time.Until(deadline):
		default:
		}
		return new(net.Dialer).DialContext(ctx, "tcp", addr)
	}

	c := client.Config{Seeds: lis.Addr().String(), Insecure: true}
	conn, err := c.Dial("counter", client.WithDialOptions(grpc.WithContextDialer(dial),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: backoff.DefaultConfig, MinConnectTimeout: time.Hour}),
		grpc.WithTransportCredentials(credentials.NewTLS(nil))))
	check(t, err)
	defer conn.Close()
	conn.Connect()

	if got := <-timeouts; got < time.Minute {
		t.Errorf("an attempt to connect has %v, want an hour", got)
	}

	accepted, err := lis.Accept()
	check(t, err)
	defer accepted.Close()
	preface := make([]byte, 3)
	_, err = io.ReadFull(accepted, preface)
	check(t, err)
	if string(preface) != "PRI" {
		t.Errorf("the connection begins with %q, want HTTP/2 in plaintext", preface)
	}
}
