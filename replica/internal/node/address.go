package node

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strconv"
	"strings"
)

var errWildcard = errors.New("it is every address of whoever dials it, and so nobody's")

// CheckAddress returns an error unless addr is host:port, of one host.
func CheckAddress(addr string) error {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return fmt.Errorf("%q isn't host:port", addr)
	}
	if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 {
		return fmt.Errorf("%q isn't host:port: its port isn't a number from 1 to 65535", addr)
	}
	if host == "" || strings.ContainsAny(host, "/ \t") {
		return fmt.Errorf("%q isn't host:port: it names no host", addr)
	}
	if ip, err := netip.ParseAddr(host); err == nil && ip.Unmap().IsUnspecified() {
		return fmt.Errorf("%q can't be dialled from another host: %w", addr, errWildcard)
	}
	return nil
}

// loopback says whether a listener can be reached from this host only.
func isLoopback(a net.Addr) bool {
	host, _, err := net.SplitHostPort(a.String())
	if err != nil {
		return a.Network() == "bufconn" || a.Network() == "unix"
	}
	ip := net.ParseIP(host)
	return ip != nil && ip.IsLoopback()
}

// publish finds out what to publish, given the listeners' own addresses.
func (n *Node) resolveAddresses(clients, peers net.Addr) error {
	n.addr = n.config.Advertise
	if n.addr == "" {
		n.addr = clients.String()
		if err := CheckAddress(n.addr); err != nil {
			return fmt.Errorf(
				"replica: the address of Serve's listener: %w: say what clients dial with replica.Advertise", err,
			)
		}
	}
	n.peerAddr = n.config.AdvertisePeers
	if n.peerAddr != "" {
		return nil
	}
	n.peerAddr = peers.String()
	err := CheckAddress(n.peerAddr)
	if errors.Is(err, errWildcard) {
		host, _, _ := net.SplitHostPort(n.addr)
		_, port, _ := net.SplitHostPort(n.peerAddr)
		n.peerAddr, err = net.JoinHostPort(host, port), nil
	}
	if err != nil {
		return fmt.Errorf(
			"replica: the address of the replicas' own listener: %w: say what they dial with replica.AdvertisePeers",
			err,
		)
	}
	return nil
}

// listenPeers returns the replicas' own listener. In plaintext it must not be reachable from
// elsewhere, unless the user says so.
func (n *Node) listenPeers(lis net.Listener) (net.Listener, error) {
	peers := n.config.PeerListener
	if peers == nil {
		host, _, err := net.SplitHostPort(lis.Addr().String())
		if err != nil {
			return nil, fmt.Errorf(
				"replica: no listener for the replicas can be derived from %s: give one with replica.Peers", lis.Addr(),
			)
		}
		if peers, err = net.Listen("tcp", net.JoinHostPort(host, "0")); err != nil {
			return nil, fmt.Errorf("replica: the replicas' own listener: %w", err)
		}
	}
	if n.config.PeerServerCreds == nil && !n.config.InsecurePeers && !isLoopback(peers.Addr()) {
		_ = peers.Close()
		return nil, fmt.Errorf(
			"replica: the replicas' own listener %s can be reached from elsewhere: give mutual TLS with "+
				"replica.Peers, or accept plaintext with replica.InsecurePeers", peers.Addr(),
		)
	}
	return peers, nil
}
