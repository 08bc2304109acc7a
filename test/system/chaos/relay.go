//go:build linux

package chaos

import (
	"errors"
	"fmt"
	"net"
	"os"
	"slices"

	"github.com/understudy-rpc/understudy/internal/testutil/netfault"
)

// relays is the network for machines that do not allow namespaces. Each host is a loopback address
// and dials through its own proxy, which holds back partitioned traffic until the network heals.
// etcd nodes connect to each other directly and cannot be partitioned.
//
// A proxy acknowledges what it holds back, so a library client takes a partition for a busy
// replica. The same checks of the results apply, because they begin once the network has healed.
type relays struct {
	hosts   []string
	routers map[string]*netfault.Proxy
	links   map[pair]*netfault.Link // keyed by dialing and listening host
}

func newRelays(hosts ...string) (*relays, error) {
	r := &relays{hosts: hosts, routers: map[string]*netfault.Proxy{}, links: map[pair]*netfault.Link{}}
	for _, from := range hosts {
		byIP := map[string]*netfault.Link{}
		for _, to := range hosts {
			link := new(netfault.Link)
			r.links[pair{from, to}], byIP[r.addr(to)] = link, link
		}
		router, err := netfault.NewRouter(func(target string) *netfault.Link {
			ip, _, _ := net.SplitHostPort(target)
			return byIP[ip]
		})
		if err != nil {
			return nil, errors.Join(err, r.close())
		}
		r.routers[from] = router
	}
	return r, nil
}

func (r *relays) String() string {
	return fmt.Sprintf("%d loopback hosts with one TCP relay each (etcd nodes cannot be partitioned)",
		len(r.hosts))
}

// addr returns a host's IP address, which includes the PID to keep concurrent runs apart.
func (r *relays) addr(host string) string {
	pid := os.Getpid()
	return fmt.Sprintf("127.%d.%d.%d", 1+pid>>8&127, pid&255, slices.Index(r.hosts, host)+10)
}

func (r *relays) on(string) []string     { return nil }
func (r *relays) via(host string) string { return r.routers[host].Addr() }

func (r *relays) drop(pairs []pair) error {
	for _, p := range pairs {
		r.links[p].StallRequests()
		r.links[pair{p.to, p.from}].StallReplies()
	}
	return nil
}

func (r *relays) heal() error {
	for _, link := range r.links {
		link.Resume()
	}
	return nil
}

func (r *relays) reset(a, b string) error {
	r.links[pair{a, b}].Reset()
	r.links[pair{b, a}].Reset()
	return nil
}

func (r *relays) close() error {
	for _, router := range r.routers {
		router.Close()
	}
	return nil
}
