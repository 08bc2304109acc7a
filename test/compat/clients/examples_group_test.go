//go:build unix

package clients

import (
	"context"
	"flag"
	"fmt"
	"net"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/netfault"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/etcdproc"
	"github.com/understudy-rpc/understudy/test/harness/stock"
)

// logReplica is the first argument with which the test binary runs a replica of a logGroup.
const logReplica = "log-replica"

var clientsDir = flag.String("clients", "", "`directory` that test/harness/stock/install.sh has filled")

// exampleKinds are the files that users copy.
var exampleKinds = []stock.Kind{stock.Node, stock.Python}

// A logGroup is a group for the clients of examples/. Its methods fail the test on error.
type logGroup struct {
	*stock.Group
	t *testing.T

	peerLinks [stock.GroupSize][stock.GroupSize]netfault.Link // by the dialing and the dialed replica
}

// startLogGroup starts a group whose replicas get further flags of runLogReplica.
func startLogGroup(t *testing.T, flags ...string) *logGroup {
	t.Helper()
	if *clientsDir == "" {
		t.Skip("needs other programs: run make suite NAME=clients")
	}
	g := &logGroup{t: t}

	dir := filepath.Join(*logDir, t.Name())
	g.check(os.MkdirAll(dir, 0o700))

	var routers []string
	var err error
	g.Group, err = stock.NewGroup(stock.Config{
		Service: "log", Etcd: etcdproc.Start(t).Addr(), Dir: dir, Clients: *clientsDir,
		Args: func(i int) []string { return append([]string{logReplica, "-router", routers[i]}, flags...) },
	})
	g.check(err)
	t.Cleanup(g.Stop)

	// The replicas dial each other through routers, so that a test can isolate one.
	for from := range stock.GroupSize {
		router, err := netfault.NewRouter(func(target string) *netfault.Link {
			return &g.peerLinks[from][slices.Index(g.PeerAddrs(), target)]
		})
		g.check(err)
		t.Cleanup(router.Close)
		routers = append(routers, router.Addr())
	}

	g.check(g.Start(0, 1, 2))
	g.awaitReady()
	return g
}

func (g *logGroup) check(err error) {
	g.t.Helper()
	if err != nil {
		g.t.Fatal(err)
	}
}

func (g *logGroup) awaitReady() (primary int) {
	g.t.Helper()
	primary, err := g.AwaitReady(g.t.Context())
	g.check(err)
	return primary
}

// connect starts a client that calls the replica entry, at its address among addrs.
func (g *logGroup) connect(kind stock.Kind, addrs []string, entry int) *stock.Client {
	g.t.Helper()
	c, err := g.StartClient(kind)
	g.check(err)
	g.check(c.Connect(g.t.Context(), addrs, entry))
	return c
}

// connectAll starts a client in each language.
func (g *logGroup) connectAll(addrs []string, entry int) (clients []*stock.Client) {
	g.t.Helper()
	for _, kind := range exampleKinds {
		clients = append(clients, g.connect(kind, addrs, entry))
	}
	return clients
}

func (g *logGroup) entryReplica(c *stock.Client) int {
	g.t.Helper()
	entry, err := c.EntryReplica(g.t.Context())
	g.check(err)
	return entry
}

func (g *logGroup) received() stock.Received {
	g.t.Helper()
	received, err := g.Received(g.t.Context())
	g.check(err)
	return received
}

// awaitTakes waits until the sum of some replicas' counts satisfies isReached.
func (g *logGroup) awaitTakes(replicas []int, isReached func(stock.Takes) bool) {
	g.t.Helper()
	g.check(process.Poll(g.t.Context(), stepTimeout, func() error {
		var sum stock.Takes
		for _, i := range replicas {
			takes, err := g.Takes(g.t.Context(), i)
			g.check(err)
			sum.Open += takes.Open
			sum.Ended += takes.Ended
		}

		if !isReached(sum) {
			return fmt.Errorf("the calls of Take at the replicas %v are still at %+v", replicas, sum)
		}
		return nil
	}))
}

// finish ends a load, and checks its history.
func (g *logGroup) finish(load *stock.Load) {
	g.t.Helper()
	writes, err := load.Finish(g.t.Context(), g.awaitReady())
	g.check(err)
	g.t.Logf("%d writes: none failed, and no write, job or subscriber's entry was lost or repeated", writes)
}

// wantDelays checks how long the writes and subscribers of each client have waited since start.
func (g *logGroup) wantDelays(load *stock.Load, clients []*stock.Client, start time.Time, limit time.Duration) {
	g.t.Helper()
	for _, c := range clients {
		delays := load.Delays(c, start)
		wantWithin(g.t, "the slowest write of "+c.Name, delays.SlowestWrite, limit)
		wantWithin(g.t, "the longest silence of a subscriber of "+c.Name, delays.Staleness, limit)
	}
}

