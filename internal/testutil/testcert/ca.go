package testcert

import (
	"crypto/x509"
	"testing"
)

// A CA issues directories for the flag -tls, and fails its test if it cannot write one.
type CA struct {
	*Cert
	t *testing.T
}

// NewCA returns a CA with a new key.
func NewCA(t *testing.T) *CA { return &CA{NewRoot(), t} }

// Issue writes a new certificate to dir, and returns dir. See [Template] and [Cert.WriteDir].
func (ca *CA) Issue(dir, role string, names ...string) string {
	return ca.IssueFrom(x509.Certificate{}, dir, role, names...)
}

// IssueFrom is like Issue, and takes the other fields, such as the common name, the key usages and
// the validity period, from template.
func (ca *CA) IssueFrom(template x509.Certificate, dir, role string, names ...string) string {
	ca.t.Helper()
	named := Template(role, names...)
	template.Subject.OrganizationalUnit = named.Subject.OrganizationalUnit
	template.DNSNames = named.DNSNames
	template.IPAddresses = named.IPAddresses

	if err := ca.Sign(template).WriteDir(dir); err != nil {
		ca.t.Fatal(err)
	}
	return dir
}
