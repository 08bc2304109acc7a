package scenario

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// A clientHost is the machine of one client, and counts its connections.
type clientHost struct {
	network *simnet.Network
	name    string

	// isProxied puts a proxy before every replica, which accepts and acknowledges everything.
	isProxied atomic.Bool

	opened, open atomic.Int32
}

type hostConn struct {
	net.Conn
	host     *clientHost
	isClosed atomic.Bool
}

func (h *clientHost) dial(ctx context.Context, addr string) (net.Conn, error) {
	attempt := ctx
	if h.isProxied.Load() {
		var cancel context.CancelFunc
		attempt, cancel = context.WithTimeout(ctx, 10*time.Millisecond)
		defer cancel()
	}

	conn, err := h.network.Dialer(h.name)(attempt, addr)
	if err != nil && attempt.Err() != nil && ctx.Err() == nil { // the proxy cannot reach the replica
		silent, _ := net.Pipe()
		conn, err = unforwardedConn{silent}, nil
	}
	if err != nil {
		return nil, err
	}

	h.opened.Add(1)
	h.open.Add(1)
	return &hostConn{Conn: conn, host: h}, nil
}

type unforwardedConn struct{ net.Conn }

func (unforwardedConn) Write(b []byte) (int, error) { return len(b), nil }

func (c *hostConn) HostAnswers() bool {
	if c.host.isProxied.Load() {
		return !c.isClosed.Load()
	}
	return c.Conn.(interface{ HostAnswers() bool }).HostAnswers()
}

func (c *hostConn) Close() error {
	if !c.isClosed.Swap(true) {
		c.host.open.Add(-1)
	}
	return c.Conn.Close()
}

// dialSeed connects a client whose only seed is a name that leads to addr.
func (h *clientHost) dialSeed(t *testing.T, addr string, opts ...grpc.DialOption) *grpc.ClientConn {
	dial := func(ctx context.Context, to string) (net.Conn, error) {
		return h.dial(ctx, strings.Replace(to, "service:1", addr, 1))
	}
	own := interceptor.DialOptions(transport.WithSeeds("service:1"), transport.WithClock(clock.Monotonic()),
		transport.WithLogger(verbose))
	return dialPlaintext(t, "replicated:///test", append(append(own, opts...), grpc.WithContextDialer(dial))...)
}

func (h *clientHost) wantConns(t *testing.T, opened, open int32) {
	t.Helper()
	if gotOpened, gotOpen := h.opened.Swap(0), h.open.Load(); gotOpened != opened || gotOpen != open {
		t.Errorf("the client has opened %d connections and has %d, want %d and %d", gotOpened, gotOpen, opened, open)
	}
}

func wantAddWithin(t *testing.T, conn *grpc.ClientConn, limit time.Duration) {
	t.Helper()
	began := time.Now()
	_, err := add(t.Context(), conn, "timed")
	mustSucceed(t, err)
	if took := time.Since(began); took > limit {
		t.Errorf("the call took %v, want at most %v", took, limit)
	}
}

func TestClientWaitsForAnOverloadedReplica(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		processors := newSlowProcessors(t)
		c := understudytest.New(t, 1, registerLedger, understudytest.ServerOptions(grpc.Creds(processors)))
		conn := c.Dial("client")
		wantAddWithin(t, conn, time.Second)

		// A call now takes over a second, and a ping waits behind it.
		processors.slowDown(costs{perByte: 5 * time.Millisecond}, "replica0")
		for i := range 10 {
			_, err := add(t.Context(), conn, fmt.Sprint(i, strings.Repeat("x", 200)))
			mustSucceed(t, err)
		}
		if n := processors.countHandshakes("replica0"); n > 0 {
			t.Errorf("the client has reconnected %d times, want never", n)
		}

		// The overload does not delay the detection of a dead connection.
		processors.slowDown(costs{}, "replica0")
		wantAddWithin(t, conn, 5*time.Second)
		c.Network().HalfOpen("client", "replica0")
		wantAddWithin(t, conn, 1300*time.Millisecond)
	})
}

