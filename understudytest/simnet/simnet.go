// Package simnet is an in-process network for tests in fake time. Hosts are identified by name, and
// each direction between two hosts has its own latency. A test can kill or pause hosts, partition
// or slow links, limit their bandwidth, reset connections, and intercept individual writes.
//
// A connection's timers and channels belong to the synctest bubble that created it, and are
// released when both ends are closed.
package simnet

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"io"
	"net"
	"os"
	"sync"
	"time"
)

// Link is one direction between two hosts.
type Link struct{ From, To string }

// Network connects hosts.
type Network struct {
	mu          sync.Mutex // guards the fields below
	listeners   map[string]*listener
	dead        map[string]bool
	partitioned map[Link]bool
	refused     map[Link]bool
	paused      map[string]bool
	slow        delays
	shapers     map[Link]*shaper
	bytes       map[Link]int
	writes      map[Link]int
	dials       map[Link]int
	conns       map[*conn]struct{}
	onWrite     func(Link, int) bool
}

// New returns a network without faults.
func New() *Network {
	return &Network{
		listeners: map[string]*listener{}, dead: map[string]bool{}, partitioned: map[Link]bool{},
		paused: map[string]bool{},
		slow:   delays{}, refused: map[Link]bool{}, shapers: map[Link]*shaper{}, bytes: map[Link]int{},
		writes: map[Link]int{}, dials: map[Link]int{}, conns: map[*conn]struct{}{},
	}
}

// OnWrite sets a hook that runs before each write; nil removes it. f receives the link's write
// count, including this write, and returns true to drop the write silently. It runs without locks
// held, so it may inject faults.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (n *Network) OnWrite(f func(l Link, writes int) (lost bool)) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.onWrite = f
}

// Writes returns the number of writes on each link.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (n *Network) Writes() map[Link]int {
	n.mu.Lock()
	defer n.mu.Unlock()
	c := make(map[Link]int, len(n.writes))
	for l, k := range n.writes {
		c[l] = k
	}
	return c
}

// Kill simulates a crash of host. Earlier writes are delivered and later ones are dropped. Its
// listeners close, and its peers read EOF after the link latency.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (n *Network) Kill(host string) {
	n.mu.Lock()
	n.dead[host] = true
	var dying []*conn
	for c := range n.conns {
		if c.local == host {
			dying = append(dying, c)
		}
	}
	for addr, l := range n.listeners {
		if l.host == host {
			delete(n.listeners, addr)
			l.shut()
		}
	}
	n.mu.Unlock()
	for _, c := range dying {
		_ = c.Close()
	}
}

// Revive lets a killed host use the network again.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (n *Network) Revive(host string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	delete(n.dead, host)
}

// Partition silently drops all writes on l, and blocks dials in both directions, until Heal.
func (n *Network) Partition(l Link) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.partitioned[l] = true
}

// Heal undoes Partition and Refuse. It closes the connections between the two hosts, because their
// dropped bytes cannot be recovered.
func (n *Network) Heal(l Link) {
	n.mu.Lock()
	delete(n.partitioned, l)
	delete(n.refused, l)
	var stale []*conn
	for c := range n.conns {
		if c.local == l.From && c.remote == l.To {
			stale = append(stale, c)
		}
	}
	n.mu.Unlock()
	for _, c := range stale {
		_ = c.Close()
	}
}

// Pause holds all traffic to and from host until Resume, without loss. To other hosts it looks like
// a suspended process, whose kernel still acknowledges data. But its goroutines and timers keep
// running.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (n *Network) Pause(host string) { n.hold(host, true) }

// Resume undoes Pause. Held data arrives after the link latency.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (n *Network) Resume(host string) { n.hold(host, false) }

func (n *Network) hold(host string, held bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.paused[host] = held
	for c := range n.conns {
		if c.local == host || c.remote == host {
			c.in.hold(n.paused[c.local] || n.paused[c.remote], n.slow.of(Link{c.remote, c.local}))
		}
	}
}

// Slow sets the extra latency of future writes on l; 0 removes it. Writes on a connection are never
// reordered.
func (n *Network) Slow(l Link, extra time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.slow[l] = extra
}

// Reset closes the connections between two hosts and drops the data in flight.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (n *Network) Reset(a, b string) {
	n.mu.Lock()
	var lost []*conn
	for c := range n.conns {
		if c.isBetween(a, b) {
			lost = append(lost, c)
		}
	}
	n.mu.Unlock()
	for _, c := range lost {
		_ = c.Close()
	}
}

// isBetween reports whether c is either end of a connection between two hosts.
func (c *conn) isBetween(a, b string) bool {
	isAtA := c.local == a && c.remote == b
	isAtB := c.local == b && c.remote == a
	return isAtA || isAtB
}

// delays holds each link's extra latency.
type delays map[Link]time.Duration

// of returns the total latency of l.
func (d delays) of(l Link) time.Duration { return latency(l) + d[l] }

