package scenario

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

const fleetSize = 20

// costs is the time that a processor needs for a handshake, and for each byte that it receives.
type costs struct{ handshake, perByte time.Duration }

// slowProcessors gives the client port of each replica one processor, for which its handshakes and
// messages queue. Like a real server, it learns only afterwards that a client has given up.
type slowProcessors struct {
	credentials.TransportCredentials
	stopped <-chan struct{}

	mu         sync.Mutex // guards the fields below, which are by host
	costs      map[string]costs
	freeAt     map[string]time.Time
	handshakes map[string]int
}

func newSlowProcessors(t *testing.T) *slowProcessors {
	return &slowProcessors{TransportCredentials: insecure.NewCredentials(), stopped: t.Context().Done(),
		costs: map[string]costs{}, freeAt: map[string]time.Time{}, handshakes: map[string]int{}}
}

// slowDown sets the costs of the hosts, and resets the counts of handshakes.
func (p *slowProcessors) slowDown(c costs, hosts ...string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	clear(p.handshakes)
	for _, host := range hosts {
		p.costs[host] = c
	}
}

func (p *slowProcessors) countHandshakes(host string) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.handshakes[host]
}

// process blocks until the processor behind conn has done the earlier work, and then this.
func (p *slowProcessors) process(conn net.Conn, handshakes, bytes int) {
	host, _, _ := strings.Cut(conn.LocalAddr().String(), ":")

	p.mu.Lock()
	c := p.costs[host]
	wait := max(time.Until(p.freeAt[host]), 0)
	wait += time.Duration(handshakes)*c.handshake + time.Duration(bytes)*c.perByte
	p.freeAt[host] = time.Now().Add(wait)
	p.handshakes[host] += handshakes
	p.mu.Unlock()

	select {
	case <-time.After(wait):
	case <-p.stopped:
	}
}

func (p *slowProcessors) ServerHandshake(conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	p.process(conn, 1, 0)
	return p.TransportCredentials.ServerHandshake(queuedConn{conn, p})
}

type queuedConn struct {
	net.Conn
	processors *slowProcessors
}

func (c queuedConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.processors.process(c.Conn, 0, n)
	return n, err
}

// A fleet is a group with slow processors, and clients that each renew a lease every 5 s.
type fleet struct {
	floorGroup
	processors *slowProcessors
	conns      []*grpc.ClientConn
	renewals   [fleetSize]atomic.Int64
}

// startFleet returns once every client has renewed.
func startFleet(t *testing.T, dial func(c *understudytest.Cluster, host string) *grpc.ClientConn) *fleet {
	f := &fleet{processors: newSlowProcessors(t)}
	c := understudytest.New(t, 3, registerLedger, understudytest.Logger(verbose),
		understudytest.Level(understudy.Stable), survivesPowerCut[0],
		understudytest.ServerOptions(grpc.Creds(f.processors)))
	f.floorGroup = floorGroup{Cluster: c, t: t}

	var clients sync.WaitGroup
	t.Cleanup(clients.Wait)
	for i := range fleetSize {
		conn := dial(c, fmt.Sprint("client", i))
		f.conns = append(f.conns, conn)
		clients.Go(func() { f.renew(conn, i) })
		time.Sleep(5 * time.Second / fleetSize)
	}
	f.wantRenewals(6 * time.Second)
	return f
}

// renew is the loop of client i.
func (f *fleet) renew(conn *grpc.ClientConn, i int) {
	for n := 0; f.t.Context().Err() == nil; n++ {
		ctx, cancel := context.WithTimeout(f.t.Context(), 5*time.Second)
		_, err := add(ctx, conn, fmt.Sprint(i, "/", n))
		cancel()

		pause := 500 * time.Millisecond
		if err == nil {
			f.renewals[i].Add(1)
			pause = 5 * time.Second
		}
		select {
		case <-time.After(pause):
		case <-f.t.Context().Done():
		}
	}
}

// wantRenewals fails the test unless every client renews within the time.
func (f *fleet) wantRenewals(within time.Duration) {
	f.t.Helper()
	for i := range f.renewals {
		f.renewals[i].Store(0)
	}
	time.Sleep(within)

	missing := 0
	for i := range f.renewals {
		if f.renewals[i].Load() == 0 {
			missing++
		}
	}
	if missing > 0 {
		f.t.Errorf("%d of %d clients have not renewed within %v", missing, fleetSize, within)
	}
}

