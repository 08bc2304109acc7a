package certs

import (
	"crypto/tls"
	"errors"
	"net"
	"os"
	"path/filepath"
	"testing"

	"google.golang.org/grpc/credentials"

	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
)

func open(t *testing.T, dir string) *Source {
	t.Helper()
	s, err := Open(dir, "")
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// handshake connects client to server with mutual TLS.
func handshake(t *testing.T, client credentials.TransportCredentials, authority string, server *Source) error {
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer lis.Close()
	accepted := make(chan error)
	go func() {
		conn, err := lis.Accept()
		if err == nil {
			defer conn.Close()
			_, _, err = server.ServerCredentials(server, tls.RequireAndVerifyClientCert, nil).ServerHandshake(conn)
		}
		accepted <- err
	}()
	conn, err := net.Dial("tcp", lis.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	_, _, err = client.ClientHandshake(t.Context(), authority, conn)
	return errors.Join(err, <-accepted)
}

func TestCertificatesAndCAsAreReloaded(t *testing.T) {
	for name, credentialsOf := range map[string]func(*Source) credentials.TransportCredentials{
		"gRPC": func(s *Source) credentials.TransportCredentials { return s.ClientCredentials("bank") },
		"etcd": func(s *Source) credentials.TransportCredentials { return credentials.NewTLS(s.ClientConfig(nil)) },
	} {
		old := testcert.NewCA(t)
		next := testcert.NewCA(t)
		serverDir := old.Issue(t.TempDir(), "replica", "bank")
		clientDir := old.Issue(t.TempDir(), "none", "app")
		server := open(t, serverDir)
		server.ExpectReplica("bank")
		client := credentialsOf(open(t, clientDir))
		write := func(dir, file string, content []byte) {
			if err := os.WriteFile(filepath.Join(dir, file), content, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		for _, step := range []struct {
			what   string
			change func()
			ok     bool
		}{
			{"nothing changes", func() {}, true},
			{"the server's key is truncated", func() { write(serverDir, "tls.key", nil) }, true},
			{"the server trusts only a new CA", func() { next.Issue(serverDir, "replica", "bank") }, false},
			{"the client follows", func() { next.Issue(clientDir, "none", "app") }, true},
			{"the client's files vanish", func() { _ = os.Rename(clientDir, clientDir+".old") }, true},
			{"the client trusts only the old CA", func() {
				_ = os.Rename(clientDir+".old", clientDir)
				write(clientDir, "ca.crt", old.PEM)
			}, false},
			{"the client trusts both", func() { write(clientDir, "ca.crt", append(old.PEM, next.PEM...)) }, true},
			{"the server refuses CAs that reject itself", func() { write(serverDir, "ca.crt", old.PEM) }, true},
			{"the server returns to the old CA", func() { old.Issue(serverDir, "replica", "bank") }, false},
		} {
			step.change()
			if err := handshake(t, client, "bank:1", server); (err == nil) != step.ok {
				t.Errorf("%s: %s: handshake = %v, want success %v", name, step.what, err, step.ok)
			}
		}
	}
}

func TestServerNameIsVerified(t *testing.T) {
	ca := testcert.NewCA(t)
	client := open(t, ca.Issue(t.TempDir(), "none", "app"))
	etcd := func(hosts ...string) credentials.TransportCredentials {
		return credentials.NewTLS(client.ClientConfig(hosts))
	}
	for _, c := range []struct {
		client           credentials.TransportCredentials
		dialed, certName string
		ok               bool
	}{
		{client.ClientCredentials("bank"), "10.0.0.1:1", "bank", true},
		{client.ClientCredentials("bank"), "10.0.0.1:1", "10.0.0.1", false},
		{etcd("e1", "e2"), "e1:1", "e1", true},
		{etcd("e1", "e2"), "e1:1", "e2", false},
		{etcd("10.0.0.1"), "10.0.0.1:1", "10.0.0.1", true},
		{etcd("10.0.0.1", ""), "10.0.0.1:1", "10.0.0.2", false},
	} {
		err := handshake(t, c.client, c.dialed, open(t, ca.Issue(t.TempDir(), "replica", c.certName)))
		if (err == nil) != c.ok {
			t.Errorf("dial %s with a certificate for %s: %v, want success %v", c.dialed, c.certName, err, c.ok)
		}
	}
}
