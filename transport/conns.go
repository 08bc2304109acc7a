package transport

import (
	"context"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	"github.com/understudy-rpc/understudy/transport/internal/route"
)

// connSet gives each ClientConn that uses one set of dial options its own serviceConn. It is safe
// for concurrent use.
type connSet struct {
	opts   []Option
	manual bool         // see serviceConn.manual
	first  *serviceConn // serves the first ClientConn
	conns  sync.Map     // *grpc.ClientConn to *serviceConn, until the ClientConn is closed

	mu        sync.Mutex // serializes additions to conns and guards firstUsed
	firstUsed bool
}

func newConnSet(opts []Option, manual bool) *connSet {
	s := &connSet{opts: slices.Clone(opts), manual: manual}
	s.first = s.newConn()
	return s
}

func (s *connSet) newConn() *serviceConn {
	c := newServiceConn(s.opts...)
	c.manual = s.manual
	return c
}

// get returns the serviceConn of conn, creating it if necessary.
func (s *connSet) get(conn *grpc.ClientConn) *serviceConn {
	if c, ok := s.conns.Load(conn); ok {
		return c.(*serviceConn)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if c, ok := s.conns.Load(conn); ok {
		return c.(*serviceConn)
	}
	c := s.first
	if s.firstUsed {
		c = s.newConn()
	}
	s.firstUsed = true
	if conn.GetState() != connectivity.Shutdown { // otherwise nothing would remove the entry
		s.conns.Store(conn, c)
		c.cfg.monitor.client.Store(c)
	}
	return c
}

// routes returns the callbacks for the ClientConn whose resolver receives resolverConn. If this
// version of gRPC does not reveal the ClientConn, the options serve only one connection.
func (s *connSet) routes(resolverConn any) *route.Client {
	c := s.first
	conn := s.first.prober.ClientConn(resolverConn)
	if conn != nil {
		c = s.get(conn)
		_, _ = c.lifecycle.bind(conn) // Open and every call report the error
		_ = c.register(conn)
	}
	routes := c.routes()
	if config := c.serviceConfig(); s.manual {
		routes.ServiceConfig = config
	}
	routes.Close = func() {
		c.close()
		s.conns.CompareAndDelete(conn, c)
	}
	return routes
}

// unary is a grpc.UnaryClientInterceptor.
func (s *connSet) unary(
	ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoker grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	return s.get(conn).unary(ctx, method, req, reply, conn, invoker, opts...)
}

// stream is a grpc.StreamClientInterceptor.
func (s *connSet) stream(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, streamer grpc.Streamer,
	opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	return s.get(conn).stream(ctx, desc, conn, method, streamer, opts...)
}