// Listen listens on a host; the address is host:port for the next free port.
func (n *Network) Listen(host string) (net.Listener, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for port := 1; ; port++ {
		addr := fmt.Sprintf("%s:%d", host, port)
		if n.listeners[addr] == nil {
			l := &listener{n: n, host: host, addr: address(addr), backlog: make(chan *conn, 128),
				closed: make(chan struct{})}
			n.listeners[addr] = l
			return l, nil
		}
	}
}

// Dialer returns the dial function of a host.
func (n *Network) Dialer(host string) func(context.Context, string) (net.Conn, error) {
	return func(ctx context.Context, addr string) (net.Conn, error) {
		to, _, err := net.SplitHostPort(addr)
		if err != nil {
			return nil, err
		}
		n.mu.Lock()
		n.dials[Link{host, to}]++
		there := n.slow.of(Link{host, to})
		back := n.slow.of(Link{to, host})
		n.mu.Unlock()
		if err := sleep(ctx, there); err != nil {
			return nil, err
		}
		n.mu.Lock()
		l := n.listeners[addr]
		unreachable := n.partitioned[Link{host, to}] || n.partitioned[Link{to, host}]
		dead := n.dead[host]
		refused := n.refused[Link{host, to}]
		n.mu.Unlock()
		switch {
		case dead:
			return nil, errors.New("simnet: dial from a killed host")
		case unreachable:
			<-ctx.Done()
			return nil, ctx.Err()
		}
		if err := sleep(ctx, back); err != nil {
			return nil, err
		}
		if l == nil || refused {
			return nil, &net.OpError{Op: "dial", Net: "sim", Addr: address(addr), Err: errors.New("connection refused")}
		}
		near, far := n.pair(host, to, address(addr))
		select {
		case l.backlog <- far:
			return near, nil
		case <-l.closed:
			_ = near.Close()
			return nil, &net.OpError{Op: "dial", Net: "sim", Addr: address(addr), Err: errors.New("connection refused")}
		}
	}
}

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// latency returns the base latency of l, 50 to 150 µs. It is constant and nearly unique per link,
// which avoids simultaneous events and keeps seeded runs reproducible.
func latency(l Link) time.Duration {
	h := fnv.New32a()
	_, _ = io.WriteString(h, l.From+">"+l.To)
	return 50*time.Microsecond + time.Duration(h.Sum32()%100_003)*time.Nanosecond
}

type address string

func (a address) Network() string { return "sim" }
func (a address) String() string  { return string(a) }

type listener struct {
	n       *Network
	host    string
	addr    address
	backlog chan *conn
	once    sync.Once
	closed  chan struct{}
}

