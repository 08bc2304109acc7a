package kubernetes

import (
	"net/http"
	"testing"

	"k8s.io/client-go/rest"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/testutil/storeload"
)

func TestReadsShareTheRequestsToTheAPIServer(t *testing.T) {
	e := newEnv(t) // in real time, because the replicas use sockets
	storeload.CheckSharedReads(t, func(count func()) election.Store {
		config := rest.CopyConfig(e.config)
		config.Wrap(func(next http.RoundTripper) http.RoundTripper { return requestCounter{next, count} })
		store, err := New(config, e.namespace)
		e.check(err)
		t.Cleanup(store.Close)
		return store
	})
}

// requestCounter calls count for each HTTP request, including retries.
type requestCounter struct {
	next  http.RoundTripper
	count func()
}

func (c requestCounter) RoundTrip(req *http.Request) (*http.Response, error) {
	c.count()
	return c.next.RoundTrip(req)
}
