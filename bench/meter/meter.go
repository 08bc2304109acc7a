package meter

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/netfault"
)

// Meter wraps a process's connections to count their traffic and delay their writes. It is safe for
// concurrent use.
type Meter struct {
	Delay     time.Duration
	accepted  flow // accepted from clients
	peers     flow // dialed to other servers
	fromPeers flow // accepted from other servers

	mu       sync.Mutex // guards the fields below
	byAddr   map[string]*flow
	children []int // process IDs; see Include
}

// flow holds the live counters for one class of connections.
type flow struct{ in, out, reads, writes atomic.Uint64 }

// Traffic is a snapshot of a flow: byte counts and the numbers of Read and Write calls.
type Traffic struct {
	In     uint64 `json:"in"`
	Out    uint64 `json:"out"`
	Reads  uint64 `json:"reads"`
	Writes uint64 `json:"writes"`
}

// New returns a meter that delays each write by delay.
func New(delay time.Duration) *Meter { return &Meter{Delay: delay, byAddr: map[string]*flow{}} }

// Dial opens a client connection, counted by server address.
func (m *Meter) Dial(ctx context.Context, addr string) (net.Conn, error) {
	m.mu.Lock()
	f := m.byAddr[addr]
	if f == nil {
		f = new(flow)
		m.byAddr[addr] = f
	}
	m.mu.Unlock()
	return m.dialInto(ctx, addr, f)
}

// DialPeer opens a connection between servers.
func (m *Meter) DialPeer(ctx context.Context, addr string) (net.Conn, error) {
	return m.dialInto(ctx, addr, &m.peers)
}

func (m *Meter) dialInto(ctx context.Context, addr string, f *flow) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
	if err != nil {
		return nil, err
	}
	return m.conn(conn, f), nil
}

func (m *Meter) conn(conn net.Conn, f *flow) net.Conn {
	return &meteredConn{netfault.Delay(conn, m.Delay), f}
}

// StartProxy delays and counts peer traffic to target, for systems whose connections cannot be
// wrapped (dragonboat and etcd). The extra hop costs CPU, so use it only when there is a delay.
func (m *Meter) StartProxy(target string) (*netfault.Proxy, error) {
	return netfault.NewProxy(target, &netfault.Link{Wrap: func(client, server net.Conn) (net.Conn, net.Conn) {
		return m.conn(client, &m.peers), netfault.Delay(server, m.Delay)
	}})
}

// Listen wraps a listener for client connections.
func (m *Meter) Listen(lis net.Listener) net.Listener { return &meteredListener{lis, m, &m.accepted} }

// ListenPeers wraps a listener for connections from other servers.
func (m *Meter) ListenPeers(lis net.Listener) net.Listener {
	return &meteredListener{lis, m, &m.fromPeers}
}

type meteredListener struct {
	net.Listener
	meter *Meter
	flow  *flow
}

func (l *meteredListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return l.meter.conn(conn, l.flow), nil
}

type meteredConn struct {
	net.Conn
	flow *flow
}

// NetConn lets a library client inspect the socket, as it does without a meter.
func (c *meteredConn) NetConn() net.Conn { return c.Conn }

func (c *meteredConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.flow.in.Add(uint64(n))
	c.flow.reads.Add(1)
	return n, err
}

func (c *meteredConn) Write(b []byte) (int, error) {
	n, err := c.Conn.Write(b)
	c.flow.out.Add(uint64(n))
	c.flow.writes.Add(1)
	return n, err
}

// Flows is a snapshot of a meter.
type Flows struct {
	Accepted Traffic            `json:"accepted"`
	Peers    Traffic            `json:"peers"`
	Dialled  map[string]Traffic `json:"dialled,omitempty"` // by address
	// FromPeers is the other end of some server's Peers. It has the same bytes, but its own writes.
	FromPeers Traffic `json:"from_peers"`
}

func (m *Meter) flows() Flows {
	m.mu.Lock()
	defer m.mu.Unlock()
	f := Flows{Accepted: m.accepted.traffic(), Peers: m.peers.traffic(), FromPeers: m.fromPeers.traffic(),
		Dialled: map[string]Traffic{}}
	for addr, d := range m.byAddr {
		f.Dialled[addr] = d.traffic()
	}
	return f
}

func (f *flow) traffic() Traffic {
	return Traffic{f.in.Load(), f.out.Load(), f.reads.Load(), f.writes.Load()}
}

func (f Flows) since(before Flows) Flows {
	diff := Flows{Accepted: f.Accepted.since(before.Accepted), Peers: f.Peers.since(before.Peers),
		FromPeers: f.FromPeers.since(before.FromPeers), Dialled: map[string]Traffic{}}
	for addr, t := range f.Dialled {
		diff.Dialled[addr] = t.since(before.Dialled[addr])
	}
	return diff
}

func (t Traffic) since(before Traffic) Traffic {
	return Traffic{t.In - before.In, t.Out - before.Out, t.Reads - before.Reads, t.Writes - before.Writes}
}

// Plus returns the sum of t and u.
func (t Traffic) Plus(u Traffic) Traffic {
	return Traffic{t.In + u.In, t.Out + u.Out, t.Reads + u.Reads, t.Writes + u.Writes}
}

// Bytes returns the total of both directions.
func (t Traffic) Bytes() uint64 { return t.In + t.Out }