func (l *listener) Accept() (net.Conn, error) {
	select {
	case c := <-l.backlog:
		return c, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

func (l *listener) shut() { l.once.Do(func() { close(l.closed) }) }

func (l *listener) Close() error {
	l.n.mu.Lock()
	if l.n.listeners[string(l.addr)] == l {
		delete(l.n.listeners, string(l.addr))
	}
	l.n.mu.Unlock()
	l.shut()
	return nil
}

func (l *listener) Addr() net.Addr { return l.addr }

// pair makes the two ends of a connection.
func (n *Network) pair(from, to string, addr address) (near, far *conn) {
	there := newPipe()
	back := newPipe()
	near = &conn{n: n, local: from, remote: to, laddr: address(from + ":0"), raddr: addr, in: back, out: there}
	far = &conn{n: n, local: to, remote: from, laddr: addr, raddr: address(from + ":0"), in: there, out: back}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.conns[near] = struct{}{}
	n.conns[far] = struct{}{}
	there.held = n.paused[from] || n.paused[to]
	back.held = there.held
	return near, far
}

// conn is one end of a connection.
type conn struct {
	n             *Network
	local, remote string
	laddr, raddr  address
	in, out       *pipe

	// Guarded by n.mu.
	closed   bool
	halfOpen bool
	unsent   bytes.Buffer // waits for bandwidth

	// Guarded by n.mu; see HostAnswers.
	noticesLossAt time.Time   // zero unless a packet went unacknowledged
	nextProbe     *time.Timer // nil without keepalive probes
}

func (c *conn) link() Link { return Link{c.local, c.remote} }

// isCutOff reports whether the network drops what c sends. The caller must hold Network.mu.
func (c *conn) isCutOff() bool { return c.n.dead[c.local] || c.n.partitioned[c.link()] || c.halfOpen }

func (c *conn) Write(b []byte) (int, error) {
	n := c.n
	l := c.link()
	n.mu.Lock()
	n.writes[l]++
	k := n.writes[l]
	trigger := n.onWrite
	n.mu.Unlock()
	lost := trigger != nil && trigger(l, k)

	n.mu.Lock()
	defer n.mu.Unlock()
	if c.closed && !c.halfOpen {
		return 0, net.ErrClosed
	}
	// As with TCP, the writer discovers a failure by reading. If the write failed first, gRPC would
	// retry on the same connection in a busy loop, and fake time would never advance.
	if !lost && !c.isCutOff() {
		c.send(b)
	}
	if lost || !c.isAcknowledged() {
		c.recordLoss(retransmitTimeout)
	}
	return len(b), nil
}

// transmit makes b arrive after the link's latency. It returns false if the peer has closed its
// end. The caller must hold Network.mu.
func (c *conn) transmit(b []byte) bool {
	c.n.bytes[c.link()] += len(b)
	return c.out.write(b, c.n.slow.of(c.link()))
}

// sendEOFIfDue sends EOF once c is closed and has sent its data. The caller must hold Network.mu.
func (c *conn) sendEOFIfDue() {
	if c.closed && !c.halfOpen && c.unsent.Len() == 0 {
		c.out.finish(c.n.slow.of(c.link()))
	}
}

func (c *conn) Read(b []byte) (int, error) { return c.in.read(b) }

// Close closes both directions. The peer reads the data in flight and then EOF.
func (c *conn) Close() error {
	c.n.mu.Lock()
	defer c.n.mu.Unlock()
	delete(c.n.conns, c)
	c.closed = true
	c.stopProbes()
	c.sendEOFIfDue()
	c.in.abandon()
	return nil
}

func (c *conn) LocalAddr() net.Addr  { return c.laddr }
func (c *conn) RemoteAddr() net.Addr { return c.raddr }

func (c *conn) SetDeadline(t time.Time) error {
	c.in.setDeadline(t)
	return nil
}

func (c *conn) SetReadDeadline(t time.Time) error {
	c.in.setDeadline(t)
	return nil
}

func (c *conn) SetWriteDeadline(time.Time) error { return nil } // writes don't block

// pipe is one direction of a connection: a queue of segments with arrival times.
type pipe struct {
	mu       sync.Mutex
	changed  chan struct{}
	queue    []segment
	eof      time.Time // when EOF arrives; zero while open
	arrives  schedule
	gone     bool // the reading end is closed
	held     bool // one of the hosts is paused
	deadline time.Time
}

type segment struct {
	at time.Time
	b  []byte
}

func newPipe() *pipe { return &pipe{changed: make(chan struct{})} }

func (p *pipe) signal() {
	close(p.changed)
	p.changed = make(chan struct{})
}

// write queues a copy of b. It returns false if the reading end is closed.
func (p *pipe) write(b []byte, delay time.Duration) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.gone {
		return false
	}
	p.queue = append(p.queue, segment{p.arrives.after(delay), append([]byte(nil), b...)})
	p.signal()
	return true
}

// schedule tracks the arrival time of the latest write.
type schedule struct{ last time.Time }

// after returns the arrival time of a new write, which is never before that of an earlier one.
func (s *schedule) after(delay time.Duration) time.Time {
	if at := time.Now().Add(delay); at.After(s.last) {
		s.last = at
	}
	return s.last
}

func (p *pipe) finish(delay time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.eof.IsZero() {
		p.eof = p.arrives.after(delay)
		p.signal()
	}
}

// hold suspends or resumes delivery.
func (p *pipe) hold(held bool, delay time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.held && !held {
		earliest := time.Now().Add(delay)
		for i := range p.queue {
			p.queue[i].at = later(p.queue[i].at, earliest)
		}
		p.arrives.last = later(p.arrives.last, earliest)
		if !p.eof.IsZero() {
			p.eof = later(p.eof, earliest)
		}
	}
	p.held = held
	p.signal()
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

func (p *pipe) abandon() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.gone = true
	p.queue = nil
	p.signal()
}

func (p *pipe) setDeadline(t time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.deadline = t
	p.signal()
}

func (p *pipe) read(b []byte) (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for {
		now := time.Now()
		var due time.Time
		switch {
		case p.gone:
			return 0, net.ErrClosed
		case p.held:
		case len(p.queue) > 0 && !p.queue[0].at.After(now):
			n := copy(b, p.queue[0].b)
			p.queue[0].b = p.queue[0].b[n:]
			if len(p.queue[0].b) == 0 {
				p.queue = p.queue[1:]
			}
			return n, nil
		case len(p.queue) > 0:
			due = p.queue[0].at
		case !p.eof.IsZero() && !p.eof.After(now):
			return 0, io.EOF
		case !p.eof.IsZero():
			due = p.eof
		}
		if !p.deadline.IsZero() {
			if !p.deadline.After(now) {
				return 0, os.ErrDeadlineExceeded
			}
			if due.IsZero() || p.deadline.Before(due) {
				due = p.deadline
			}
		}
		var timer *time.Timer
		var fires <-chan time.Time
		if !due.IsZero() {
			timer = time.NewTimer(due.Sub(now))
			fires = timer.C
		}
		changed := p.changed
		p.mu.Unlock()
		select {
		case <-changed:
		case <-fires:
		}
		if timer != nil {
			timer.Stop()
		}
		p.mu.Lock()
	}
}
