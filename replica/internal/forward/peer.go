package forward

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"net"
	"net/netip"
	"net/url"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"
)

// encodedPeer is what the primary learns about a stock client's connection to the entry replica.
type encodedPeer struct {
	Addr, LocalAddr address
	TLS             *encodedTLS
}

type address struct{ Net, Name string }

func (a address) Network() string { return a.Net }
func (a address) String() string  { return a.Name }

type encodedTLS struct {
	Version, CipherSuite uint16
	ServerName, SPIFFEID string
	Presented            []byte   // concatenated DER certificates
	Verified             [][]byte // the same for each verified chain
}

// EncodePeer encodes the addresses and TLS identity of p, but no other kind of credentials.
func EncodePeer(p *peer.Peer) string {
	e := encodedPeer{Addr: encodeAddr(p.Addr), LocalAddr: encodeAddr(p.LocalAddr)}
	if info, ok := p.AuthInfo.(credentials.TLSInfo); ok {
		e.TLS = &encodedTLS{Version: info.State.Version, CipherSuite: info.State.CipherSuite,
			ServerName: info.State.ServerName, Presented: encodeChain(info.State.PeerCertificates)}
		for _, chain := range info.State.VerifiedChains {
			e.TLS.Verified = append(e.TLS.Verified, encodeChain(chain))
		}
		if info.SPIFFEID != nil {
			e.TLS.SPIFFEID = info.SPIFFEID.String()
		}
	}
	b, _ := json.Marshal(e) // cannot fail for these types
	return string(b)
}

func encodeAddr(a net.Addr) address {
	if a == nil {
		return address{}
	}
	return address{a.Network(), a.String()}
}

func encodeChain(chain []*x509.Certificate) (der []byte) {
	for _, cert := range chain {
		der = append(der, cert.Raw...)
	}
	return der
}

// DecodePeer is the inverse of EncodePeer.
func DecodePeer(encoded string) (p *peer.Peer, err error) {
	var e encodedPeer
	if err := json.Unmarshal([]byte(encoded), &e); err != nil {
		return nil, err
	}
	p = &peer.Peer{Addr: e.Addr.decode(), LocalAddr: e.LocalAddr.decode()}
	if e.TLS != nil {
		p.AuthInfo, err = e.TLS.decode()
	}
	return p, err
}

func (a address) decode() net.Addr {
	if addr, err := netip.ParseAddrPort(a.Name); err == nil && a.Net == "tcp" {
		return net.TCPAddrFromAddrPort(addr) // interceptors often assert this type
	}
	return a
}

func (e *encodedTLS) decode() (info credentials.TLSInfo, err error) {
	if e.SPIFFEID != "" {
		info.SPIFFEID, err = url.Parse(e.SPIFFEID)
	}
	parse := func(der []byte) []*x509.Certificate {
		chain, parseErr := x509.ParseCertificates(der)
		err = errors.Join(err, parseErr)
		return chain
	}
	info.SecurityLevel = credentials.PrivacyAndIntegrity
	info.State = tls.ConnectionState{HandshakeComplete: true, Version: e.Version, CipherSuite: e.CipherSuite,
		ServerName: e.ServerName, PeerCertificates: parse(e.Presented)}
	for _, der := range e.Verified {
		info.State.VerifiedChains = append(info.State.VerifiedChains, parse(der))
	}
	return info, err
}