// As on macOS, or with a dialer that wraps the socket, the kernel can report no loss.
func TestClientWithAHiddenSocketWaitsForAnOverloadedReplica(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		processors := newSlowProcessors(t)
		c := understudytest.New(t, 1, registerLedger, understudytest.ServerOptions(grpc.Creds(processors)))
		conn := c.Dial("client", grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := c.Network().Dialer("client")(ctx, addr)
			return struct{ net.Conn }{conn}, err
		}))
		wantAddWithin(t, conn, time.Second)

		processors.slowDown(costs{perByte: 5 * time.Millisecond}, "replica0")
		for i := range 10 {
			_, err := add(t.Context(), conn, fmt.Sprint(i, strings.Repeat("x", 200)))
			mustSucceed(t, err)
		}
		if n := processors.countHandshakes("replica0"); n > 0 {
			t.Errorf("the client has reconnected %d times, want never", n)
		}

		// The price is that a dead connection takes as long as behind a proxy.
		processors.slowDown(costs{}, "replica0")
		wantAddWithin(t, conn, 5*time.Second)
		c.Network().HalfOpen("client", "replica0")
		wantAddWithin(t, conn, 11*time.Second)
	})
}

// A lateConn delivers what it receives in bursts, 1.5 s late, while isLate is set.
type lateConn struct {
	net.Conn
	isLate    *atomic.Bool
	stopped   <-chan struct{}
	lastBurst time.Time
}

func (c *lateConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if c.isLate.Load() && time.Now().After(c.lastBurst) {
		select {
		case c.lastBurst = <-time.After(1500 * time.Millisecond):
		case <-c.stopped:
		}
	}
	return n, err
}

func (c *lateConn) NetConn() net.Conn { return c.Conn }

// A backup forwards the calls of a stock client as a library client, on a connection of its own.
// Both the backup and the test wrap its socket.
func TestEntryReplicaWaitsForAnOverloadedPrimary(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var c *understudytest.Cluster
		var isForwarding, isLate atomic.Bool
		var opened atomic.Int32
		dial := func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := c.Network().Dialer(hostOf(2))(ctx, addr)
			if err != nil || !isForwarding.Load() || !strings.HasPrefix(addr, hostOf(0)) {
				return conn, err
			}
			opened.Add(1)
			return &lateConn{Conn: conn, isLate: &isLate, stopped: t.Context().Done()}, nil
		}
		c = understudytest.New(t, 2, registerLedger, understudytest.Logger(verbose),
			understudytest.ReplicaOptions(replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)),
			understudytest.EachReplica(func(host string) []replica.Option {
				if host != hostOf(2) {
					return nil
				}
				return []replica.Option{replica.WithPeerDialer(dial)}
			}))
		c.Start(c.AddReplica())
		c.AwaitInSync(3)
		time.Sleep(time.Second)

		isForwarding.Store(true)
		conn := c.DialStock("stock", []int{2})
		wantAddWithin(t, conn, time.Second)

		isLate.Store(true)
		for range 5 {
			wantAddWithin(t, conn, 5*time.Second)
		}
		isLate.Store(false)
		if n := opened.Load(); n != 1 {
			t.Errorf("the backup has opened %d connections for forwarding, want 1", n)
		}

		// The wrappers do not hide a loss.
		time.Sleep(5 * time.Second)
		c.Network().HalfOpen(hostOf(2), hostOf(0))
		wantAddWithin(t, conn, 3*time.Second)
	})
}