// dialSeeds connects a client that has every replica as a seed. Its dialer precedes our options.
func dialSeeds(t *testing.T, dial func(context.Context, string) (net.Conn, error)) *grpc.ClientConn {
	return dialPlaintext(t, "replicated:///test", slices.Concat([]grpc.DialOption{grpc.WithContextDialer(dial)},
		interceptor.DialOptions(transport.WithSeeds("replica0:1", "replica1:1", "replica2:1"),
			transport.WithClock(clock.Monotonic()), transport.WithLogger(verbose)))...)
}

// Each replica needs 5 s for the handshakes of the fleet, and more for its messages.
func TestReturningFleetGetsIn(t *testing.T) {
	t.Parallel()
	for name, hasSeeds := range map[string]bool{"store": false, "seeds": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := startFleet(t, func(c *understudytest.Cluster, host string) *grpc.ClientConn {
					if hasSeeds {
						return dialSeeds(t, c.Network().Dialer(host))
					}
					return c.Dial(host)
				})

				f.PowerCut(0, 1, 2)
				time.Sleep(10 * time.Second)
				f.processors.slowDown(costs{250 * time.Millisecond, 100 * time.Microsecond},
					"replica0", "replica1", "replica2")
				for i := range 3 {
					f.Start(i)
				}

				f.wantRenewals(15 * time.Second)
				f.wantRenewals(6 * time.Second)
				if n := f.countHandovers(); n > 0 {
					t.Errorf("got %d handovers, want none", n)
				}
			})
		})
	}
}

// The backups answer at once, so the clients can report the primary to them as unreachable.
func TestOverloadedPrimaryKeepsItsRole(t *testing.T) {
	t.Parallel()
	for name, overload := range map[string]func(*fleet){
		"all clients reconnect": func(f *fleet) {
			f.processors.slowDown(costs{300 * time.Millisecond, 100 * time.Microsecond}, "replica0")
			for i := range fleetSize {
				f.Network().Reset(fmt.Sprint("client", i), "replica0")
			}
		},
		"all clients call at once": func(f *fleet) {
			f.processors.slowDown(costs{100 * time.Millisecond, 100 * time.Microsecond}, "replica0")
			var calls sync.WaitGroup
			for i, conn := range f.conns {
				calls.Go(func() {
					if _, err := add(f.t.Context(), conn, fmt.Sprint(i, largeRequest)); err != nil {
						f.t.Error(err)
					}
				})
			}
			calls.Wait()
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := startFleet(t, func(c *understudytest.Cluster, host string) *grpc.ClientConn {
					return c.Dial(host)
				})
				overload(f)
				f.wantRenewals(15 * time.Second)
				if n := f.countHandovers(); n > 0 {
					t.Errorf("got %d handovers, want none", n)
				}
			})
		})
	}
}

func TestCallsRetryRarelyWhileTheGroupIsDown(t *testing.T) {
	t.Parallel()
	runFloor(t, "", 3, registerLedger, func(t *testing.T, g floorGroup) {
		for i := range 3 {
			g.Network().Refuse(simnet.Link{From: "client", To: fmt.Sprint("replica", i)})
			g.Network().Reset("client", fmt.Sprint("replica", i))
		}
		write := g.write()
		time.Sleep(10 * time.Second)
		if n := g.Monitor("client").Stats().Retries; n > 25 {
			t.Errorf("the call has retried %d times in 10 s, want at most 25", n)
		}

		// The call does not wait for its next retry.
		link := simnet.Link{From: "client", To: "replica0"}
		g.Network().Heal(link)
		for dials := g.Network().Dials(link); g.Network().Dials(link) == dials; {
			time.Sleep(time.Millisecond)
		}
		began := time.Now()
		mustSucceed(t, <-write)
		if took, limit := time.Since(began), 100*time.Millisecond; took > limit {
			t.Errorf("the call took %v after the new connection, want at most %v", took, limit)
		}
	})
}

func TestClientsStartAtARandomSeed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		first := map[string]bool{}
		for range 40 {
			dialed := make(chan string)
			conn := dialSeeds(t, func(ctx context.Context, addr string) (net.Conn, error) {
				select {
				case dialed <- addr:
				case <-ctx.Done():
				}
				return nil, net.ErrClosed
			})
			call := inBackground(func() error { _, err := get(t.Context(), conn); return err })
			first[<-dialed] = true
			mustSucceed(t, conn.Close())
			_ = <-call // Close has ended it
		}
		if len(first) == 1 {
			t.Errorf("every client has started at %v", first)
		}
	})
}

