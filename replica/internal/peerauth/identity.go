package peerauth

import (
	"cmp"
	"crypto/x509"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/credentials"

	"github.com/understudy-rpc/understudy/internal/logs"
)

// A Role converts to replica.PeerRole, which documents the values.
type Role string

// The roles. Any other value grants nothing.
const (
	Observer Role = "observer"
	Operator Role = "operator"
	Replica  Role = "replica"
)

// roles is ordered so that each role includes the earlier ones.
var roles = []Role{Observer, Operator, Replica}

func (r Role) includes(required Role) bool {
	return slices.Index(roles, r) >= slices.Index(roles, required)
}

// RoleFromUnit returns the least role that an organizational unit of cert names, or "".
func RoleFromUnit(cert *x509.Certificate) Role {
	for _, r := range roles {
		if slices.Contains(cert.Subject.OrganizationalUnit, "understudy-"+string(r)) {
			return r
		}
	}
	return ""
}

// An identity describes the other end of a connection.
type identity struct {
	cert *x509.Certificate // verified; nil if the identity is anonymous
	name string
	addr string
	role Role
	validity
}

func (id identity) isAnonymous() bool { return id.cert == nil }

// identify returns the identity that a handshake has proved. It ignores a certificate that was
// presented but not verified, because anyone can make one.
func (g *Guard) identify(info credentials.AuthInfo, addr string) identity {
	id := identity{addr: addr}
	tlsInfo, _ := info.(credentials.TLSInfo)
	for _, chain := range tlsInfo.State.VerifiedChains {
		if v := validityOf(chain); v.notAfter.After(id.notAfter) {
			id.cert = chain[0]
			id.name = nameOf(chain[0])
			id.validity = v
		}
	}
	id.role = g.roleOf(id.cert)
	return id
}

// roleOf returns the role of a verified certificate, or of an anonymous identity if cert is nil.
func (g *Guard) roleOf(cert *x509.Certificate) Role {
	if cert != nil {
		if role := g.config.RoleOf(cert); slices.Contains(roles, role) {
			return role
		}
	}
	if g.open.Load() {
		return Replica
	}
	return ""
}

// nameOf returns the subject of cert and its first alternative name, preferably a URI such as a
// SPIFFE ID.
func nameOf(cert *x509.Certificate) string {
	var alternative string
	if len(cert.URIs) > 0 {
		alternative = cert.URIs[0].String()
	} else if names := slices.Concat(cert.EmailAddresses, cert.DNSNames); len(names) > 0 {
		alternative = names[0]
	}
	return logs.Truncate(cmp.Or(strings.TrimSpace(cert.Subject.String()+" "+alternative), "unnamed"))
}

// describe returns a clause for an error message.
func (id identity) describe() string {
	switch {
	case id.isAnonymous():
		return "no certificate was verified"
	case id.role == "":
		return fmt.Sprintf("the certificate of %q has no role; see replica.WithPeerRoles", id.name)
	}
	return fmt.Sprintf("the certificate of %q has the role %s", id.name, id.role)
}

// logArgs returns the attributes of a log record about a call.
func (id identity) logArgs(method string) []any {
	args := []any{"method", logs.Truncate(method), "caller", cmp.Or(id.name, "anonymous"),
		"role", cmp.Or(string(id.role), "none"), "addr", id.addr}
	if !id.isAnonymous() {
		args = append(args, "serial", fmt.Sprintf("%x", id.cert.SerialNumber))
	}
	return args
}

// maxExpiryWarning is the longest time before its expiry at which a certificate counts as expiring.
const maxExpiryWarning = 30 * 24 * time.Hour

// validity tells when the first of some certificates expires.
type validity struct {
	notAfter time.Time
	warnAt   time.Time
}

// validityOf counts a certificate as expiring in the last quarter of its lifetime. Automatic
// renewal happens earlier, whether the lifetime is an hour or a year.
func validityOf(chain []*x509.Certificate) (v validity) {
	for _, cert := range chain {
		warning := min(cert.NotAfter.Sub(cert.NotBefore)/4, maxExpiryWarning)
		v = v.intersect(validity{cert.NotAfter, cert.NotAfter.Add(-warning)})
	}
	return v
}

// intersect returns the earlier times of v, which may be zero, and other.
func (v validity) intersect(other validity) validity {
	if v.notAfter.IsZero() || other.notAfter.Before(v.notAfter) {
		v.notAfter = other.notAfter
	}
	if v.warnAt.IsZero() || other.warnAt.Before(v.warnAt) {
		v.warnAt = other.warnAt
	}
	return v
}
