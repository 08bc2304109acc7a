package understudytest

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

// DialStock connects an ordinary gRPC client on the named host to the given replicas, which need
// replica.WithStockClients. As behind a TCP load balancer, each new connection goes to the next
// replica that is running, starting with the first. The client is closed when the test ends.
func (c *Cluster) DialStock(host string, replicas []int, opts ...grpc.DialOption) *grpc.ClientConn {
	c.t.Helper()
	var hosts []string
	for _, i := range replicas {
		hosts = append(hosts, c.nodes[i].host)
	}
	var dials atomic.Int32
	dial := func(ctx context.Context, _ string) (net.Conn, error) {
		for range hosts {
			if addr, ok := c.addrs.Load(hosts[int(dials.Add(1)-1)%len(hosts)]); ok {
				if conn, err := c.net.Dialer(host)(ctx, addr.(string)); err == nil {
					return conn, nil
				}
			}
		}
		return nil, errors.New("no replica accepts connections")
	}
	conn, err := grpc.NewClient("passthrough:///"+group, slices.Concat([]grpc.DialOption{
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithContextDialer(dial),
	}, c.outer, opts)...)
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() { _ = conn.Close() })
	return conn
}