// The host has acknowledged everything that the client has sent, so the kernel sees no fault.
func TestClientNoticesThatAnOverloadedReplicasConnectionHasDied(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 1, registerLedger)
		conn := c.Dial("client")
		wantAddWithin(t, conn, time.Second)

		c.Network().Pause("replica0")
		time.AfterFunc(3*time.Second, func() {
			c.Network().HalfOpen("client", "replica0")
		})
		link := simnet.Link{From: "client", To: "replica0"}
		dials := c.Network().Dials(link)
		call := inBackground(func() error { _, err := add(t.Context(), conn, "write"); return err })

		time.Sleep(4100 * time.Millisecond)
		if got := c.Network().Dials(link) - dials; got != 1 {
			t.Errorf("the client has dialed %d times by 1.1 s after the fault, want once", got)
		}
		c.Network().Resume("replica0")
		mustSucceed(t, <-call)
	})
}

// The replica loses its registration, and ends its streams when it rejoins as a new incarnation.
func TestStoppedReplicaCostsNoConnection(t *testing.T) {
	t.Parallel()
	for name, i := range map[string]int{"primary": 0, "backup": 1} {
		runFloor(t, name, 3, registerLedger, func(t *testing.T, g floorGroup) {
			host := &clientHost{network: g.Network(), name: "counted"}
			conn := g.Dial(host.name, grpc.WithContextDialer(host.dial))
			wantAddWithin(t, conn, time.Second)
			host.wantConns(t, 3, 3)

			g.Link(i).Partition()
			g.Network().Pause(fmt.Sprint("replica", i))
			wantAddWithin(t, conn, time.Second)
			time.Sleep(3 * time.Second)
			g.Network().Resume(fmt.Sprint("replica", i))
			g.Link(i).Heal()

			g.AwaitInSync(3)
			time.Sleep(15 * time.Second)
			wantAddWithin(t, conn, time.Second)
			host.wantConns(t, 0, 3)
		})
	}
}

// The client has made no call, so no stream keeps the replica in its list.
func TestConnectionToAnUnlistedReplicaIsKeptBriefly(t *testing.T) {
	t.Parallel()
	runFloor(t, "", 3, registerLedger, func(t *testing.T, g floorGroup) {
		host := &clientHost{network: g.Network(), name: "counted"}
		g.Dial(host.name, grpc.WithContextDialer(host.dial)).Connect()
		time.Sleep(time.Second)
		host.wantConns(t, 3, 3)

		g.Link(2).Partition()
		g.Network().Pause("replica2")
		defer g.Network().Resume("replica2")
		time.Sleep(5 * time.Second)
		host.wantConns(t, 0, 3)
		time.Sleep(10 * time.Second)
		host.wantConns(t, 0, 2)
	})
}

func TestWaitBehindAProxyEnds(t *testing.T) {
	t.Parallel()
	for name, fail := range map[string]func(c *understudytest.Cluster){
		"its connection is dead": func(c *understudytest.Cluster) { c.Network().HalfOpen("client", "replica0") },
		"it cannot reach the primary": func(c *understudytest.Cluster) {
			partition(c, "client", "replica0")
		},
		"it closes the connection, and cannot reach the primary": func(c *understudytest.Cluster) {
			c.Network().Reset("client", "replica0")
			partition(c, "client", "replica0")
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerLedger, understudytest.Logger(verbose))
				host := &clientHost{network: c.Network(), name: "client"}
				host.isProxied.Store(true)
				conn := c.Dial(host.name, grpc.WithContextDialer(host.dial))
				wantAddWithin(t, conn, time.Second)
				time.Sleep(time.Second)

				fail(c)
				wantAddWithin(t, conn, 11*time.Second)
			})
		})
	}
}

// A long failure timeout allows for pauses of a process, and says nothing about a replica's queue.
func TestWaitBehindAProxyBarelyGrowsWithTheFailureTimeout(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerLedger, failureTimeout(2*time.Second))
		host := &clientHost{network: c.Network(), name: "client"}
		host.isProxied.Store(true)
		conn := c.Dial(host.name, grpc.WithContextDialer(host.dial))
		wantAddWithin(t, conn, time.Second)
		time.Sleep(2 * time.Second)

		c.Network().HalfOpen("client", "replica0")
		wantAddWithin(t, conn, 15100*time.Millisecond)
	})
}

