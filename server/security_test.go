package server

import (
	"crypto/x509"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
	"github.com/understudy-rpc/understudy/server/client"
	"github.com/understudy-rpc/understudy/server/internal/settings"
)

func TestPeerCredentialsReportARefusedRenewalForEtcd(t *testing.T) {
	ca := testcert.NewCA(t)
	c := Config{Service: "counter", Config: client.Config{
		TLS: ca.Issue(t.TempDir(), "replica", "counter"), Etcd: "e:2379", EtcdTLS: ca.Issue(t.TempDir(), "none", "app"),
	}}
	creds, err := c.loadCredentials()
	if err != nil {
		t.Fatal(err)
	}
	location, err := settings.Common(c.Config).Locate(c.Service, nil)
	if err != nil {
		t.Fatal(err)
	}
	reporter := c.acceptPeers(creds, location.Certificates, new(options)).(reportingCredentials)

	ca.IssueFrom(x509.Certificate{NotAfter: time.Now().Add(-time.Second)}, c.EtcdTLS, "none", "app")
	if err := reporter.ReloadError(); !strings.Contains(fmt.Sprint(err), "-etcd-tls: still using the previous files") {
		t.Errorf("after an expired renewal, ReloadError = %v", err)
	}

	ca.Issue(c.EtcdTLS, "none", "app")
	if err := reporter.ReloadError(); err != nil {
		t.Errorf("after a valid renewal, ReloadError = %v", err)
	}
}
