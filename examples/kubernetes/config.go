package main

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/kubernetes"
)

// env returns one of the chart's environment variables.
func env(name string) string { return os.Getenv("UNDERSTUDY_" + name) }

// openStore returns the Kubernetes API, or etcd if the chart has etcd.endpoints. The connection
// lasts until the process exits.
func openStore() (election.Store, error) {
	if env("ETCD") == "" {
		return kubernetes.Connect("") // the pod's service account and namespace
	}
	var config *tls.Config
	if dir := env("ETCD_TLS"); dir != "" {
		certs, err := loadCertificates(dir)
		if err != nil {
			return nil, err
		}
		config = certs.client()
	}
	client, err := election.DialAs(strings.Split(env("ETCD"), ","), config, "", "")
	return election.NewEtcdStore(client), err
}

// certificates is a mounted Secret with ca.crt, tls.crt and tls.key. The key pair is read for each
// connection, so it can be renewed without a restart.
type certificates struct {
	dir string
	cas *x509.CertPool
}

func loadCertificates(dir string) (certificates, error) {
	c := certificates{dir, x509.NewCertPool()}
	pem, err := os.ReadFile(filepath.Join(dir, "ca.crt"))
	if err == nil && !c.cas.AppendCertsFromPEM(pem) {
		err = fmt.Errorf("%s/ca.crt has no certificate", dir)
	}
	return c, err
}

func (c certificates) keyPair() (*tls.Certificate, error) {
	pair, err := tls.LoadX509KeyPair(filepath.Join(c.dir, "tls.crt"), filepath.Join(c.dir, "tls.key"))
	return &pair, err
}

func (c certificates) client() *tls.Config {
	return &tls.Config{MinVersion: tls.VersionTLS13, RootCAs: c.cas,
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return c.keyPair() }}
}

func (c certificates) server() *tls.Config {
	return &tls.Config{MinVersion: tls.VersionTLS13,
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return c.keyPair() }}
}

// peerServer is like server, but accepts only clients with a certificate from the same CA.
func (c certificates) peerServer() *tls.Config {
	config := c.server()
	config.ClientCAs, config.ClientAuth = c.cas, tls.RequireAndVerifyClientCert
	return config
}