// forEachPeerLink calls f with each link between a replica and the others.
func (g *logGroup) forEachPeerLink(i int, f func(*netfault.Link)) {
	for other := range stock.GroupSize {
		if other != i {
			f(&g.peerLinks[i][other])
			f(&g.peerLinks[other][i])
		}
	}
}

// startProxies returns, for each replica, an address that leads to it over link(replica).
func (g *logGroup) startProxies(link func(int) *netfault.Link) (addrs []string) {
	g.t.Helper()
	for i, target := range g.Addrs() {
		proxy, err := netfault.NewProxy(target, link(i))
		g.check(err)
		g.t.Cleanup(proxy.Close)
		addrs = append(addrs, proxy.Addr())
	}
	return addrs
}

// A bottleneck is a link that all connections share. Their data crosses it in the order of arrival.
type bottleneck struct {
	bitsPerSecond int

	mu        sync.Mutex
	busyUntil time.Time
}

// wrap is a netfault.Link.Wrap that limits what clients send.
func (b *bottleneck) wrap(client, server net.Conn) (net.Conn, net.Conn) {
	return limitedConn{client, b}, server
}

// cross returns once n bytes have crossed the link.
func (b *bottleneck) cross(n int) {
	b.mu.Lock()
	if now := time.Now(); b.busyUntil.Before(now) {
		b.busyUntil = now
	}
	b.busyUntil = b.busyUntil.Add(time.Duration(8*n) * time.Second / time.Duration(b.bitsPerSecond))
	arrival := b.busyUntil
	b.mu.Unlock()

	time.Sleep(time.Until(arrival))
}

type limitedConn struct {
	net.Conn
	link *bottleneck
}

func (c limitedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.link.cross(n)
	return n, err
}

// runLogReplica does what server.Main does with the same flags, which this module cannot import.
func runLogReplica(args []string) error {
	f := flag.NewFlagSet(logReplica, flag.ContinueOnError)
	router := f.String("router", "", "")
	token := f.String("token", "", "")
	service := f.String("service", "", "")
	name := f.String("name", "", "")
	etcd := f.String("etcd", "", "")
	tlsDir := f.String("tls", "", "")
	journalDir := f.String("journal", "", "")
	addr := f.String("listen", "", "")
	peerAddr := f.String("peers", "", "")
	if err := f.Parse(args); err != nil {
		return err
	}

	config, err := stock.ReadTLS(*tlsDir, *service)
	if err != nil {
		return err
	}
	creds := credentials.NewTLS(config)
	clients, err := net.Listen("tcp", *addr)
	if err != nil {
		return err
	}
	peers, err := net.Listen("tcp", *peerAddr)
	if err != nil {
		return err
	}
	j, err := disk.Open(*journalDir, disk.Sync)
	if err != nil {
		return err
	}
	defer j.Close()

	readiness := health.NewServer()
	replicaOptions := []replica.Option{
		replica.WithName(*name), replica.WithJournal(j), replica.WithHealthServer(readiness),
		replica.WithPeerListener(peers, creds, creds), replica.WithPeerDialer(netfault.Via(*router)),
		replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous), replica.WithoutContextValues(),
		replica.WithDeterministic(),
	}
	serverOptions := []grpc.ServerOption{grpc.Creds(creds)}
	if auth := tokenAuth(*token); auth != "" {
		replicaOptions = append(replicaOptions, replica.WithSessionAuth(auth.check))
		serverOptions = append(serverOptions,
			grpc.ChainUnaryInterceptor(auth.intercept), grpc.ChainStreamInterceptor(auth.interceptStream))
	}
	r, err := replica.New(context.Background(), "etcd://"+*etcd+"/"+*service, stock.Tables(), replicaOptions...)
	if err != nil {
		return err
	}

	agent := new(stock.Agent)
	outermost := []grpc.ServerOption{grpc.ChainUnaryInterceptor(new(attemptScripts).intercept), agent.TakeGate()}
	s := grpc.NewServer(slices.Concat(outermost, interceptor.ServerOptions(r), agent.ServerOptions(), serverOptions)...)
	stock.Register(r.Registrar(s))
	healthpb.RegisterHealthServer(s, readiness)
	agent.Start(r, os.Stdout)

	terminated, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	go func() {
		<-terminated.Done()
		_ = r.Stop(context.Background()) // the replica has logged the cause
	}()
	return r.Serve(context.Background(), s, clients)
}
