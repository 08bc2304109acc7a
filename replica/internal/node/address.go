package node

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strconv"
	"strings"
)

var errWildcard = errors.New("cannot advertise a wildcard address")

// CheckAddress returns an error unless addr is a host:port that names a specific host.
func CheckAddress(addr string) error {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return fmt.Errorf("%q is not host:port", addr)
	}

	if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 {
		return fmt.Errorf("%q is not host:port: port must be a number from 1 to 65535", addr)
	}
	if host == "" || strings.ContainsAny(host, "/ \t") {
		return fmt.Errorf("%q is not host:port: missing or invalid host", addr)
	}

	// A process can listen on 0.0.0.0 or ::, but another host cannot reach it at that address.
	if ip, err := netip.ParseAddr(host); err == nil && ip.Unmap().IsUnspecified() {
		return fmt.Errorf("%q: %w", addr, errWildcard)
	}
	return nil
}

// isLoopback reports whether a is reachable only from this host.
func isLoopback(a net.Addr) bool {
	host, _, err := net.SplitHostPort(a.String())
	if err != nil {
		return a.Network() == "bufconn" || a.Network() == "unix"
	}
	ip := net.ParseIP(host)
	return ip != nil && ip.IsLoopback()
}

// isLocalListener reports whether no other host is meant to reach the listener at a. advertised is
// empty or the address that others dial, for example that of a sidecar in front of the listener.
func isLocalListener(a net.Addr, advertised string) bool {
	// No proxy can reach a listener in memory, whose advertised address is only a name.
	if advertised == "" || a.Network() == "bufconn" {
		return isLoopback(a)
	}
	host, _, _ := net.SplitHostPort(advertised) // CheckAddress has accepted it
	return isLoopback(a) && isLocalHost(host)
}

// resolveAddresses sets the addresses to advertise, which default to those of the listeners.
func (n *Node) resolveAddresses(clients, peers net.Addr) error {
	n.addr = n.config.Advertise
	if n.addr == "" {
		n.addr = clients.String()
		if err := CheckAddress(n.addr); err != nil {
			return fmt.Errorf(
				"replica: client listener: %w; use replica.WithAdvertiseAddr", err,
			)
		}
	}

	n.peerAddr = n.config.AdvertisePeers
	if n.peerAddr != "" {
		return nil
	}

	// A peer listener on all interfaces can be reached at the host that clients use.
	n.peerAddr = peers.String()
	err := CheckAddress(n.peerAddr)
	if errors.Is(err, errWildcard) {
		host, _, _ := net.SplitHostPort(n.addr)
		_, port, _ := net.SplitHostPort(n.peerAddr)
		n.peerAddr = net.JoinHostPort(host, port)
		err = nil
	}
	if err != nil {
		return fmt.Errorf("replica: peer listener: %w; use replica.WithAdvertisePeerAddr", err)
	}
	return nil
}

// listenPeers returns the listener for traffic between replicas.
func (n *Node) listenPeers(lis net.Listener) (net.Listener, error) {
	peers := n.config.PeerListener
	if peers == nil {
		host, _, err := net.SplitHostPort(lis.Addr().String())
		if err != nil {
			return nil, fmt.Errorf(
				"replica: cannot derive a peer listener from %s; use replica.WithPeerListener", lis.Addr(),
			)
		}
		if peers, err = net.Listen("tcp", net.JoinHostPort(host, "0")); err != nil {
			return nil, fmt.Errorf("replica: peer listener: %w", err)
		}
	}
	return peers, nil
}
