package dial

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

// nameserver gives one answer for every name, after a delay.
type nameserver struct {
	delay time.Duration
	ips   []string
	err   error
}

// newDialer returns a Dialer that uses the nameserver in current when a lookup begins.
func newDialer(current *atomic.Pointer[nameserver]) *Dialer {
	return &Dialer{LookupHost: func(context.Context, string) ([]string, error) {
		s := current.Load()
		time.Sleep(s.delay)
		return s.ips, s.err
	}}
}

func TestResolveFollowsTheNameservers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var current atomic.Pointer[nameserver]
		d := newDialer(&current)
		slow := func(ip string) nameserver { return nameserver{delay: 5 * time.Second, ips: []string{ip}} }

		for _, step := range []struct {
			name  string
			pause time.Duration
			ns    nameserver
			want  []string
			took  time.Duration
		}{
			{"the first lookup is slow", 0, slow("10.0.0.1"), nil, time.Second},
			{"a later attempt gets its answer", 3500 * time.Millisecond, slow("10.0.0.1"),
				[]string{"10.0.0.1:1"}, 500 * time.Millisecond},
			{"the last answer replaces a slow one", 0, slow("10.0.0.2"), []string{"10.0.0.1:1"}, time.Second},
			{"an overdue lookup causes no wait", 0, slow("10.0.0.2"), []string{"10.0.0.1:1"}, 0},
			{"a slow lookup finds the new address", 5 * time.Second,
				nameserver{err: &net.DNSError{IsTimeout: true}}, []string{"10.0.0.2:1"}, 0},
			{"a prompt answer applies at once", 0, nameserver{ips: []string{"::1"}}, []string{"[::1]:1"}, 0},
			{"a deleted name has no address", 0, nameserver{err: &net.DNSError{IsNotFound: true}}, nil, 0},
		} {
			time.Sleep(step.pause)
			current.Store(&step.ns)
			began := time.Now()
			got, err := d.Resolve(t.Context(), "pod:1")
			took := time.Since(began)
			if !slices.Equal(got, step.want) || (err == nil) != (got != nil) || took != step.took {
				t.Errorf("%s: got %v, %v after %v; want %v after %v", step.name, got, err, took, step.want, step.took)
			}
		}
	})
}

// A network is a Dialer with fake servers. An address drops packets unless servers lists it.
type network struct {
	*Dialer
	t          *testing.T
	nameserver atomic.Pointer[nameserver]
	servers    sync.Map // of server, by IP address
}

type server struct {
	delay   time.Duration
	refuses bool
}

type fakeConn struct {
	net.Conn
	ip       string
	isClosed atomic.Bool
}

func (c *fakeConn) Close() error {
	c.isClosed.Store(true)
	return nil
}

func newNetwork(t *testing.T, ips ...string) *network {
	n := &network{t: t}
	n.nameserver.Store(&nameserver{ips: ips})
	n.Dialer = newDialer(&n.nameserver)
	n.Connect = func(ctx context.Context, addr string) (net.Conn, error) {
		ip, _, _ := net.SplitHostPort(addr)
		s := server{delay: time.Hour}
		if listed, ok := n.servers.Load(ip); ok {
			s = listed.(server)
		}

		select {
		case <-time.After(s.delay):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
		if s.refuses {
			return nil, syscall.ECONNREFUSED
		}
		return &fakeConn{ip: ip}, nil
	}

	t.Cleanup(func() { time.Sleep(lookupTimeout) }) // in fake time, for the last lookup
	return n
}

// wantDial fails the test unless a dial connects to ip after the given time.
func (n *network) wantDial(ctx context.Context, ip string, after time.Duration) *fakeConn {
	n.t.Helper()
	began := time.Now()
	conn, err := n.Dial(ctx, "pod:1")
	if err != nil {
		n.t.Fatal(err)
	}

	got := conn.(*fakeConn)
	if took := time.Since(began); got.ip != ip || took != after {
		n.t.Fatalf("connected to %s after %v, want %s after %v", got.ip, took, ip, after)
	}
	synctest.Wait()
	return got
}

func TestSilentAddressDelaysOnlyTheFirstDial(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t, "fd00::1", "fd00::2", "10.0.0.1")
		n.servers.Store("10.0.0.1", server{})

		n.wantDial(t.Context(), "10.0.0.1", AttemptDelay) // the families alternate
		for range 8 {
			n.wantDial(t.Context(), "10.0.0.1", 0)
		}
	})
}

func TestNextDialDoesNotEndASlowOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t, "10.0.0.1", "10.0.0.2")
		n.servers.Store("10.0.0.1", server{delay: 3 * AttemptDelay})
		n.wantDial(t.Context(), "10.0.0.1", 3*AttemptDelay)
	})
}

