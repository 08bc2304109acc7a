package election

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	"github.com/understudy-rpc/understudy/internal/dial"
)

// redialDelay is how long a connection may leave all requests unanswered before another is dialed.
const redialDelay = 200 * time.Millisecond

// A redialer moves a client that has a single endpoint to a new connection when etcd stops
// responding. The endpoint may be a load balancer, and hedging on one connection would then reach
// the same hung member every time. Requests in flight stay on the old connection, in case etcd is
// merely slow.
type redialer struct {
	client    *clientv3.Client
	dialer    *dial.Dialer
	responses atomic.Uint64
	current   atomic.Pointer[replacement] // nil while the client's own connection is used
	dialing   sync.Mutex                  // held by the one redial that is running
}

// A replacement is a connection that is used instead of the client's own.
type replacement struct {
	conn      *grpc.ClientConn
	endpoints []string
	close     func()
}

// pick returns the connection for a request that was issued on conn.
func (r *redialer) pick(conn *grpc.ClientConn) *grpc.ClientConn {
	c := r.current.Load()
	if c != nil && conn == r.client.ActiveConnection() && slices.Equal(c.endpoints, r.client.Endpoints()) {
		return c.conn
	}
	return conn
}

func (r *redialer) unary(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn,
	invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	conn = r.pick(conn)
	responses := r.responses.Load()
	defer time.AfterFunc(redialDelay, func() { r.redial(conn, responses) }).Stop()
	err := invoke(ctx, method, req, reply, conn, opts...)
	if err == nil {
		r.responses.Add(1)
	}
	return err
}

func (r *redialer) stream(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string,
	open grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	return open(ctx, desc, r.pick(conn), method, opts...)
}

// redial runs when an etcd request on the connection stalled is overdue, and moves the client to a
// new connection. A single endpoint may be a load balancer, behind which the old connection would
// always reach the same hung member. responses is the client's count of responses when the request
// began; if that has changed, etcd is responding after all.
func (r *redialer) redial(stalled *grpc.ClientConn, responses uint64) {
	// With several endpoints, a retry reaches another member anyway. One redial runs at a time.
	endpoints := r.client.Endpoints()
	if len(endpoints) != 1 || r.responses.Load() != responses || !r.dialing.TryLock() {
		return
	}
	defer r.dialing.Unlock()

	// gRPC itself redials a connection that is not ready. But it waits long for a handshake, in
	// case etcd is busy, and that handshake too may have reached a hung member.
	timeout := 2 * redialDelay
	if stalled.GetState() != connectivity.Ready {
		timeout = dial.ConnectTimeout
		if awaitReady(r.client.Ctx(), stalled, timeout) {
			return
		}
	}

	// The endpoint may also be a name for several members, of which the last one dialed has hung.
	r.dialer.DemoteLastWorked(addressOf(endpoints[0]))

	conn, err := r.client.Dial(endpoints[0])
	if err != nil {
		return
	}
	ctx, cancel := context.WithCancel(r.client.Ctx())
	context.AfterFunc(ctx, func() { _ = conn.Close() })
	if !awaitReady(ctx, conn, timeout) || r.responses.Load() != responses {
		cancel()
		return
	}

	if old := r.current.Swap(&replacement{conn, endpoints, cancel}); old != nil {
		defer old.close()
	}
	select { // let the old connection's requests finish, and limit the rate of new connections
	case <-time.After(attemptTimeout):
	case <-ctx.Done():
	}
}

// awaitReady reports whether conn completes its handshake in time, which a hung member does not.
func awaitReady(ctx context.Context, conn *grpc.ClientConn, timeout time.Duration) bool {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	conn.Connect()
	for state := conn.GetState(); state != connectivity.Ready; state = conn.GetState() {
		if !conn.WaitForStateChange(ctx, state) {
			return false
		}
	}
	return true
}
