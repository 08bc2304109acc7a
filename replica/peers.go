package replica

import (
	"crypto/x509"
	"net"
	"time"

	"google.golang.org/grpc/credentials"

	"github.com/understudy-rpc/understudy/replica/internal/peerauth"
)

// WithPeerListener sets the listener of the peer port, which serves other replicas and
// understudyctl, and the credentials with which the replica dials and accepts them. The default is
// a free port on the host of Serve's listener, with plaintext.
//
// Pass both credentials or neither. With TLS, each end must verify the other's certificate, and the
// replica's own must have the role [PeerReplica]; see [WithPeerRoles]. Plaintext requires a
// loopback address. Otherwise Serve returns an error, unless [WithInsecurePeers] is set.
//
// TLS credentials that reload their files can report a renewal that they have refused. If server
// has the method ReloadError() error, the replica calls it every minute, and reports the result in
// [CertificateStatus].
func WithPeerListener(lis net.Listener, client, server credentials.TransportCredentials) Option {
	return func(c *config) {
		c.check("WithPeerListener", lis != nil, "listener is nil")
		c.check("WithPeerListener", (client == nil) == (server == nil),
			"only one of the client and server credentials is set; pass both or neither")
		c.PeerListener = lis
		c.PeerAuth.Client = client
		c.PeerAuth.Server = server
	}
}

// WithInsecurePeers allows a peer port without mutual TLS on any address. Anyone with access to the
// port can then read and change the group's state. It has no effect if the credentials of
// [WithPeerListener] provide mutual TLS.
func WithInsecurePeers() Option { return func(c *config) { c.PeerAuth.Insecure = true } }

// A PeerRole determines what the holder of a certificate may do on the peer port. Each role
// includes the ones before it. Any other value, such as "", grants nothing.
type PeerRole string

// The peer roles.
const (
	// PeerObserver may read the status.
	PeerObserver PeerRole = "observer"
	// PeerOperator may make every admin call, including those that save and replace the state.
	PeerOperator PeerRole = "operator"
	// PeerReplica may replicate, forward calls as any principal, and be dialed by replicas.
	PeerReplica PeerRole = "replica"
)

// DefaultPeerRole returns the role that the subject of cert names in an organizational unit (OU):
// understudy-observer, understudy-operator or understudy-replica. It returns the least of several,
// and "" if there is none.
func DefaultPeerRole(cert *x509.Certificate) PeerRole { return PeerRole(peerauth.RoleFromUnit(cert)) }

// WithPeerRoles sets the function that maps a certificate to its role, for example by its SPIFFE ID
// or DNS name. The default is [DefaultPeerRole].
//
// roleOf receives only certificates that the handshake reports in
// [crypto/tls.ConnectionState.VerifiedChains]. It is called concurrently: for each connection in
// either direction, and again every minute. A connection is closed when its role changes, so
// returning "" revokes a certificate.
//
// Credentials that verify in a callback instead, as SPIFFE libraries do, must add the chain to the
// credentials.TLSInfo that they return. A proxy that terminates TLS hides the certificate, so it
// needs [WithInsecurePeers] and access rules of its own.
func WithPeerRoles(roleOf func(cert *x509.Certificate) PeerRole) Option {
	return func(c *config) {
		c.check("WithPeerRoles", roleOf != nil, msgNil)
		c.PeerAuth.RoleOf = func(cert *x509.Certificate) peerauth.Role { return peerauth.Role(roleOf(cert)) }
	}
}

// CertificateStatus describes the certificates of [WithPeerListener], including those of their CAs.
// The replica checks for renewed ones every minute.
type CertificateStatus struct {
	// NotAfter is when the first of them expires. Other replicas then disconnect this one.
	NotAfter time.Time
	// Expiring is set once one of them has less than a quarter of its lifetime left, and less than
	// 30 days.
	Expiring bool
	// Error is why the credentials have refused a renewal, or why other replicas would reject the
	// certificate in use. It is empty otherwise. Replace the files before the replica restarts.
	Error string `json:",omitempty"`
}
