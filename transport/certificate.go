package transport

import (
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"fmt"
	"slices"
	"strings"
)

// CertificatePrincipal returns the principal that package server gives the holder of a certificate.
// A client that does not connect through package server/client must declare it with
// [WithPrincipal]. The first rule that applies determines the result:
//
//   - A replica's certificate (OU=understudy-replica) with a DNS name: the first such name, as in
//     "DNS:bank". The replicas of a service share it, because they retry each other's nested calls.
//   - A certificate whose only URI is a SPIFFE ID: that ID, as in "spiffe://example.org/app".
//   - Any other: its subject and its sorted alternative names, as in "CN=ada,O=Acme;DNS:ada.example".
//     If it has neither a common name nor an alternative name, a hash of its public key follows.
//
// A renewal with the same names therefore keeps the principal, even if the key or the CA changes.
// A result of over 1,024 bytes is replaced by its hash. CertificatePrincipal never returns "", and
// does not verify cert.
func CertificatePrincipal(cert *x509.Certificate) string {
	const maxPrincipal = 1024
	name := nameOfCertificate(cert)
	if len(name) > maxPrincipal {
		return fmt.Sprintf("SHA256:%x", sha256.Sum256([]byte(name)))
	}
	return name
}

// nameOfCertificate returns the principal of a certificate's holder, of any length. It prefers
// names to the public key, so that a renewal keeps the principal.
func nameOfCertificate(cert *x509.Certificate) string {
	// The replicas of a service retry each other's nested calls, and so need the same principal.
	// They share their first DNS name.
	if slices.Contains(cert.Subject.OrganizationalUnit, "understudy-replica") && len(cert.DNSNames) > 0 {
		return "DNS:" + escapeName(cert.DNSNames[0])
	}

	// A SPIFFE ID is a complete identity by itself.
	if len(cert.URIs) == 1 && cert.URIs[0].Scheme == "spiffe" {
		return cert.URIs[0].String()
	}

	names := slices.Concat(labelNames("DNS", cert.DNSNames), labelNames("email", cert.EmailAddresses),
		labelNames("IP", cert.IPAddresses), labelNames("URI", cert.URIs))
	if len(names) == 0 && cert.Subject.CommonName == "" {
		// All nameless certificates of one organization would otherwise share a principal.
		names = append(names, fmt.Sprintf("key:%x", sha256.Sum256(cert.RawSubjectPublicKeyInfo)))
	}
	if subject := formatSubject(cert.Subject); subject != "" { // it escapes semicolons too
		names = slices.Insert(names, 0, subject)
	}
	return strings.Join(names, ";")
}

// formatSubject is like subject.String, but lists all attributes as they are encoded if one of them
// is a further common name or serial number, which String would omit.
func formatSubject(subject pkix.Name) string {
	commonName := asn1.ObjectIdentifier{2, 5, 4, 3}
	serialNumber := asn1.ObjectIdentifier{2, 5, 4, 5}
	isOmitted := func(a pkix.AttributeTypeAndValue) bool {
		isOtherName := a.Type.Equal(commonName) && a.Value != subject.CommonName
		isOtherNumber := a.Type.Equal(serialNumber) && a.Value != subject.SerialNumber
		return isOtherName || isOtherNumber
	}
	if slices.ContainsFunc(subject.Names, isOmitted) {
		return pkix.Name{ExtraNames: subject.Names}.String()
	}
	return subject.String()
}

// labelNames formats and sorts the alternative names of one kind.
func labelNames[T any](kind string, names []T) (labeled []string) {
	for _, name := range names {
		labeled = append(labeled, kind+":"+escapeName(fmt.Sprint(name)))
	}
	slices.Sort(labeled)
	return labeled
}

// escapeName keeps one name from looking like several.
var escapeName = strings.NewReplacer(`\`, `\\`, ";", `\;`).Replace
