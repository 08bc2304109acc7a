package dial

import (
	"net"
	"slices"
	"strings"
)

// A ranking orders the IP addresses of one host name and port:
//
//  1. The address that last worked, which is the one that last accepted a connection.
//  2. The addresses in neither of the other groups, in the resolver's order. IPv4 and IPv6
//     alternate, so that a family that is filtered delays the other only once (RFC 8305, section 4).
//  3. The addresses whose connection has since failed, hung or led to another group. The most
//     recent is last, so that every address gets its turn.
//
// It forgets an address that a lookup omits, because that may pass to another server.
type ranking struct {
	worked string   // empty if there is none
	failed []string // oldest first
}

func (r *ranking) promote(ip string) {
	r.forget(ip)
	r.worked = ip
}

func (r *ranking) demote(ip string) {
	r.forget(ip)
	r.failed = append(r.failed, ip)
}

func (r *ranking) forget(ip string) {
	r.failed = slices.DeleteFunc(r.failed, func(failed string) bool { return failed == ip })
	if r.worked == ip {
		r.worked = ""
	}
}

// retain forgets all addresses but ips.
func (r *ranking) retain(ips []string) {
	for _, ip := range slices.Concat(r.failed, []string{r.worked}) {
		if !slices.Contains(ips, ip) {
			r.forget(ip)
		}
	}
}

// sort returns ips in the order in which to dial them.
func (r *ranking) sort(ips []string) []string {
	rank := func(ip string) int {
		if ip == r.worked {
			return -1
		}
		return slices.Index(r.failed, ip) + 1 // 0 unless it has failed
	}

	sorted := interleave(ips)
	slices.SortStableFunc(sorted, func(a, b string) int { return rank(a) - rank(b) })
	return sorted
}

// interleave returns ips with alternating families, beginning with the family of the first.
func interleave(ips []string) (mixed []string) {
	isIPv6 := func(ip string) bool { return strings.Contains(ip, ":") }

	var preferred, others []string
	for i, ip := range ips {
		if slices.Contains(ips[:i], ip) { // a hosts file may repeat an address
			continue
		}

		if isIPv6(ip) == isIPv6(ips[0]) {
			preferred = append(preferred, ip)
		} else {
			others = append(others, ip)
		}
	}

	for i := range max(len(preferred), len(others)) {
		if i < len(preferred) {
			mixed = append(mixed, preferred[i])
		}
		if i < len(others) {
			mixed = append(mixed, others[i])
		}
	}
	return mixed
}

func (h *host) rankingOf(port string) *ranking {
	if h.rankings[port] == nil {
		h.rankings[port] = new(ranking)
	}
	return h.rankings[port]
}

// LastWorked returns the address of addr that last accepted a connection. It returns "" if there is
// none, if that address was demoted since, or if a lookup has omitted it. It does not block.
func (d *Dialer) LastWorked(addr string) string {
	name, port, _ := net.SplitHostPort(addr) // after an error, no host has that name

	d.mu.Lock()
	defer d.mu.Unlock()

	h := d.hosts[name]
	if h == nil || h.rankingOf(port).worked == "" {
		return ""
	}
	return net.JoinHostPort(h.rankingOf(port).worked, port)
}

// Promote records that resolved, an address of addr, has accepted a connection. The next attempt
// begins with it. Promote ignores an address that the last answer for addr does not have.
func (d *Dialer) Promote(addr, resolved string) { d.rerank(addr, resolved, (*ranking).promote) }

// Demote records that a connection to resolved, an address of addr, has failed, hung or led to
// another group. The next attempt tries it last. Demote ignores the same addresses as Promote.
func (d *Dialer) Demote(addr, resolved string) { d.rerank(addr, resolved, (*ranking).demote) }

// DemoteLastWorked demotes the address that last accepted a connection for addr, if there is one.
func (d *Dialer) DemoteLastWorked(addr string) { d.Demote(addr, d.LastWorked(addr)) }

func (d *Dialer) rerank(addr, resolved string, change func(r *ranking, ip string)) {
	// After an error, the results match no name and no address.
	name, port, _ := net.SplitHostPort(addr)
	ip, _, _ := net.SplitHostPort(resolved)

	d.mu.Lock()
	defer d.mu.Unlock()

	if h := d.hosts[name]; h != nil && slices.Contains(h.ips, ip) {
		change(h.rankingOf(port), ip)
	}
}
