package kubernetes

import (
	"crypto/tls"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"

	"k8s.io/client-go/rest"

	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
)

// selfSigned returns a certificate for the loopback address that is its own CA, and its PEM form.
func selfSigned() (*tls.Config, []byte) {
	cert := testcert.SelfSigned(testcert.Template("none", "127.0.0.1"))
	return &tls.Config{Certificates: []tls.Certificate{cert.TLS}}, cert.PEM
}

func TestRotatedCAIsUsed(t *testing.T) {
	t.Parallel()
	e := newFakeEnv(t)
	oldServer, oldCA := selfSigned()
	newServer, newCA := selfSigned()

	var current atomic.Pointer[tls.Config]
	api := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Connection", "close") // each request verifies the server
		fmt.Fprint(w, "{}")
	}))
	api.TLS = &tls.Config{
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) { return current.Load(), nil },
	}
	api.StartTLS()
	defer api.Close()

	file := filepath.Join(t.TempDir(), "ca.crt")
	e.check(os.WriteFile(file, oldCA, 0o600))
	store, err := New(&rest.Config{Host: api.URL, TLSClientConfig: rest.TLSClientConfig{CAFile: file}}, "test")
	e.check(err)
	defer store.Close()

	for _, step := range []struct {
		name      string
		server    *tls.Config
		file      []byte
		isTrusted bool
	}{
		{"before the rotation", oldServer, oldCA, true},
		{"with an unknown CA", newServer, oldCA, false},
		{"after the rotation", newServer, newCA, true},
		{"with the withdrawn CA", oldServer, newCA, false},
		{"while the file is empty", newServer, nil, true},
		{"while the file is half written", newServer, oldCA[:100], true},
	} {
		current.Store(step.server)
		e.check(os.WriteFile(file, step.file, 0o600))
		if err := store.get(e.ctx, configMaps, "a", nil); (err == nil) != step.isTrusted {
			t.Errorf("%s: got the error %v, want success: %t", step.name, err, step.isTrusted)
		}
	}
}
