package forward

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"net"
	"net/netip"
	"net/url"
	"sync"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/peer"
)

// encodedPeer is what the primary learns about a stock client's connection to the entry replica.
type encodedPeer struct {
	Addr, LocalAddr address
	TLS             *encodedTLS `json:",omitempty"`
	Insecure        bool        `json:",omitempty"` // the server has the credentials of package insecure
}

type address struct{ Net, Name string }

func (a address) Network() string { return a.Net }
func (a address) String() string  { return a.Name }

type encodedTLS struct {
	Version, CipherSuite uint16
	ServerName, SPIFFEID string
	Protocol             string // negotiated with ALPN
	DidResume            bool
	Presented            []byte   // concatenated DER certificates
	Verified             [][]byte // the same for each verified chain
}

// A PeerCodec converts the peer of a stock client to a metadata value and back. It caches the
// results, because all calls of a connection have the same peer and certificates are slow to parse.
// The zero value is ready for concurrent use.
type PeerCodec struct {
	encoded cache[*peer.Peer, string]
	decoded cache[string, *peer.Peer]
}

// insecureInfo is the AuthInfo of package insecure, whose handshake neither uses the connection nor
// fails.
var _, insecureInfo, _ = insecure.NewCredentials().ServerHandshake(nil)

// CanEncode reports whether a PeerCodec preserves the credentials of p.
func CanEncode(p *peer.Peer) bool {
	_, isTLS := p.AuthInfo.(credentials.TLSInfo)
	return isTLS || p.AuthInfo == nil || p.AuthInfo == insecureInfo
}

// Encode encodes the addresses and TLS identity of p, but no other kind of credentials.
func (c *PeerCodec) Encode(p *peer.Peer) string { return c.encoded.get(p, encodePeer) }

// Decode is the inverse of Encode. Malformed input yields a peer with empty addresses and no
// credentials. The result must not be modified.
func (c *PeerCodec) Decode(encoded string) *peer.Peer { return c.decoded.get(encoded, decodePeer) }

// cache holds recent results of a function.
type cache[K comparable, V any] struct {
	mu      sync.Mutex // guards results
	results map[K]V
}

func (c *cache[K, V]) get(key K, compute func(K) V) V {
	const maxResults = 256
	c.mu.Lock()
	v, ok := c.results[key]
	c.mu.Unlock()
	if ok {
		return v
	}
	v = compute(key)
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.results == nil || len(c.results) >= maxResults {
		c.results = map[K]V{}
	}
	c.results[key] = v
	return v
}

func encodePeer(p *peer.Peer) string {
	e := encodedPeer{Addr: encodeAddr(p.Addr), LocalAddr: encodeAddr(p.LocalAddr)}
	e.Insecure = p.AuthInfo == insecureInfo
	if info, ok := p.AuthInfo.(credentials.TLSInfo); ok {
		e.TLS = &encodedTLS{Version: info.State.Version, CipherSuite: info.State.CipherSuite,
			ServerName: info.State.ServerName, Presented: encodeChain(info.State.PeerCertificates),
			Protocol: info.State.NegotiatedProtocol, DidResume: info.State.DidResume}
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

func decodePeer(encoded string) *peer.Peer {
	var e encodedPeer
	err := json.Unmarshal([]byte(encoded), &e)
	p := &peer.Peer{Addr: e.Addr.decode(), LocalAddr: e.LocalAddr.decode()}
	if e.Insecure {
		p.AuthInfo = insecureInfo
	}
	if err == nil && e.TLS != nil {
		p.AuthInfo, err = e.TLS.decode()
	}
	if err != nil {
		return &peer.Peer{Addr: address{}, LocalAddr: address{}}
	}
	return p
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
		ServerName: e.ServerName, PeerCertificates: parse(e.Presented),
		NegotiatedProtocol: e.Protocol, DidResume: e.DidResume}
	for _, der := range e.Verified {
		info.State.VerifiedChains = append(info.State.VerifiedChains, parse(der))
	}
	return info, err
}
