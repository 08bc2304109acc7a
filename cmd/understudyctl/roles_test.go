package main

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/understudy-rpc/understudy/replica"
)

// serveWithUnit starts a TLS server without services, and returns its address and the flags with
// which understudyctl trusts it.
func serveWithUnit(t *testing.T, unit string) (addr, flags string) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	public, key, err := ed25519.GenerateKey(nil)
	check(err)
	template := &x509.Certificate{Subject: pkix.Name{OrganizationalUnit: []string{unit}},
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, NotAfter: time.Now().Add(time.Hour)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, key)
	check(err)
	ca := filepath.Join(t.TempDir(), "ca.crt")
	check(os.WriteFile(ca, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), 0o600))
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	check(err)
	cert := &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}
	s := grpc.NewServer(grpc.Creds(credentials.NewServerTLSFromCert(cert)))
	go func() { _ = s.Serve(lis) }()
	t.Cleanup(s.Stop)
	return lis.Addr().String(), "--tls=" + filepath.Dir(ca)
}

func TestCommandsRejectAServerWithAnotherRole(t *testing.T) {
	for unit, want := range map[string]string{
		"understudy-observer": "has the role observer",
		"understudy-operator": "has the role operator",
		"understudy-replica":  "unknown service",
		"mapped by an option": "unknown service",
	} {
		addr, flags := serveWithUnit(t, unit)
		if _, out, errOut := ctl("status", "test", "--address", addr, flags); !strings.Contains(out+errOut, want) {
			t.Errorf("%s: got %q, want %q", unit, out+errOut, want)
		}
	}
}

func TestStatusNotesLiveReads(t *testing.T) {
	status := &replica.Status{LiveReads: replica.LiveReadStatus{Open: 5, Queued: 2}}
	s := groupStatus{Replicas: []replicaStatus{{Name: "a", Status: status}, {Name: "b", Status: new(replica.Status)}}}
	if n := s.notices(); len(n) != 1 || !strings.Contains(n[0].Text, "a serves 5 live reads, of which 2 wait") {
		t.Errorf("got the notes %q, want one about the live reads", n)
	}
}

func TestStatusNotesAnExpiringCertificate(t *testing.T) {
	certificate := &replica.CertificateStatus{NotAfter: time.Date(2030, 1, 2, 0, 0, 0, 0, time.UTC), Expiring: true}
	s := groupStatus{Replicas: []replicaStatus{{Name: "a", Status: &replica.Status{Certificate: certificate}}}}
	if n := s.notices(); len(n) != 1 || !strings.Contains(n[0].Text, "expires at 2030-01-02") {
		t.Errorf("got the notes %q, want one about the certificate", n)
	}
}
