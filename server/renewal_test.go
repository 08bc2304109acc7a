package server_test

import (
	"crypto/x509"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
)

func TestReplicaKeepsItsCertificateAfterAnUnusableRenewal(t *testing.T) {
	t.Parallel()
	d := newDeployment(t)
	c := d.config("a")
	c.ClientCA = filepath.Join(t.TempDir(), "clients.crt")
	check(t, os.WriteFile(c.ClientCA, d.ca.PEM, 0o600))
	d.create("counter")
	d.start(c)
	d.awaitReady(c)

	d.ca.IssueFrom(x509.Certificate{NotBefore: time.Now().Add(30 * time.Minute)}, c.TLS, "replica", "counter")
	wantTotal(t, d.dialStock(c.Listen, d.ca.Issue(t.TempDir(), "none", "app")), 1)

	// The refused renewal does not delay a change of the clients' CA.
	clients := testcert.NewCA(t)
	app := clients.Issue(t.TempDir(), "none", "app")
	check(t, os.WriteFile(filepath.Join(app, "ca.crt"), d.ca.PEM, 0o600))
	check(t, os.WriteFile(c.ClientCA, clients.PEM, 0o600))
	wantTotal(t, d.dialStock(c.Listen, app), 2)

	// A backup can join only if the peer port has kept the certificate too.
	b := d.config("b")
	d.start(b)
	d.awaitReady(b)
}

// The connection for nested calls opens the replica's directory again.
func TestNestedCallsKeepTheCertificateThatThePortsKeep(t *testing.T) {
	t.Parallel()
	d := newDeployment(t)
	c := d.config("a")
	d.create("counter")
	d.start(c)
	d.awaitReady(c)

	conn, err := c.Dial("counter")
	check(t, err)
	defer conn.Close()

	// A client would adopt this certificate, because its ca.crt need not have issued it.
	testcert.NewCA(t).Issue(c.TLS, "replica", "counter")
	check(t, os.WriteFile(filepath.Join(c.TLS, "ca.crt"), d.ca.PEM, 0o600))
	wantTotal(t, conn, 1)
}

func TestStatusReportsUnusableFiles(t *testing.T) {
	t.Parallel()
	ca := testcert.NewCA(t)
	serverOnly := x509.Certificate{ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}}
	for want, change := range map[string]func(server.Config) error{
		"incompatible key usage": func(c server.Config) error {
			ca.IssueFrom(serverOnly, c.TLS, "replica", "counter")
			return nil
		},
		"contains no PEM certificate": func(c server.Config) error { return os.WriteFile(c.ClientCA, nil, 0o600) },
		"would reject its own certificate": func(c server.Config) error {
			return os.WriteFile(c.ClientCA, testcert.NewCA(t).PEM, 0o600)
		},
	} {
		d := newDeployment(t)
		d.ca = ca
		c := d.config("a")
		c.ClientCA = filepath.Join(t.TempDir(), "clients.crt")
		check(t, os.WriteFile(c.ClientCA, ca.PEM, 0o600))

		// The hook runs after the checks of the start, and before the first periodic one.
		started := make(chan *replica.Replica, 1)
		hook := server.WithStartHook(func(r *replica.Replica, _ *grpc.Server) {
			if err := change(c); err != nil {
				t.Error(err)
			}
			started <- r
		})
		stop := d.start(c, hook, server.WithCallees(server.NewCallee("counter")))

		r := <-started
		poll(t, func() error {
			if got := fmt.Sprintf("%+v", r.Status().Certificate); !strings.Contains(got, want) {
				return fmt.Errorf("the certificate's status is %s, want %q", got, want)
			}
			return nil
		})
		check(t, get(c.Monitoring, "/metrics", http.StatusOK,
			`understudy_replica_certificate_unusable{understudy_group="counter",understudy_replica_name="a"} 1`))
		stop()
	}
}
