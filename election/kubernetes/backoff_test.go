package kubernetes

import (
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/election"
)

// throttled returns the response with which the API server's flow control rejects a request.
func throttled(retryAfter string) *http.Response {
	return &http.Response{StatusCode: http.StatusTooManyRequests,
		Header: http.Header{"Content-Type": {"text/plain"}, "Retry-After": {retryAfter}},
		Body:   io.NopCloser(strings.NewReader("Too many requests, please try again later."))}
}

// throttleOnce rejects the client's next request with the given method.
func (c *client) throttleOnce(method, retryAfter string) {
	var isDone atomic.Bool
	c.setIntercept(func(req *http.Request) (*http.Response, error) {
		if req.Method != method || isDone.Swap(true) {
			return nil, nil
		}
		return throttled(retryAfter), nil
	})
}

func TestRetriesWaitAsLongAsTheAPIServerAsks(t *testing.T) {
	for retryAfter, want := range map[string]time.Duration{"2": 2 * time.Second, "3600": 8 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			e := newFakeEnv(t)
			c := e.client("g", 0)
			expectDelay := func(operation, method string, f func()) {
				c.throttleOnce(method, retryAfter)
				start := time.Now()
				f()
				if got := time.Since(start); got != want {
					t.Errorf("with Retry-After %s, %s took %v, want %v", retryAfter, operation, got, want)
				}
			}

			expectDelay("a read", http.MethodGet, func() {
				_, err := c.load(e.ctx)
				e.check(err)
			})
			expectDelay("a write", http.MethodPut, func() {
				e.check(c.update(e.ctx, "test", func(*contents, map[string]string) error { return nil }))
			})
			expectDelay("a watch", http.MethodGet, func() {
				delivered := make(chan error, 2)
				c.group.Watch(e.ctx, func(c election.Contents) { delivered <- c.Err }, func() {})
				for <-delivered != nil {
				}
			})
		})
	}
}

func TestRetryAfterExpiresNoRegistration(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newFakeEnv(t)
		a, b, _ := e.bootstrap(election.DefaultTTL)
		before := a.configMap().Data[revisionKey]

		// Throttle the read that precedes b's next heartbeat.
		var isDone atomic.Bool
		b.setIntercept(func(req *http.Request) (*http.Response, error) {
			if !strings.Contains(req.URL.Path, configMaps.name) || isDone.Swap(true) {
				return nil, nil
			}
			return throttled("8"), nil
		})
		time.Sleep(5 * election.DefaultTTL)

		if after := a.configMap().Data[revisionKey]; after != before || !isDone.Load() {
			t.Errorf("the revision went from %s to %s; throttled: %t", before, after, isDone.Load())
		}
	})
}
