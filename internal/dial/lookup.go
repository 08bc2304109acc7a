package dial

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"time"
)

var errSlowLookup = errors.New("no answer yet; check the nameservers")

// host is what a Dialer knows about one name.
type host struct {
	ips      []string            // the last answer; nil if there is none
	err      error               // why the last lookup failed, or nil
	pending  *lookup             // nil unless a lookup is running
	rankings map[string]*ranking // by port, because each port has its own server
}

// A lookup is one query for a name, which all attempts share.
type lookup struct {
	began time.Time
	done  chan struct{}
}

// HasName reports whether addr has a host name, and so needs a lookup.
func HasName(addr string) bool {
	name, _, err := net.SplitHostPort(addr)
	if err != nil || name == "" || name == "unix" {
		return false
	}
	_, err = netip.ParseAddr(name)
	return err != nil
}

// Resolve returns at least one address for addr, with IP addresses in place of a host name, in the
// order in which to dial them. It blocks for at most [LookupWaitTimeout].
func (d *Dialer) Resolve(ctx context.Context, addr string) ([]string, error) {
	if !HasName(addr) {
		return []string{addr}, nil
	}
	name, port, _ := net.SplitHostPort(addr) // HasName has checked it

	h, pending, wait := d.startLookup(name)
	timer := time.NewTimer(wait)
	defer timer.Stop()
	select {
	case <-pending.done:
	case <-timer.C:
	case <-ctx.Done():
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	if h.ips == nil && h.err != nil {
		return nil, h.err
	}
	if h.ips == nil {
		return nil, fmt.Errorf("lookup %s: %w", name, errSlowLookup)
	}

	var addrs []string
	for _, ip := range h.rankingOf(port).sort(h.ips) {
		addrs = append(addrs, net.JoinHostPort(ip, port))
	}
	return addrs, nil
}

// startLookup looks up a name, unless a lookup is running. It returns how long to wait for that.
func (d *Dialer) startLookup(name string) (h *host, pending *lookup, wait time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()

	h = d.hosts[name]
	if h == nil {
		if d.hosts == nil || len(d.hosts) >= maxHosts {
			d.hosts = map[string]*host{}
		}
		h = &host{rankings: map[string]*ranking{}}
		d.hosts[name] = h
	}

	if h.pending == nil {
		h.pending = &lookup{began: time.Now(), done: make(chan struct{})}
		go d.runLookup(name, h)
	}

	// The query of an overdue lookup may have been lost in a partition that has since healed.
	// Waiting for it again would delay an attempt that has an address to try.
	wait = LookupWaitTimeout
	if h.ips != nil {
		wait -= time.Since(h.pending.began)
	}
	return h, h.pending, wait
}

// runLookup performs the pending lookup of h. Only lookupTimeout ends it early.
func (d *Dialer) runLookup(name string, h *host) {
	ctx, cancel := context.WithTimeout(context.Background(), lookupTimeout)
	defer cancel()

	lookupHost := d.LookupHost
	if lookupHost == nil {
		lookupHost = net.DefaultResolver.LookupHost
	}
	ips, err := lookupHost(ctx, name)

	d.mu.Lock()
	defer d.mu.Unlock()

	// The address of a name that was deleted may pass to another server. Any other failure says
	// nothing about the name, so the last answer stays.
	dnsErr, ok := errors.AsType[*net.DNSError](err)
	if ok && dnsErr.IsNotFound {
		h.ips = nil
	}
	if len(ips) > 0 {
		h.ips = ips
	}
	h.err = err

	for _, r := range h.rankings {
		r.retain(h.ips)
	}

	close(h.pending.done)
	h.pending = nil
}