// The backups have not seen the client for so long that the successor gives it only SessionGrace.
func TestClientBehindAProxyKeepsItsSessionThroughATakeover(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Logger(verbose))
		host := &clientHost{network: c.Network(), name: "client"}
		host.isProxied.Store(true)
		conn := c.Dial(host.name, grpc.WithContextDialer(host.dial))
		wantAddWithin(t, conn, time.Second)
		time.Sleep(time.Second)

		c.Network().ResetEnd("replica1", "client")
		c.Network().ResetEnd("replica2", "client")
		time.Sleep(25 * time.Second)
		c.Kill(0)

		wantAddWithin(t, conn, 11*time.Second)
		if n := c.Monitor("client").Stats().Expired; n > 0 {
			t.Errorf("%d sessions have expired, want none", n)
		}
	})
}

// runSeeded runs test with a client that has made a call, and has had time to leave its seed.
func runSeeded(t *testing.T, name string, test func(*testing.T, floorGroup, *clientHost, *grpc.ClientConn)) {
	runFloor(t, name, 3, registerLedger, func(t *testing.T, g floorGroup) {
		host := &clientHost{network: g.Network(), name: "seeded"}
		conn := host.dialSeed(t, "replica0:1")
		wantAddWithin(t, conn, time.Second)
		time.Sleep(3 * time.Second)
		host.wantConns(t, 4, 3)

		test(t, g, host, conn)
	})
}

func TestSeededClientNeedsOneConnectionPerReplica(t *testing.T) {
	t.Parallel()

	runSeeded(t, "restarts", func(t *testing.T, g floorGroup, host *clientHost, conn *grpc.ClientConn) {
		for i := range 3 {
			g.Kill(i)
			wantAddWithin(t, conn, time.Second)
			g.Start(i)
			g.AwaitInSync(3)
			time.Sleep(5 * time.Second)
			host.wantConns(t, 1, 3)
		}
	})

	runSeeded(t, "the store is down", func(t *testing.T, g floorGroup, host *clientHost, conn *grpc.ClientConn) {
		// The wait for a seed must count from the last current record, not from the first.
		time.Sleep(time.Minute)

		g.Store().SetDown(true)
		defer g.Store().SetDown(false)

		// A stream that is already open would not notice the outage.
		for i := range 3 {
			g.Network().Reset(host.name, fmt.Sprint("replica", i))
			time.Sleep(time.Second)
		}
		wantAddWithin(t, conn, time.Second)
		host.wantConns(t, 3, 3)

		// The client asks its seed every 10 s, because that may lead to a replica with the store.
		time.Sleep(time.Minute)
		wantAddWithin(t, conn, time.Second)
		if n := host.opened.Load(); n < 4 || n > 6 {
			t.Errorf("the client has opened %d connections in a minute, want 4 to 6", n)
		}

		g.Store().SetDown(false)
		time.Sleep(3 * time.Second)
		host.opened.Store(0)
		time.Sleep(time.Minute)
		host.wantConns(t, 0, 3)
	})

	runSeeded(t, "all replicas are late", func(t *testing.T, g floorGroup, host *clientHost, conn *grpc.ClientConn) {
		g.Network().Pause(host.name)
		time.AfterFunc(8*time.Second, func() { g.Network().Resume(host.name) })
		wantAddWithin(t, conn, 9*time.Second)
		time.Sleep(5 * time.Second)
		host.wantConns(t, 0, 3)
	})
}

// clockToken is a token that holds the time of its issue.
type clockToken struct{}

func (clockToken) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"issued": time.Now().Format(time.RFC3339)}, nil
}

func (clockToken) RequireTransportSecurity() bool { return false }

