// Package apiserver runs a Kubernetes API server with RBAC on loopback, without nodes or
// controllers. It needs kube-apiserver and the repository's test/harness/cmd/etcd in PATH;
// make suite NAME=kubernetes provides both.
package apiserver

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

const startTimeout = 5 * time.Minute

// A Server is an API server and its etcd.
type Server struct {
	URL        string
	CAFile     string
	AdminToken string
	// Process is the current kube-apiserver. After it has exited, Restart starts another.
	Process *process.Process

	dir  string
	args []string
	etcd *process.Process
}

// Start starts a server and waits until it is ready. The caller must close it.
func Start() (_ *Server, err error) {
	s := &Server{AdminToken: rand.Text()}
	if s.dir, err = os.MkdirTemp("", "apiserver"); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			s.Close()
		}
	}()
	file := func(name string) string { return filepath.Join(s.dir, name) }
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	der, encodeErr := x509.MarshalECPrivateKey(key)
	addr, addrErr := process.FreeAddr()
	if err := errors.Join(encodeErr, addrErr,
		os.WriteFile(file("accounts.key"), pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: der}), 0o600),
		os.WriteFile(file("tokens.csv"), []byte(s.AdminToken+",admin,admin,system:masters\n"), 0o600)); err != nil {
		return nil, err
	}
	if s.etcd, err = process.Start(process.Spec{Name: "etcd", Program: "etcd",
		Args: []string{"-dir", file("etcd")}}); err != nil {
		return nil, err
	}
	if err := s.etcd.AwaitStart(context.Background(), startTimeout); err != nil {
		return nil, err
	}
	host, port, _ := net.SplitHostPort(addr)
	s.URL = "https://" + addr
	s.CAFile = file("apiserver.crt")
	s.args = []string{
		"--etcd-servers=http://" + strings.Fields(s.etcd.FirstLine())[1],
		"--bind-address=" + host, "--advertise-address=" + host, "--secure-port=" + port, "--cert-dir=" + s.dir,
		"--endpoint-reconciler-type=none", "--service-cluster-ip-range=10.0.0.0/24",
		"--authorization-mode=RBAC", "--token-auth-file=" + file("tokens.csv"),
		"--enable-admission-plugins=OwnerReferencesPermissionEnforcement",
		"--service-account-issuer=https://kubernetes.default.svc",
		"--service-account-key-file=" + file("accounts.key"),
		"--service-account-signing-key-file=" + file("accounts.key"),
	}
	return s, s.Restart()
}

// Restart kills the API server if it is running, starts it again and waits until it is ready.
func (s *Server) Restart() (err error) {
	if s.Process != nil {
		s.Process.KillAndWait()
	}
	s.Process, err = process.Start(process.Spec{Name: "kube-apiserver", Program: "kube-apiserver", Args: s.args})
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancelCause(context.Background())
	defer cancel(nil)
	return process.Poll(ctx, startTimeout, func() error {
		if s.Process.Exited() {
			cancel(s.Process.ExitError())
		}
		_, _, err := s.Do(s.AdminToken, http.MethodGet, "/readyz", "")
		if err != nil {
			time.Sleep(200 * time.Millisecond) // leave the CPU to the server
		}
		return err
	})
}

// Close kills the processes and removes their data.
func (s *Server) Close() {
	for _, p := range []*process.Process{s.Process, s.etcd} {
		if p != nil {
			p.KillAndWait()
		}
	}
	_ = os.RemoveAll(s.dir)
}

// Do sends a request with a JSON body. It returns an error unless the status is 2xx.
func (s *Server) Do(token, method, path, body string) ([]byte, http.Header, error) {
	ca, err := os.ReadFile(s.CAFile)
	if err != nil {
		return nil, nil, err
	}
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(ca)
	client := &http.Client{Timeout: time.Minute,
		Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: pool}, DisableKeepAlives: true}}
	req, err := http.NewRequest(method, s.URL+path, strings.NewReader(body))
	if err != nil {
		return nil, nil, err
	}
	req.Header.Set("Authorization", "Bearer "+token)
	req.Header.Set("Content-Type", "application/json")
	resp, err := client.Do(req)
	if err != nil {
		return nil, nil, err
	}
	defer resp.Body.Close()
	data, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode/100 != 2 {
		err = fmt.Errorf("%s %s: %s: %s", method, path, resp.Status, data)
	}
	return data, resp.Header, err
}

// Kubeconfig writes a kubeconfig file with a token and a default namespace, and returns its path.
func (s *Server) Kubeconfig(token, namespace string) (string, error) {
	path := filepath.Join(s.dir, rand.Text()+".kubeconfig")
	return path, os.WriteFile(path, fmt.Appendf(nil, `{"apiVersion": "v1", "kind": "Config", "current-context": "test",
"clusters": [{"name": "test", "cluster": {"server": %q, "certificate-authority": %q}}],
"users": [{"name": "test", "user": {"token": %q}}],
"contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": %q}}]}`,
		s.URL, s.CAFile, token, namespace), 0o600)
}
