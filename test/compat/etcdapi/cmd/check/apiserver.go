package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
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

// An apiServer is a kube-apiserver process and a client for it.
type apiServer struct {
	process *process.Process
	addr    string
	token   string
	client  *http.Client
}

// startAPIServer starts kube-apiserver with the given etcd endpoints, and waits until it is ready.
func startAPIServer(ctx context.Context, dir string, endpoints []string) (*apiServer, error) {
	addr, err := process.FreeAddr()
	if err != nil {
		return nil, err
	}
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return nil, err
	}

	// The server creates its own certificate, and listens only on the loopback interface.
	transport := &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, ForceAttemptHTTP2: true}
	a := &apiServer{addr: addr, token: rand.Text(), client: &http.Client{Transport: transport}}
	if err := writeCredentials(dir, a.token); err != nil {
		return nil, err
	}
	log, err := os.Create(filepath.Join(dir, "log"))
	if err != nil {
		return nil, err
	}

	args := []string{
		"--etcd-servers", "http://" + strings.Join(endpoints, ",http://"),
		"--etcd-compaction-interval", "20s", // so that the run includes compactions
		"--bind-address", host,
		"--advertise-address", host,
		"--secure-port", port,
		"--endpoint-reconciler-type", "none", // the reconciler rejects a loopback address
		"--service-cluster-ip-range", "10.0.0.0/24",
		"--cert-dir", dir,
		"--token-auth-file", filepath.Join(dir, tokenFile),
		"--authorization-mode", "RBAC",
		"--service-account-issuer", "https://issuer.invalid",
		"--service-account-key-file", filepath.Join(dir, keyFile),
		"--service-account-signing-key-file", filepath.Join(dir, keyFile),
	}
	spec := process.Spec{Name: "kube-apiserver", Program: *apiServerProgram, Args: args, Stderr: log}
	a.process, err = process.Start(spec)
	if err != nil {
		return nil, err
	}

	err = process.Poll(ctx, waitTimeout, func() error {
		pause(ctx.Done(), 500*time.Millisecond) // the server logs each failed probe at length
		return a.call(ctx, http.MethodGet, "/readyz", nil, nil)
	})
	if err != nil {
		a.process.KillAndWait()
		return nil, err
	}
	return a, nil
}

const (
	tokenFile = "tokens.csv"
	keyFile   = "accounts.key"
)

// writeCredentials creates dir with an administrator's token and a key for service accounts.
func writeCredentials(dir, token string) error {
	if err := os.Mkdir(dir, 0o700); err != nil {
		return err
	}
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		return err
	}

	block := &pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(key)}
	return errors.Join(
		os.WriteFile(filepath.Join(dir, keyFile), pem.EncodeToMemory(block), 0o600),
		os.WriteFile(filepath.Join(dir, tokenFile), []byte(token+",admin,admin,system:masters\n"), 0o600))
}

// call sends in and decodes the response into out, as JSON. Both may be nil.
func (a *apiServer) call(ctx context.Context, method, path string, in, out any) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	body, err := a.send(ctx, method, path, in)
	if err != nil {
		return err
	}
	defer body.Close()

	if out == nil {
		_, err := io.Copy(io.Discard, body)
		return err
	}
	return json.NewDecoder(body).Decode(out)
}

var errConflict = errors.New("the object already exists")

// send returns the body of a successful response, which the caller closes.
func (a *apiServer) send(ctx context.Context, method, path string, in any) (io.ReadCloser, error) {
	var body bytes.Buffer
	if in != nil {
		if err := json.NewEncoder(&body).Encode(in); err != nil {
			return nil, err
		}
	}
	req, err := http.NewRequestWithContext(ctx, method, "https://"+a.addr+path, &body)
	if err != nil {
		return nil, err
	}
	req.Header.Set("Content-Type", "application/json")
	req.Header.Set("Authorization", "Bearer "+a.token)

	resp, err := a.client.Do(req)
	if err != nil {
		return nil, err
	}
	if resp.StatusCode < http.StatusMultipleChoices {
		return resp.Body, nil
	}

	defer resp.Body.Close()
	if resp.StatusCode == http.StatusConflict {
		return nil, errConflict
	}
	details, err := io.ReadAll(resp.Body)
	return nil, errors.Join(fmt.Errorf("%s %s: %s: %s", method, path, resp.Status, bytes.TrimSpace(details)), err)
}