func TestFailedAddressGoesLast(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t, "10.0.0.1", "10.0.0.2", "10.0.0.3")
		n.servers.Store("10.0.0.1", server{refuses: true})
		n.servers.Store("10.0.0.2", server{})
		n.servers.Store("10.0.0.3", server{})
		n.wantDial(t.Context(), "10.0.0.2", 0)

		n.servers.Store("10.0.0.1", server{})
		for _, next := range []string{"10.0.0.3", "10.0.0.1", "10.0.0.2"} {
			n.DemoteLastWorked("pod:1")
			n.wantDial(t.Context(), next, 0)
		}
	})
}

func TestDialReturnsTheFirstError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t, "10.0.0.1", "10.0.0.2")
		n.servers.Store("10.0.0.1", server{refuses: true})
		if _, err := n.Dial(t.Context(), "pod:1"); !errors.Is(err, syscall.ECONNREFUSED) {
			t.Errorf("got %v, want %v", err, syscall.ECONNREFUSED)
		}
	})
}

func TestAddressWhoseHandshakeHangsGoesLast(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t, "10.0.0.1", "10.0.0.2")
		n.servers.Store("10.0.0.1", server{})
		n.servers.Store("10.0.0.2", server{})

		handshake, cancel := context.WithTimeout(t.Context(), HandshakeTimeout)
		defer cancel()
		n.wantDial(handshake, "10.0.0.1", 0)
		<-handshake.Done()
		synctest.Wait()

		n.wantDial(t.Context(), "10.0.0.2", 0)
	})
}

func TestDeadNameserverDoesNotDelayAnAddressThatHasWorked(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t, "10.0.0.1")
		n.servers.Store("10.0.0.1", server{})
		n.wantDial(t.Context(), "10.0.0.1", 0)

		n.nameserver.Store(&nameserver{delay: 5 * time.Second, err: &net.DNSError{IsTimeout: true}})
		conn := n.wantDial(t.Context(), "10.0.0.1", 0)
		time.Sleep(10 * time.Second)
		if conn.isClosed.Load() {
			t.Error("the failed lookup has closed the connection")
		}
	})
}

func TestDialForgetsAnAddressThatALookupOmits(t *testing.T) {
	const lookupTime = 10 * time.Millisecond
	moved := nameserver{delay: lookupTime, ips: []string{"10.0.0.2"}}
	deleted := nameserver{delay: lookupTime, err: &net.DNSError{IsNotFound: true}}

	start := func(t *testing.T, later nameserver) *network {
		n := newNetwork(t, "10.0.0.1")
		n.servers.Store("10.0.0.1", server{})
		n.servers.Store("10.0.0.2", server{})
		n.wantDial(t.Context(), "10.0.0.1", 0)
		n.nameserver.Store(&later)
		return n
	}

	t.Run("the old address is silent", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			n := start(t, moved)
			n.servers.Delete("10.0.0.1")
			n.wantDial(t.Context(), "10.0.0.2", lookupTime)
		})
	})

	for name, later := range map[string]nameserver{"moved": moved, "deleted": deleted} {
		t.Run("another server has the address of a name that was "+name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := start(t, later)
				conn := n.wantDial(t.Context(), "10.0.0.1", 0)
				time.Sleep(lookupTime)
				synctest.Wait()

				if !conn.isClosed.Load() {
					t.Error("the connection to the old address is still open")
				}
				if got := n.LastWorked("pod:1"); got != "" {
					t.Errorf("the next attempt begins with %s", got)
				}
			})
		})
	}
}

// gRPC closes the socket after a failed handshake, before it ends the dialer's context.
func TestClosedSocketIsRecognized(t *testing.T) {
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer lis.Close()
	conn, err := net.Dial("tcp", lis.Addr().String())
	if err != nil {
		t.Fatal(err)
	}

	if isClosed(conn) {
		t.Error("an open socket counts as closed")
	}
	if err := conn.Close(); err != nil {
		t.Fatal(err)
	}
	if !isClosed(conn) {
		t.Error("a closed socket counts as open")
	}
}

func TestDialerKeepsALimitedNumberOfNames(t *testing.T) {
	var current atomic.Pointer[nameserver]
	current.Store(&nameserver{ips: []string{"10.0.0.1"}})
	d := newDialer(&current)
	for i := range 2*maxHosts + 1 {
		_, _ = d.Resolve(t.Context(), fmt.Sprint("pod", i, ":1")) // only the size matters
	}
	if len(d.hosts) > maxHosts {
		t.Errorf("the dialer keeps %d names, want at most %d", len(d.hosts), maxHosts)
	}
}

func TestOnlyNamesNeedALookup(t *testing.T) {
	for addr, want := range map[string]bool{
		"etcd:2379": true, "10.0.0.1:1": false, "[fe80::1%eth0]:1": false, ":2379": false, "etcd": false,
		"unix:etcd.sock": false, "unix:///run/etcd.sock": false,
	} {
		if got := HasName(addr); got != want {
			t.Errorf("HasName(%q) = %v, want %v", addr, got, want)
		}
	}
}
