package fleetnode

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/keepalive"

	"github.com/understudy-rpc/understudy/bench/kv"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/pausenode"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	serverclient "github.com/understudy-rpc/understudy/server/client"
)

const (
	// maxOpening limits the clients that make their first call at once, so that the start of the
	// clients is not already the overload that the benchmark measures.
	maxOpening  = 2
	callTimeout = 30 * time.Second // of every call but a worker's heartbeats

	stockServiceConfig = `{"loadBalancingConfig": [{"round_robin": {}}], "methodConfig": [{
		"name": [{"service": "` + serviceName + `"}], "retryPolicy": {"maxAttempts": 5, "initialBackoff": "0.1s",
		"maxBackoff": "1s", "backoffMultiplier": 2, "retryableStatusCodes": ["UNAVAILABLE"]}}]}`
)

// DialStock returns a stock gRPC client with the settings of docs/guides/stock-clients.md.
// seeds lists the replicas' addresses, separated by commas.
func DialStock(seeds, group, tlsDir string, opts ...grpc.DialOption) (*grpc.ClientConn, error) {
	delays := backoff.DefaultConfig
	delays.MaxDelay = time.Second
	return pausenode.DialStock(seeds, group, tlsDir, append([]grpc.DialOption{
		grpc.WithDefaultServiceConfig(stockServiceConfig),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: delays, MinConnectTimeout: 5 * time.Second}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
	}, opts...)...)
}

// clients is the state of a client process. Each client has its own connection and certificate.
// Connections and workers last until the process ends. The parent must not send other commands
// while the first DoStartWorkers or DoWriteEach runs, because those dial.
type clients struct {
	config
	conns   []*grpc.ClientConn // nil until the client's first call
	tracker *tracker
}

func runClients(cfg config, out io.Writer) error {
	c := &clients{config: cfg, conns: make([]*grpc.ClientConn, cfg.clients), tracker: newTracker(cfg.clients)}
	return process.NewLink[Command, Report](out).Serve(context.Background(), os.Stdin, c.handle)
}

func (c *clients) handle(ctx context.Context, cmd Command) (Report, error) {
	switch cmd.Do {
	case DoMemory:
		return Report{LiveBytes: meter.LiveMemory()}, nil
	case DoStartWorkers:
		return Report{}, c.forEach(ctx, func(i int) error {
			w := &worker{index: i, name: c.nameOf(i), term: cmd.Term, conn: c.conns[i], tracker: c.tracker}
			return w.start(ctx)
		})
	case DoBeginWindow:
		c.tracker.beginWindow()
		return Report{}, nil
	case DoWindow:
		return Report{Window: c.tracker.report(cmd.Since)}, nil
	case DoWriteEach:
		return Report{}, c.forEach(ctx, func(i int) error { return c.call(ctx, DoWrite, i) })
	case DoWrite, DoRead:
		began := time.Now()
		err := c.call(ctx, cmd.Do, cmd.Client)
		return Report{Latency: time.Since(began)}, err
	case DoSchedIdle:
		return Report{}, useSchedIdle()
	}
	return Report{}, process.Unknown(cmd)
}

func (c *clients) nameOf(i int) string { return fmt.Sprint("quiet-", c.first+i) }

// forEach calls f with the index of each client, a few at a time. It first dials, if necessary. It
// stops after an error, because each further call could wait for callTimeout.
func (c *clients) forEach(ctx context.Context, f func(i int) error) error {
	all, ctx := errgroup.WithContext(ctx)
	all.SetLimit(maxOpening)
	for i := range c.conns {
		if ctx.Err() != nil {
			break
		}

		all.Go(func() (err error) {
			if c.conns[i] == nil {
				if c.conns[i], err = c.dial(i); err != nil {
					return err
				}
			}
			if err := f(i); err != nil {
				return fmt.Errorf("client %d: %w", i, err)
			}
			return nil
		})
	}
	return all.Wait()
}

func (c *clients) dial(i int) (*grpc.ClientConn, error) {
	tlsDir := ClientTLSDir(c.dir, c.first+i)
	dialer := grpc.WithContextDialer(c.connect)
	if c.stock {
		return DialStock(c.seeds, c.group, tlsDir, dialer)
	}

	cfg := serverclient.Config{Etcd: c.etcd, Seeds: c.seeds, TLS: tlsDir}
	return cfg.Dial(c.group, serverclient.WithDialOptions(dialer))
}

// connect opens a connection to a replica, and counts the handshake that gRPC then begins. A stats
// handler would miss the handshakes that a client abandons.
func (c *clients) connect(ctx context.Context, addr string) (net.Conn, error) {
	dialer := net.Dialer{KeepAlive: -1} // gRPC's own dialer sends no probe for hours
	conn, err := dialer.DialContext(ctx, "tcp", addr)
	if err != nil {
		return nil, err
	}

	c.tracker.recordHandshake()
	if c.hidesSocket { // a library client would ask the kernel about lost packets
		return struct{ net.Conn }{conn}, nil
	}
	return conn, nil
}

// call makes one call with client i. do is DoWrite or DoRead.
func (c *clients) call(ctx context.Context, do string, i int) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	session := kv.NewKVClient(c.conns[i])
	if do == DoRead {
		_, err := session.Get(ctx, &kv.GetRequest{Key: c.nameOf(i)})
		return err
	}
	_, err := session.Put(ctx, &kv.Record{Key: c.nameOf(i)})
	return err
}
