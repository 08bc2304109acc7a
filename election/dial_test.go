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
				lis := bufconn.Listen(1 << 16)
				server := grpc.NewServer()
				pb.RegisterKVServer(server, new(emptyKV))
				go func() { _ = server.Serve(lis) }() // fails only after Stop
				defer server.Stop()

				var dials atomic.Int32
				dialer := &dial.Dialer{Connect: func(ctx context.Context, _ string) (net.Conn, error) {
					delay := tt.later
					if dials.Add(1) == 1 {
						delay = tt.first
					}
					handshake, cancel := context.WithTimeout(t.Context(), delay)
					t.Cleanup(cancel)

					conn, err := lis.DialContext(ctx)
					return delayedConn{conn, handshake.Done()}, err
				}}
				client, err := dialWith(dialer, []string{"10.0.0.1:2379"}, nil, "", "")
				if err != nil {
					t.Fatal(err)
				}
				defer client.Close()

				ctx, cancel := context.WithTimeout(t.Context(), tt.want+time.Millisecond)
				defer cancel()
				if _, err := NewEtcdStore(client).Open("g", Config{}).Read(ctx); err != nil {
					t.Errorf("no read within %v: %v", tt.want, err)
				}
			})
		})
	}
}
