package fleetnode

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"path/filepath"

	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
)

// ClientTLSDir returns the directory below dir that has the certificate of client n.
func ClientTLSDir(dir string, n int) string { return filepath.Join(dir, fmt.Sprint("client-tls-", n)) }

// ReplicaTLSDir is the subdirectory that has the certificate of the replicas.
const ReplicaTLSDir = "replica-tls"

// IssueCertificates creates a CA, a certificate for the group's replicas, and one for each client,
// below dir. As in production, each client is thus its own principal, and each handshake verifies
// a chain.
func IssueCertificates(dir, group string, clients int) error {
	ca := testcert.NewRoot()
	for n := range clients {
		template := x509.Certificate{Subject: pkix.Name{CommonName: fmt.Sprint("client-", n)}}
		if err := ca.Sign(template).WriteDir(ClientTLSDir(dir, n)); err != nil {
			return err
		}
	}

	ofReplica := testcert.Template("replica", group)
	ofReplica.Subject.CommonName = group
	return ca.Sign(ofReplica).WriteDir(filepath.Join(dir, ReplicaTLSDir))
}
