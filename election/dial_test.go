package election

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/understudy-rpc/understudy/internal/dial"
)

// emptyKV is an etcd without keys.
type emptyKV struct{ pb.UnimplementedKVServer }

func (*emptyKV) Range(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
	return &pb.RangeResponse{Header: new(pb.ResponseHeader)}, nil
}

// delayedConn receives nothing until ready is closed.
type delayedConn struct {
	net.Conn
	ready <-chan struct{}
}

func (c delayedConn) Read(b []byte) (int, error) {
	<-c.ready
	return c.Conn.Read(b)
}

func TestDialToleratesSlowHandshakes(t *testing.T) {
	for name, tt := range map[string]struct {
		first, later time.Duration // how long the handshakes take
		want         time.Duration
	}{
		"a busy etcd":                          {3 * time.Second, 3 * time.Second, 3 * time.Second},
		"a hung member behind a load balancer": {time.Minute, 0, 2 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				connect := serveEmptyKV(t)

				var dials atomic.Int32
				dialer := &dial.Dialer{Connect: func(ctx context.Context, _ string) (net.Conn, error) {
					delay := tt.later
					if dials.Add(1) == 1 {
						delay = tt.first
					}
					handshake, cancel := context.WithTimeout(t.Context(), delay)
					t.Cleanup(cancel)

					conn, err := connect(ctx)
					return delayedConn{conn, handshake.Done()}, err
				}}
				wantRead(t, dialer, "10.0.0.1:2379", tt.want)
			})
		})
	}
}

// serveEmptyKV returns a function that connects to a new etcd without keys.
func serveEmptyKV(t *testing.T) func(context.Context) (net.Conn, error) {
	lis := bufconn.Listen(1 << 16)
	server := grpc.NewServer()
	pb.RegisterKVServer(server, new(emptyKV))
	go func() { _ = server.Serve(lis) }() // fails only after Stop
	t.Cleanup(server.Stop)
	return lis.DialContext
}

// wantRead fails the test unless a new client of the endpoint reads a record in time.
func wantRead(t *testing.T, dialer *dial.Dialer, endpoint string, timeout time.Duration) {
	t.Helper()
	client, err := dialWith(dialer, []string{endpoint}, nil, "", "")
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()

	ctx, cancel := context.WithTimeout(t.Context(), timeout+time.Millisecond)
	defer cancel()
	if _, err := NewEtcdStore(client).Open("g", Config{}).Read(ctx); err != nil {
		t.Errorf("no read within %v: %v", timeout, err)
	}
}

func TestDialSkipsAHungMemberOfAName(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		connect := serveEmptyKV(t)
		wantRead(t, &dial.Dialer{
			LookupHost: func(context.Context, string) ([]string, error) {
				return []string{"10.0.0.1", "10.0.0.2"}, nil
			},
			Connect: func(ctx context.Context, addr string) (net.Conn, error) {
				conn, err := connect(ctx)
				if addr == "10.0.0.1:2379" {
					handshake, cancel := context.WithTimeout(t.Context(), time.Minute)
					t.Cleanup(cancel)
					return delayedConn{conn, handshake.Done()}, err
				}
				return conn, err
			},
		}, "etcd:2379", 2*time.Second)
	})
}

func TestDialAcceptsAnAddressWithAZone(t *testing.T) {
	wantDial(t, "[fe80::1%eth0]:2379", "[fe80::1%eth0]:2379")
}

// strings.Split leaves such a space in "a:1, b:1".
func TestDialTrimsItsEndpoints(t *testing.T) { wantDial(t, " 127.0.0.1:2379", "127.0.0.1:2379") }

// wantDial fails the test unless a client with the endpoint connects to want.
func wantDial(t *testing.T, endpoint, want string) {
	synctest.Test(t, func(t *testing.T) {
		connect := serveEmptyKV(t)
		wantRead(t, &dial.Dialer{Connect: func(ctx context.Context, addr string) (net.Conn, error) {
			if addr != want {
				t.Errorf("dialed %q, want %q", addr, want)
			}
			return connect(ctx)
		}}, endpoint, time.Second)
	})
}
