package certs

import (
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
)

// checkRenewal returns an error if the other end of a connection would reject next, which replaces
// b. service is empty unless a replica presents the certificate.
func (b bundle) checkRenewal(next bundle, service string) error {
	if next.own == nil {
		return nil
	}

	// A client's ca.crt verifies the servers, and need not have issued its certificate. Trusting
	// the certificate itself leaves the checks of its validity period and its usage.
	if service == "" {
		self := bundle{cas: x509.NewCertPool(), own: next.own}
		self.cas.AddCert(next.own[0].Leaf)
		return self.checkOwn("", x509.ExtKeyUsageClientAuth)
	}

	if err := next.checkReplica(service); err != nil {
		return err
	}

	// With replica.WithPeerRoles the subject may name no role, so require only what b has.
	if b.hasReplicaRole() && !next.hasReplicaRole() {
		return errors.New("the certificate has lost the role replica; issue it with OU=understudy-replica")
	}

	// Under another principal, a new primary could not retry the nested calls of the previous one.
	if b.service() == service && next.service() != service {
		return fmt.Errorf("the first DNS name has changed; issue the certificate with %s first", service)
	}
	return nil
}

// hasReplicaRole reports whether b has a certificate to which replica.DefaultPeerRole gives the
// role replica. A client must not link that package.
func (b bundle) hasReplicaRole() bool {
	if b.own == nil {
		return false
	}

	units := b.own[0].Leaf.Subject.OrganizationalUnit
	hasLesserRole := slices.Contains(units, "understudy-operator") || slices.Contains(units, "understudy-observer")
	return slices.Contains(units, "understudy-replica") && !hasLesserRole
}

// service returns the first DNS name of a replica's certificate, or "" for any other.
func (b bundle) service() string {
	if !b.hasReplicaRole() || len(b.own[0].Leaf.DNSNames) == 0 {
		return ""
	}
	return b.own[0].Leaf.DNSNames[0]
}

func (b bundle) checkReplica(service string) error {
	return b.checkOwn(service, x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth)
}

// checkOwn verifies the certificate of b for each of the usages, and for name unless that is empty.
func (b bundle) checkOwn(name string, usages ...x509.ExtKeyUsage) error {
	chain, err := x509.ParseCertificates(slices.Concat(b.own[0].Certificate...))
	if err != nil {
		return err
	}
	for _, usage := range usages {
		if err := b.verify(chain, name, usage); err != nil {
			return err
		}
	}
	return nil
}

func (b bundle) verify(chain []*x509.Certificate, name string, usage x509.ExtKeyUsage) error {
	opts := x509.VerifyOptions{Roots: b.cas, Intermediates: x509.NewCertPool(), DNSName: name,
		KeyUsages: []x509.ExtKeyUsage{usage}}
	for _, c := range chain[1:] {
		opts.Intermediates.AddCert(c)
	}
	_, err := chain[0].Verify(opts)
	return err
}