func TestExpiredTokenCostsASeededClientNoConnection(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var denials atomic.Int32
		checkToken := func(ctx context.Context) error {
			issued, err := time.Parse(time.RFC3339, strings.Join(metadata.ValueFromIncomingContext(ctx, "issued"), ""))
			if err != nil || time.Since(issued) > 10*time.Second {
				denials.Add(1)
				return status.Error(codes.Unauthenticated, "the token has expired")
			}
			return nil
		}
		auth := understudytest.ReplicaOptions(replica.WithSessionAuth(checkToken))
		c := understudytest.New(t, 3, registerLedger, auth)

		host := &clientHost{network: c.Network(), name: "seeded"}
		conn := host.dialSeed(t, "replica0:1", grpc.WithPerRPCCredentials(clockToken{}))
		wantAddWithin(t, conn, time.Second)
		time.Sleep(70 * time.Second)

		if denials.Load() == 0 {
			t.Error("no token has expired")
		}
		host.wantConns(t, 4, 3)
	})
}

// The handshakes after an outage take most of the wait, and the first stream the rest.
func TestSlowHandshakeDoesNotUseUpTheWaitForTheRecord(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 1, registerLedger)
		host := &clientHost{network: c.Network(), name: "seeded"}
		conn := host.dialSeed(t, "replica0:1")
		conn.Connect()
		time.Sleep(3 * time.Second)
		host.wantConns(t, 2, 1)

		c.Network().Reset(host.name, "replica0")
		c.Network().Pause(host.name)
		time.Sleep(9 * time.Second)
		c.Network().Resume(host.name)
		for state := conn.GetState(); state != connectivity.Ready; state = conn.GetState() {
			conn.WaitForStateChange(t.Context(), state)
		}
		c.Network().Pause(host.name)
		host.opened.Store(0)
		time.Sleep(8 * time.Second)
		c.Network().Resume(host.name)

		time.Sleep(5 * time.Second)
		host.wantConns(t, 0, 1)
	})
}

func TestSeedThatIsAReplicaCostsNoHandshakeAfterAnOutage(t *testing.T) {
	t.Parallel()
	runFloor(t, "", 3, registerLedger, func(t *testing.T, g floorGroup) {
		host := &clientHost{network: g.Network(), name: "seeded"}
		conn := dialSeeds(t, host.dial)
		wantAddWithin(t, conn, time.Second)
		time.Sleep(3 * time.Second)
		host.wantConns(t, 4, 3)

		for range 10 { // the dials of a seed and of the replicas begin in a random order
			for i := range 3 {
				g.Network().Refuse(simnet.Link{From: host.name, To: fmt.Sprint("replica", i)})
			}
			time.Sleep(5 * time.Second)
			for i := range 3 {
				g.Network().Heal(simnet.Link{From: host.name, To: fmt.Sprint("replica", i)})
			}
			time.Sleep(5 * time.Second)
			host.wantConns(t, 3, 3)
		}
	})
}

func TestIdleSeededClientReplacesDeadConnections(t *testing.T) {
	t.Parallel()
	for name, isProxied := range map[string]bool{"direct": false, "behind a proxy": true} {
		runSeeded(t, name, func(t *testing.T, g floorGroup, host *clientHost, _ *grpc.ClientConn) {
			host.isProxied.Store(isProxied)
			for i := range 3 {
				g.Network().HalfOpen(host.name, fmt.Sprint("replica", i))
			}
			g.Start(g.AddReplica())

			time.Sleep(20 * time.Second)
			if g.Network().Dials(simnet.Link{From: host.name, To: "replica3"}) == 0 {
				t.Error("the client has not learned of a new replica")
			}
			if got := host.open.Load(); got != 4 {
				t.Errorf("the client has %d connections, want one to each of 4 replicas", got)
			}
		})
	}
}

