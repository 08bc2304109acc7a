package dial

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
)

// newTLSConfigs returns the configurations of a server, and of a client that has no certificate.
func newTLSConfigs() (server, client *tls.Config) {
	cert := testcert.SelfSigned(testcert.Template("replica", "replica"))
	server = &tls.Config{Certificates: []tls.Certificate{cert.TLS}, NextProtos: []string{"h2"}}
	return server, &tls.Config{RootCAs: cert.Pool(), ServerName: "replica"}
}

func mustSucceed(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// serveOnce makes one handshake and closes the connection. It then closes the channel closed.
func serveOnce(t *testing.T, config *tls.Config) (addr string, closed <-chan struct{}) {
	lis, err := tls.Listen("tcp", "127.0.0.1:0", config)
	mustSucceed(t, err)
	t.Cleanup(func() { _ = lis.Close() })

	done := make(chan struct{})
	go func() {
		defer close(done)
		conn, err := lis.Accept()
		if err != nil {
			return
		}
		_ = conn.(*tls.Conn).Handshake() // fails if the server rejects the client
		_ = conn.Close()
	}()
	return lis.Addr().String(), done
}

// lateCredentials returns a connection only after the server has closed it, as a busy client does.
type lateCredentials struct {
	credentials.TransportCredentials
	closed <-chan struct{}
}

func (c lateCredentials) ClientHandshake(
	ctx context.Context, authority string, dialed net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := c.TransportCredentials.ClientHandshake(ctx, authority, dialed)
	<-c.closed
	return conn, info, err
}

func TestLateClientLearnsThatItsCertificateIsRejected(t *testing.T) {
	server, client := newTLSConfigs()
	server.ClientAuth = tls.RequireAnyClientCert
	addr, closed := serveOnce(t, server)

	creds := ReportAlerts(lateCredentials{credentials.NewTLS(client), closed})
	conn, err := grpc.NewClient(addr, grpc.WithTransportCredentials(creds))
	mustSucceed(t, err)
	defer conn.Close()

	_, err = grpc_health_v1.NewHealthClient(conn).Check(t.Context(), nil)
	if err == nil || !strings.Contains(err.Error(), "tls: certificate required") {
		t.Errorf("Check() = %v, want the server's alert", err)
	}
}

// connectLate returns a connection that the server has accepted and closed. ctx is the attempt's.
func connectLate(ctx context.Context, t *testing.T) net.Conn {
	server, client := newTLSConfigs()
	addr, closed := serveOnce(t, server)
	dialed, err := net.Dial("tcp", addr)
	mustSucceed(t, err)
	t.Cleanup(func() { _ = dialed.Close() })

	creds := ReportAlerts(lateCredentials{credentials.NewTLS(client), closed})
	conn, _, err := creds.ClientHandshake(ctx, "replica", dialed)
	mustSucceed(t, err)
	return conn
}

// wantWriteError writes until the server's reset has arrived, and expects the error of the write.
func wantWriteError(t *testing.T, conn net.Conn) {
	t.Helper()
	var err error
	for err == nil {
		_, err = io.WriteString(conn, "request")
	}

	if op, ok := errors.AsType[*net.OpError](err); !ok || op.Op != "write" {
		t.Errorf("Write() = %v, want the error of the write", err)
	}
}

func TestFailedWriteKeepsItsErrorWithoutAnAlert(t *testing.T) {
	conn := connectLate(t.Context(), t)
	if _, err := conn.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
		t.Fatalf("Read() = %v, want EOF", err)
	}
	wantWriteError(t, conn)
}

func TestFailedWriteWaitsForAReadOnlyDuringTheAttempt(t *testing.T) {
	ctx, endAttempt := context.WithCancel(t.Context())
	conn := connectLate(ctx, t)
	endAttempt()
	wantWriteError(t, conn)
}
