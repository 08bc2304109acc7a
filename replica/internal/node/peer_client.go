package node

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/timeouts"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// maxPeerMessage limits a message between replicas: a full send queue plus one maximal request.
const maxPeerMessage = member.MaxQueueBytes + wire.MaxMessage + 1<<20

// peers is one incarnation's connections to the other replicas, by address.
type peers struct {
	n     *Node
	mu    sync.Mutex // guards conns and their lastUsed fields
	conns map[string]*peerConn
}

// peerConn is a connection to one peer. It can become half-open without an error, for example when
// a NAT drops it or the peer's host fails, and every new RPC would then hang. peerConn therefore
// closes the socket when an RPC times out with no data received, so that gRPC reconnects.
type peerConn struct {
	cc       *grpc.ClientConn
	lastUsed time.Duration

	n        *Node
	lastRead atomic.Int64             // the value of clock when data last arrived
	conn     atomic.Pointer[net.Conn] // the most recently dialed socket
}

func newPeers(n *Node) *peers { return &peers{n: n, conns: map[string]*peerConn{}} }

// client returns a client for the peer at addr, connecting if necessary. The reconnect backoff is
// capped at half the heartbeat timeout, so that every such timeout includes an attempt.
// (ResetConnectBackoff would reconnect immediately, but it races with new subconnections.)
func (p *peers) client(addr string) (pb.PeerClient, error) {
	cc, err := p.conn(addr)
	if err != nil {
		return nil, err
	}
	return pb.NewPeerClient(cc), nil
}

// conn returns the connection that client uses.
func (p *peers) conn(addr string) (*grpc.ClientConn, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.conns == nil {
		return nil, errStopped
	}
	if c := p.conns[addr]; c != nil {
		c.lastUsed = p.n.clock()
		return c.cc, nil
	}
	dial := p.n.config.Dial
	if dial == nil {
		dial = func(ctx context.Context, addr string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "tcp", addr)
		}
	}
	c := &peerConn{n: p.n, lastUsed: p.n.clock()}
	cc, err := grpc.NewClient("passthrough:///"+addr,
		grpc.WithTransportCredentials(p.n.peerAuth.DialCredentials()), grpc.WithIdleTimeout(0),
		grpc.WithStaticStreamWindowSize(wire.StreamWindow), grpc.WithStaticConnWindowSize(wire.ConnWindow),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxPeerMessage), grpc.MaxCallSendMsgSize(maxPeerMessage)),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{
				BaseDelay: member.RetryInterval / 5, Multiplier: 1.6,
				MaxDelay: min(p.n.Timeouts().Failure(), timeouts.Default) / 2,
			},
			MinConnectTimeout: 2 * p.n.Timeouts().Step(),
		}),
		grpc.WithNoProxy(), grpc.WithDefaultCallOptions(grpc.ForceCodecV2(wire.Codec{})),
		grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := dial(ctx, addr)
			if err != nil {
				return nil, err
			}
			c.conn.Store(&conn)
			return trackedConn{conn, c}, nil
		}),
		grpc.WithUnaryInterceptor(c.unary), grpc.WithStreamInterceptor(c.stream),
	)
	if err != nil {
		return nil, err
	}
	c.cc = cc
	p.conns[addr] = c
	return cc, nil
}

// prune closes connections to replicas that have left the view, which gRPC would otherwise redial
// indefinitely. It keeps those that are connected or were recently used.
func (p *peers) prune(view election.State) {
	listed := map[string]bool{}
	for _, r := range view.Addressable() {
		listed[r.PeerAddr] = true
	}
	p.mu.Lock()
	var left []*peerConn
	for addr, c := range p.conns {
		if !listed[addr] && c.cc.GetState() != connectivity.Ready &&
			p.n.clock()-c.lastUsed > 2*p.n.Timeouts().Failure() {
			left = append(left, c)
			delete(p.conns, addr)
		}
	}
	p.mu.Unlock()
	for _, c := range left {
		_ = c.cc.Close()
	}
}

func (p *peers) close() {
	p.mu.Lock()
	conns := p.conns
	p.conns = nil
	p.mu.Unlock()
	for _, c := range conns { // outside the lock, because Close may block
		_ = c.cc.Close()
	}
}

// trackedConn records the time of the last successful read.
type trackedConn struct {
	net.Conn
	c *peerConn
}

// Read implements net.Conn.
func (t trackedConn) Read(b []byte) (int, error) {
	n, err := t.Conn.Read(b)
	if n > 0 {
		t.c.lastRead.Store(int64(t.c.n.clock()))
	}
	return n, err
}

// closeIfUnresponsive is called when an RPC fails. If ctx is done, it closes the socket if no data
// has arrived for a heartbeat timeout, or during an RPC that lasted as long as a pre-vote.
func (c *peerConn) closeIfUnresponsive(ctx context.Context, began time.Duration) {
	if ctx.Err() == nil {
		return
	}
	lastRead, now := time.Duration(c.lastRead.Load()), c.n.clock()
	if conn := c.conn.Load(); conn != nil &&
		(lastRead < now-c.n.Timeouts().Failure() || lastRead < began && now-began >= c.n.Timeouts().PreVote(0)) {
		_ = (*conn).Close()
	}
}

// unary is a grpc.UnaryClientInterceptor.
func (c *peerConn) unary(
	ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	began := c.n.clock()
	err := invoke(ctx, method, req, reply, cc, opts...)
	if err != nil {
		c.closeIfUnresponsive(ctx, began)
	}
	return err
}

// stream is a grpc.StreamClientInterceptor.
func (c *peerConn) stream(
	ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, streamer grpc.Streamer,
	opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	began := c.n.clock()
	s, err := streamer(ctx, desc, cc, method, opts...)
	if err != nil {
		c.closeIfUnresponsive(ctx, began)
		return nil, err
	}
	return &trackedStream{s, ctx, c, began}, nil
}

// trackedStream calls closeIfUnresponsive when the stream fails.
type trackedStream struct {
	grpc.ClientStream
	ctx   context.Context // the caller's context; the stream's own is always done after a failure
	c     *peerConn
	began time.Duration
}

// RecvMsg implements grpc.ClientStream.
func (s *trackedStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if err != nil {
		s.c.closeIfUnresponsive(s.ctx, s.began)
	}
	return err
}