// The only configured seed leads to a replica that freezes, and the next candidate is that
// replica's own address.
func TestClientSkipsAFrozenSeedAfterOneThatHasAnswered(t *testing.T) {
	t.Parallel()
	runFloor(t, "", 3, registerLedger, func(t *testing.T, g floorGroup) {
		dial := func(ctx context.Context, addr string) (net.Conn, error) {
			return g.Network().Dialer("seeded")(ctx, strings.Replace(addr, "service", "replica0", 1))
		}
		conn := dialPlaintext(t, "replicated:///test", append(
			interceptor.DialOptions(transport.WithSeeds("service:1"), transport.WithClock(clock.Monotonic()),
				transport.WithLogger(verbose)),
			grpc.WithContextDialer(dial))...)
		g.wantCall(conn, "Add", "before")

		g.Link(0).Partition()
		g.Network().Pause("replica0")
		defer g.Network().Resume("replica0")
		g.Start(g.AddReplica())

		time.Sleep(10 * time.Second)
		if g.Network().Dials(simnet.Link{From: "seeded", To: "replica3"}) == 0 {
			t.Error("the client has not learned of a new replica within 10s")
		}
	})
}

// A forgottenConn leads to a host that has accepted it, and has then rebooted. That host resets the
// connection once it receives a keepalive probe.
type forgottenConn struct{ net.Conn }

func (c forgottenConn) SetKeepAliveConfig(config net.KeepAliveConfig) error {
	if config.Idle > 0 {
		time.AfterFunc(config.Idle, func() { _ = c.Close() }) // the test sees whether it has closed
	}
	return nil
}

func (forgottenConn) Write(b []byte) (int, error) { return len(b), nil }

func TestClientNoticesARebootDuringAHandshake(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 1, registerLedger)
		var hasRebooted atomic.Bool
		conn := c.Dial("client", grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			if hasRebooted.Swap(true) {
				return c.Network().Dialer("client")(ctx, addr)
			}
			silent, _ := net.Pipe()
			return forgottenConn{silent}, nil
		}))

		began := time.Now()
		_, err := add(t.Context(), conn, "write")
		mustSucceed(t, err)
		if took, limit := time.Since(began), 3*time.Second; took > limit {
			t.Errorf("the call took %v, want at most %v", took, limit)
		}
	})
}

// A user's dialer may need longer than the limit on a TCP connection, as for a tunnel.
func TestSlowDialerConnects(t *testing.T) {
	t.Parallel()
	runFloor(t, "", 3, registerLedger, func(_ *testing.T, g floorGroup) {
		conn := g.Dial("tunnel", grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			select {
			case <-time.After(3500 * time.Millisecond):
				return g.Network().Dialer("tunnel")(ctx, addr)
			case <-ctx.Done():
				return nil, ctx.Err()
			}
		}))
		g.wantCall(conn, "Add", "slow")
	})
}

func TestSlowDialerConnectsToASeed(t *testing.T) {
	t.Parallel()
	runFloor(t, "", 3, registerLedger, func(t *testing.T, g floorGroup) {
		dial := func(ctx context.Context, addr string) (net.Conn, error) {
			select {
			case <-time.After(2500 * time.Millisecond):
				return g.Network().Dialer("tunnel")(ctx, addr)
			case <-ctx.Done():
				return nil, ctx.Err()
			}
		}
		conn := dialPlaintext(t, "replicated:///test", append(
			interceptor.DialOptions(transport.WithSeeds("replica0:1", "replica1:1"),
				transport.WithClock(clock.Monotonic()), transport.WithLogger(verbose)),
			grpc.WithContextDialer(dial))...)
		_, err := add(t.Context(), conn, "slow")
		mustSucceed(t, err)
	})
}

// One attempt follows another at once, which must not keep the connection in state Connecting.
func TestConnectionFailsWhileItsDialsTimeOut(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 1, registerLedger)
		partition(c, "client", "replica0")
		conn := c.Dial("client")
		conn.Connect()

		time.Sleep(2500 * time.Millisecond)
		if got := conn.GetState(); got != connectivity.TransientFailure {
			t.Errorf("got state %v, want %v", got, connectivity.TransientFailure)
		}
	})
}

// The dialer is the test kit's, which has no limit of its own.
func TestClientNoticesAHealedPartitionWithinASecond(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 1, registerLedger)
		partition(c, "client", "replica0")
		conn := c.Dial("client")
		call := inBackground(func() error { _, err := add(t.Context(), conn, "write"); return err })

		time.Sleep(5100 * time.Millisecond)
		healLink(c, "client", "replica0")
		began := time.Now()
		mustSucceed(t, <-call)
		if took := time.Since(began); took > time.Second {
			t.Errorf("the call took %v after the partition had healed, want at most 1s", took)
		}
	})
}
