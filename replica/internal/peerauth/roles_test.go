package peerauth_test

import (
	"crypto/tls"
	"crypto/x509"
	"net/url"
	"path"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
)

func TestPeerRolesMapAndRevokeSPIFFEIDs(t *testing.T) {
	run(t, func(t *testing.T) {
		ca := newAuthority(year)
		config := func(host, role string) *tls.Config {
			return ca.config(&ca.root.Sign(x509.Certificate{DNSNames: []string{host}, NotAfter: time.Now().Add(year),
				URIs: []*url.URL{{Scheme: "spiffe", Host: "example.com", Path: "/" + role}}}).TLS)
		}
		var revoked atomic.Bool
		g := newGroup(t, 2, func(host string) *tls.Config { return config(host, "replica") },
			replica.WithPeerRoles(func(cert *x509.Certificate) replica.PeerRole {
				if len(cert.URIs) != 1 || revoked.Load() && cert.DNSNames[0] == "ada" {
					return ""
				}
				return replica.PeerRole(path.Base(cert.URIs[0].Path))
			}))
		const method = pb.Admin_Forget_FullMethodName
		for _, other := range []*tls.Config{ca.replicaConfig("eve"), config("eve", "root")} {
			if err := invoke(t, g.dialPeerPort(other), method); status.Code(err) != codes.PermissionDenied {
				t.Errorf("a caller without a role got %v", err)
			}
		}
		operator := g.dialPeerPort(config("ada", "operator"))
		if err := invoke(t, operator, method); status.Code(err) != codes.NotFound { // the request names no group
			t.Errorf("the operator got %v", err)
		}
		if len(g.log.lines("admin call started", "spiffe://example.com/operator")) != 1 {
			t.Errorf("the log lacks the SPIFFE ID:\n%s", g.log.lines())
		}
		revoked.Store(true)
		time.Sleep(time.Minute + time.Second)
		if err := invoke(t, operator, method); status.Code(err) != codes.PermissionDenied {
			t.Errorf("after its revocation, the operator got %v", err)
		}
	})
}

func TestReplicaWarnsBeforeItsCertificateExpires(t *testing.T) {
	run(t, func(t *testing.T) {
		const caLifetime, lifetime, warning = 12 * time.Minute, 7 * time.Minute, "expires soon"
		start := time.Now()
		ca := newAuthority(caLifetime)
		var cert atomic.Pointer[tls.Certificate]
		cert.Store(ca.issue("replica0", lifetime, replicaUnit))
		g := newGroup(t, 1, func(string) *tls.Config { return ca.renewing(cert.Load) })
		check := func(at, notAfter time.Duration, expiring bool, warnings int) {
			t.Helper()
			time.Sleep(time.Until(start.Add(at + time.Second)))
			got := g.Replica(0).Status().Certificate
			if got == nil || !got.NotAfter.Equal(start.Add(notAfter)) || got.Expiring != expiring {
				t.Errorf("after %v, the status is %+v; want %v and %v", at, got, start.Add(notAfter), expiring)
			}
			if got := g.log.lines(warning); len(got) != warnings {
				t.Errorf("after %v, the warnings are %q; want %d", at, got, warnings)
			}
		}
		check(5*time.Minute, lifetime, false, 0)
		check(6*time.Minute, lifetime, true, 1)
		cert.Store(ca.issue("replica0", year, replicaUnit))
		check(7*time.Minute, caLifetime, false, 1)
		check(11*time.Minute, caLifetime, true, 2)
	})
}

func TestStatusShowsAnUnusableCertificateUntilItIsReplaced(t *testing.T) {
	run(t, func(t *testing.T) {
		ca := newAuthority(year)
		var cert atomic.Pointer[tls.Certificate]
		cert.Store(ca.issue("replica0", year, replicaUnit))
		g := newGroup(t, 1, func(string) *tls.Config { return ca.renewing(cert.Load) })

		cert.Store(ca.issue("replica0", year, observerUnit))
		time.Sleep(time.Minute + time.Second)
		if got := g.Replica(0).Status().Certificate; !strings.Contains(got.Error, "lacks the role replica") {
			t.Errorf("with an observer's certificate, the status is %+v", got)
		}

		cert.Store(ca.issue("replica0", year, replicaUnit))
		time.Sleep(time.Minute)
		if got := g.Replica(0).Status().Certificate; got.Error != "" {
			t.Errorf("after the repair, the status is %+v", got)
		}
	})
}

func TestHandshakeThatTimesOutIsNoVerdictOnTheCertificate(t *testing.T) {
	run(t, func(t *testing.T) {
		ca := newAuthority(year)
		cert := ca.issue("replica0", year, replicaUnit)
		var isStarved atomic.Bool
		g := newGroup(t, 1, func(string) *tls.Config {
			return ca.renewing(func() *tls.Certificate {
				if isStarved.Load() {
					time.Sleep(6 * time.Second)
				}
				return cert
			})
		})

		isStarved.Store(true)
		time.Sleep(90 * time.Second)
		if got := g.Replica(0).Status().Certificate; got.Error != "" {
			t.Errorf("the status is %+v", got)
		}
	})
}
