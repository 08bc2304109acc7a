package kubernetes

import (
	"bytes"
	"net"
	"net/http"
	"os"
	"sync"
	"time"

	"k8s.io/client-go/rest"
)

const (
	connectTimeout = 3 * time.Second // for TCP, and again for TLS
	pingTimeout    = 2 * time.Second
)

// newTransport returns the transport for config, which must not change afterwards.
func newTransport(config *rest.Config) (http.RoundTripper, error) {
	if config.Transport != nil {
		return config.Transport, nil
	}

	t, err := newHTTPTransport(config)
	if err != nil {
		return nil, err
	}
	if usesCAFile := config.CAFile != "" && len(config.CAData) == 0; usesCAFile {
		return &caReloader{config: config, current: t}, nil
	}
	return t, nil
}

// newHTTPTransport replaces client-go's transport, which takes 45 s to detect a hung connection and
// can be tuned only through environment variables.
func newHTTPTransport(config *rest.Config) (*http.Transport, error) {
	tls, err := rest.TLSConfigFor(config)
	if err != nil {
		return nil, err
	}
	t := &http.Transport{
		Proxy:               config.Proxy,
		DialContext:         config.Dial,
		TLSClientConfig:     tls,
		TLSHandshakeTimeout: connectTimeout,
		IdleConnTimeout:     90 * time.Second,
		ForceAttemptHTTP2:   true,
		HTTP2:               &http.HTTP2Config{SendPingTimeout: pingTimeout, PingTimeout: pingTimeout},
	}
	if t.Proxy == nil {
		t.Proxy = http.ProxyFromEnvironment
	}
	if t.DialContext == nil {
		t.DialContext = (&net.Dialer{Timeout: connectTimeout}).DialContext
	}
	return t, nil
}

// A caReloader replaces its transport when the file with the API server's CAs changes. Otherwise
// no new connection would succeed after a rotation of the cluster's CA, and no group could fail
// over.
type caReloader struct {
	config *rest.Config

	mu      sync.Mutex // guards the fields below
	ca      []byte     // the content of the file from which current was built; nil at first
	current *http.Transport
}

// RoundTrip implements http.RoundTripper.
func (r *caReloader) RoundTrip(req *http.Request) (*http.Response, error) {
	return r.reload().RoundTrip(req)
}

// reload returns the transport for the file's current content. Reading the file costs far less
// than a request, so every request does it. While the file is missing or invalid, for example
// because a tool is replacing it, the previous CAs apply.
func (r *caReloader) reload() *http.Transport {
	r.mu.Lock()
	defer r.mu.Unlock()

	// client-go would trust the system's CAs in place of an empty file.
	ca, err := os.ReadFile(r.config.CAFile)
	if err != nil || len(ca) == 0 || bytes.Equal(ca, r.ca) {
		return r.current
	}

	config := rest.CopyConfig(r.config)
	config.CAData = ca
	next, err := newHTTPTransport(config)
	if err != nil {
		return r.current
	}

	// A connection that still has a watch closes after that watch and the idle timeout.
	r.current.CloseIdleConnections()
	r.ca = ca
	r.current = next
	return next
}

// CloseIdleConnections serves the method of http.Client with that name.
func (r *caReloader) CloseIdleConnections() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.current.CloseIdleConnections()
}