// The old hosts have vanished without a reset, so gRPC counts their connections as ready. Three of
// the four seeds are those hosts.
func TestDeadConnectionsDoNotDelayTheSeeds(t *testing.T) {
	t.Parallel()
	for _, outage := range []time.Duration{20 * time.Second, 30 * time.Second, 40 * time.Second} {
		runFloor(t, outage.String(), 3, registerLedger, func(t *testing.T, g floorGroup) {
			var hasMoved atomic.Bool
			dial := func(ctx context.Context, addr string) (net.Conn, error) {
				if hasMoved.Load() {
					addr = strings.Replace(addr, "service:1", "replica3:1", 1)
				}
				return g.Network().Dialer("seeded")(ctx, addr)
			}
			opts := interceptor.DialOptions(transport.WithSeeds("replica0:1", "replica1:1", "replica2:1", "service:1"),
				transport.WithClock(clock.Monotonic()), transport.WithLogger(verbose))
			conn := dialPlaintext(t, "replicated:///test", append(opts, grpc.WithContextDialer(dial))...)
			wantAddWithin(t, conn, 2*time.Second)
			time.Sleep(3 * time.Second)

			for i := range 3 {
				g.Network().HalfOpen("seeded", fmt.Sprint("replica", i))
				partition(g.Cluster, "seeded", fmt.Sprint("replica", i))
			}
			for i := range 3 {
				g.Start(g.AddReplica())
				g.AwaitInSync(4)
				g.Stop(i)
				g.AwaitInSync(3)
			}
			time.Sleep(outage)
			hasMoved.Store(true)

			// Each silent seed costs seedTimeout and a delay of up to 1.2 s.
			time.Sleep(15 * time.Second)
			if g.Network().Dials(simnet.Link{From: "seeded", To: "replica4"}) == 0 {
				t.Error("the client has not found the new replicas within one round of its seeds")
			}
		})
	}
}

// The session, the watch of the record and the call each need a stream on the only connection.
func TestMaxConcurrentStreamsOfThreeSufficesWithSeeds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 1, registerLedger, understudytest.ServerOptions(grpc.MaxConcurrentStreams(3)))
		host := &clientHost{network: c.Network(), name: "seeded"}
		conn := host.dialSeed(t, "replica0:1")
		wantAddWithin(t, conn, time.Second)

		time.Sleep(time.Minute) // the grant expires, so the next call is an RPC
		host.wantConns(t, 2, 1)
		wantAddWithin(t, conn, time.Second)
	})
}

func TestUnusedShardNeedsNoConnection(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g, a, b := newShardedDeployment(t)
		host := &clientHost{network: g.Network(), name: "seeded"}
		client := g.withConn(host.dialSeed(t, "a-replica0:1"))
		client.want(rowsRun, "a", "add:1", "1")
		time.Sleep(5 * time.Second)
		if got, want := int(host.open.Load()), len(a.View().Replicas); got != want {
			t.Errorf("the client has %d connections, want %d", got, want)
		}

		// The replicas follow the other shard, so the client needs no store to find its primary.
		b.Start(b.AddReplica())
		b.AwaitInSync(3)
		b.Kill(b.Primary())
		b.AwaitInSync(2)
		time.Sleep(5 * time.Second)
		g.Store().SetDown(true)
		defer g.Store().SetDown(false)
		client.want(rowsRun, "b", "add:1", "1")
	})
}

// After a GOAWAY, the client has a second connection to the replica, but its streams stay on the
// first. That the host answers on the second is no evidence about the first.
func TestSubscriberNoticesThatADrainingConnectionHasDied(t *testing.T) {
	t.Parallel()
	const maxAge = 20 * time.Second
	sendsGoAway := understudytest.ServerOptions(grpc.KeepaliveParams(keepalive.ServerParameters{
		MaxConnectionAge: maxAge,
		Time:             time.Second,
		Timeout:          5 * time.Minute,
	}))

	runFeeds(t, 3, func(t *testing.T, g *feedGroup) {
		g.set("a", 1)
		s := g.subscribe(g.Dial("reader"), feedLatest, &feedItem{Name: "a"})
		s.want(1)
		time.Sleep(maxAge + 5*time.Second)

		g.Network().HalfOpen("reader", "replica0")
		began := time.Now()
		g.set("a", 2)
		s.want(2)
		if took := time.Since(began); took > 6*time.Second {
			t.Errorf("the event took %v, want at most 6s, as without a GOAWAY", took)
		}
	}, sendsGoAway)
}
