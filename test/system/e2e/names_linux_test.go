package e2e

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"net/netip"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/net/dns/dnsmessage"

	"github.com/understudy-rpc/understudy/replica"
)

// resolveAllNames makes this process resolve every name to the addresses, in that order. The test
// must not run in parallel.
func resolveAllNames(t *testing.T, addrs ...netip.Addr) {
	original := net.DefaultResolver
	t.Cleanup(func() { net.DefaultResolver = original })

	net.DefaultResolver = &net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) {
		near, far := net.Pipe()
		go func() {
			defer far.Close()
			_ = answerQuery(far, addrs) // the lookup fails too
		}()
		return near, nil
	}}
}

// answerQuery serves one query of DNS over TCP.
func answerQuery(conn net.Conn, addrs []netip.Addr) error {
	var size uint16
	if err := binary.Read(conn, binary.BigEndian, &size); err != nil {
		return err
	}
	query := make([]byte, size)
	if _, err := io.ReadFull(conn, query); err != nil {
		return err
	}
	var m dnsmessage.Message
	if err := m.Unpack(query); err != nil {
		return err
	}

	m.Response = true
	m.Authoritative = true
	if q := m.Questions[0]; q.Type == dnsmessage.TypeA {
		for _, addr := range addrs {
			m.Answers = append(m.Answers, dnsmessage.Resource{
				Header: dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class},
				Body:   &dnsmessage.AResource{A: addr.As4()},
			})
		}
	}

	reply, err := m.Pack()
	if err != nil {
		return err
	}
	_, err = conn.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(reply))), reply...))
	return err
}

// dropConnections makes connections to addr time out, as if its machine were off. Linux drops them
// once the queue of a listener is full.
func dropConnections(t *testing.T, addr netip.AddrPort) {
	socket, err := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { syscall.Close(socket) })
	local := &syscall.SockaddrInet4{Addr: addr.Addr().As4(), Port: int(addr.Port())}
	if err := syscall.Bind(socket, local); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Listen(socket, 0); err != nil {
		t.Fatal(err)
	}

	// This fills the queue. It times out if the kernel allows none at all.
	if conn, err := net.DialTimeout("tcp", addr.String(), time.Second); err == nil {
		t.Cleanup(func() { conn.Close() })
	}
}

func TestFailoverWhileTheFirstAddressOfEtcdIsDead(t *testing.T) {
	live := netip.MustParseAddrPort(embeddedEtcd(t))
	dead := netip.AddrPortFrom(netip.MustParseAddr("127.0.0.2"), live.Port())
	dropConnections(t, dead)
	resolveAllNames(t, dead.Addr(), live.Addr())
	_, port, _ := net.SplitHostPort(live.String())
	etcd := net.JoinHostPort("etcd.example.com", port)

	stops := map[*replica.Replica]func(){}
	for _, name := range []string{"a", "b", "c"} {
		ctx, cancel := context.WithCancel(t.Context())
		r, ended := serveInProcess(t, ctx, etcd, name)
		stops[r] = sync.OnceFunc(func() {
			cancel()
			_ = <-ended // the test stops the replica on purpose
		})
		defer stops[r]()
	}

	var primary *replica.Replica
	eventually(t, func() error {
		for r := range stops {
			if s := r.Status(); s.Role == replica.RolePrimary && len(s.InSync) == len(stops) {
				primary = r
				return nil
			}
		}
		return errors.New("no primary has both backups in-sync")
	})

	conn := dialInProcess(t, etcd)
	defer conn.Close()
	if err := appendEntry(t.Context(), conn, 1, 2*slack); err != nil {
		t.Fatal(err)
	}
	stops[primary]()
	if err := appendEntry(t.Context(), conn, 2, 2*slack); err != nil {
		t.Fatalf("after the primary's failure: %v", err)
	}
}
