package server

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server/internal/certs"
)

// portCredentials holds the credentials of a replica's ports. Those for peers are nil in plaintext.
type portCredentials struct {
	clients, acceptPeers, dialPeers credentials.TransportCredentials
}

// loadCredentials loads the certificates, and checks that other replicas would accept this one.
func (c Config) loadCredentials() (portCredentials, error) {
	if c.TLS == "" {
		return portCredentials{clients: insecure.NewCredentials()}, nil
	}
	peers, err := certs.Open(c.TLS, "")
	if err == nil {
		err = peers.CheckOwn(c.Service)
	}
	if err != nil {
		return portCredentials{}, fmt.Errorf("%w: -tls: %w; provide ca.crt, tls.key and a tls.crt from that CA with "+
			"the DNS name %s, OU=understudy-replica, and the usages serverAuth and clientAuth",
			errInvalidConfig, err, c.Service)
	}
	clients, err := certs.Open(c.TLS, c.ClientCA)
	if err != nil {
		return portCredentials{}, fmt.Errorf("%w: -client-ca: %w", errInvalidConfig, err)
	}
	auth := tls.RequireAndVerifyClientCert
	if c.AnonymousClients {
		auth = tls.VerifyClientCertIfGiven
	}
	return portCredentials{clients: clients.ServerCredentials(auth, rejectObserver),
		acceptPeers: peers.ServerCredentials(tls.RequireAndVerifyClientCert, nil),
		dialPeers:   peers.ClientCredentials(c.Service)}, nil
}

// rejectObserver keeps read-only credentials off the client port, which by default trusts the same
// CA as the peer port and allows every method.
func rejectObserver(state tls.ConnectionState) error {
	if chain := state.PeerCertificates; len(chain) > 0 && replica.DefaultPeerRole(chain[0]) == replica.PeerObserver {
		return errors.New("an observer's certificate is not valid on the client port")
	}
	return nil
}

// peerRole is like replica.DefaultPeerRole, but gives the replicas of other services no role.
func (c Config) peerRole(cert *x509.Certificate) replica.PeerRole {
	role := replica.DefaultPeerRole(cert)
	if role == replica.PeerReplica && cert.VerifyHostname(c.Service) != nil {
		return ""
	}
	return role
}
