package clients

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/net/dns/dnsmessage"

	"github.com/understudy-rpc/understudy/internal/testutil/netfault"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/stock"
)

// A nameServer resolves every name to one IPv4 address.
type nameServer struct {
	conn net.PacketConn
	ip   atomic.Pointer[netip.Addr]
}

func startNameServer(t *testing.T, ip netip.Addr) *nameServer {
	conn, err := net.ListenPacket("udp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })

	// The other resolvers of the two libraries cannot ask the server that a target names.
	t.Setenv("GRPC_NODE_USE_ALTERNATIVE_RESOLVER", "true")
	t.Setenv("GRPC_DNS_RESOLVER", "ares")

	s := &nameServer{conn: conn}
	s.ip.Store(&ip)
	go s.serve()
	return s
}

// target returns the address with which a gRPC client looks up a name at s.
func (s *nameServer) target(name string, port uint16) string {
	return fmt.Sprintf("dns://%s/%s:%d", s.conn.LocalAddr(), name, port)
}

func (s *nameServer) serve() {
	for query := make([]byte, 1500); ; {
		n, client, err := s.conn.ReadFrom(query)
		if err != nil {
			return
		}
		if reply, err := s.answer(query[:n]); err == nil {
			_, _ = s.conn.WriteTo(reply, client) // the client asks again
		}
	}
}

func (s *nameServer) answer(query []byte) ([]byte, error) {
	var m dnsmessage.Message
	if err := m.Unpack(query); err != nil {
		return nil, err
	}

	m.Response = true
	m.Authoritative = true
	for _, q := range m.Questions {
		if q.Type == dnsmessage.TypeA {
			m.Answers = append(m.Answers, dnsmessage.Resource{
				Header: dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class},
				Body:   &dnsmessage.AResource{A: s.ip.Load().As4()},
			})
		}
	}
	return m.Pack()
}

// The worst moment to return is just after a client has begun to connect to an old address. It does
// so at once, or when a ping has shown after 5 or 15 s that a connection is dead.
func TestExamplesFindReplicasThatReturnWithNewAddresses(t *testing.T) {
	for _, outage := range []time.Duration{time.Second, 6 * time.Second, 16 * time.Second} {
		t.Run("after "+outage.String(), func(t *testing.T) { returnWithNewAddresses(t, outage) })
	}
}

// returnWithNewAddresses restarts all replicas, and changes their names' address after outage. The
// old addresses are proxies that fall silent, and the new ones are the replicas' own.
func returnWithNewAddresses(t *testing.T, outage time.Duration) {
	oldIP := netip.MustParseAddr("127.0.0.2")
	ctx := t.Context()
	g := startLogGroup(t)
	names := startNameServer(t, oldIP)

	var oldLinks [stock.GroupSize]netfault.Link
	var targets []string
	for i, addr := range g.Addrs() {
		port := netip.MustParseAddrPort(addr).Port()
		proxy, err := netfault.NewProxyAt(netip.AddrPortFrom(oldIP, port).String(), addr, &oldLinks[i])
		g.check(err)
		t.Cleanup(proxy.Close)
		targets = append(targets, names.target(fmt.Sprintf("replica%d.test", i), port))
	}
	clients := g.connectAll(targets, 0)
	load := g.StartLoad(ctx, fullLoad, clients...)

	// A client that has run for long has called each replica, and may remember its address.
	for _, entry := range []int{1, 2, 0} {
		g.moveClients(clients, &oldLinks, entry)
	}
	g.check(load.AwaitProgress(ctx))

	end := time.Now().Add(outage)
	for i := range stock.GroupSize {
		oldLinks[i].Stall()
	}
	for i := range stock.GroupSize {
		g.Replica(i).KillAndWait()
	}
	g.check(g.Start(0, 1, 2))
	g.awaitReady()
	time.Sleep(time.Until(end))
	names.ip.Store(new(netip.MustParseAddrPort(g.Addrs()[0]).Addr()))

	start := time.Now()
	var calling sync.WaitGroup
	for _, c := range clients {
		calling.Go(func() {
			if _, err := c.Append(ctx); err != nil {
				t.Error(err)
			}
			wantWithin(t, "the first call of "+c.Name+" after the return", time.Since(start), 15*time.Second)
		})
	}
	calling.Wait()
	g.check(load.AwaitProgress(ctx))
	g.finish(load)
}

// moveClients stalls the links to the other replicas until all clients call entry.
func (g *logGroup) moveClients(clients []*stock.Client, links *[stock.GroupSize]netfault.Link, entry int) {
	for i := range links {
		if i != entry {
			links[i].Stall()
			defer links[i].Resume()
		}
	}

	for _, c := range clients {
		g.check(process.Poll(g.t.Context(), stepTimeout, func() error {
			if g.entryReplica(c) != entry {
				return errors.New(c.Name + " does not move")
			}
			return nil
		}))
	}
}
