package transport_test

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"fmt"
	"net"
	"net/url"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/transport"
)

func ExampleCertificatePrincipal() {
	cert := &x509.Certificate{Subject: pkix.Name{CommonName: "ada"}, DNSNames: []string{"ada.example"}}
	fmt.Println(transport.CertificatePrincipal(cert))
	// Output: CN=ada;DNS:ada.example
}

func TestCertificatePrincipalCoversEveryKindOfName(t *testing.T) {
	t.Parallel()
	ada := pkix.Name{CommonName: "ada", Organization: []string{"Acme"}}
	replica := pkix.Name{CommonName: "a", OrganizationalUnit: []string{"understudy-replica"}}
	spiffe := []*url.URL{{Scheme: "spiffe", Host: "example.org", Path: "/app"}}
	for want, cert := range map[string]*x509.Certificate{
		"CN=ada,O=Acme":               {Subject: ada},
		"CN=ada,O=Acme;DNS:localhost": {Subject: ada, DNSNames: []string{"localhost"}},
		"DNS:a;DNS:b":                 {DNSNames: []string{"b", "a"}},
		`DNS:a\;DNS:b`:                {DNSNames: []string{"a;DNS:b"}},
		"email:ada@example.org":       {EmailAddresses: []string{"ada@example.org"}},
		"IP:10.0.0.1":                 {IPAddresses: []net.IP{net.IPv4(10, 0, 0, 1)}},
		"URI:urn:ada":                 {URIs: []*url.URL{{Scheme: "urn", Opaque: "ada"}}},
		"spiffe://example.org/app":    {Subject: ada, URIs: spiffe},
		"DNS:bank":                    {Subject: replica, DNSNames: []string{"bank", "a.example"}},
	} {
		if got := transport.CertificatePrincipal(cert); got != want {
			t.Errorf("got the principal %q, want %q", got, want)
		}
	}
}

func TestCertificatesWithoutAUsableNameHaveDistinctPrincipals(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("x", 2000)
	for _, pair := range [][2]*x509.Certificate{
		{{RawSubjectPublicKeyInfo: []byte{1}}, {RawSubjectPublicKeyInfo: []byte{2}}},
		{{DNSNames: []string{long + "1"}}, {DNSNames: []string{long + "2"}}},
	} {
		a := transport.CertificatePrincipal(pair[0])
		b := transport.CertificatePrincipal(pair[1])
		if a == b || len(a) > 1024 {
			t.Errorf("the principals are %q and %q, want two short ones", a, b)
		}
	}
}

// pkix.Name keeps only the last common name and the last serial number.
func TestCertificatePrincipalCoversRepeatedAttributes(t *testing.T) {
	t.Parallel()
	for _, oid := range []asn1.ObjectIdentifier{{2, 5, 4, 3}, {2, 5, 4, 5}} {
		principal := func(name string) string {
			cert := &x509.Certificate{DNSNames: []string{"localhost"}}
			cert.Subject.FillFromRDNSequence(&pkix.RDNSequence{
				{{Type: oid, Value: name}}, {{Type: oid, Value: "Users"}},
			})
			return transport.CertificatePrincipal(cert)
		}
		if ada := principal("ada"); ada == principal("bob") {
			t.Errorf("ada and bob share the principal %q", ada)
		}
	}
}
