//go:build unix

package e2e

import (
	"testing"

	"github.com/understudy-rpc/understudy/internal/testutil/netfault"
)

// A proxy injects faults into the connections to one server.
type proxy struct {
	*netfault.Proxy
	*netfault.Link
}

// newProxy starts a proxy for target (host:port) and closes it when the test ends.
func newProxy(t testing.TB, target string) *proxy {
	t.Helper()
	link := new(netfault.Link)
	p, err := netfault.NewProxy(target, link)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(p.Close)
	return &proxy{p, link}
}
