package dial

import (
	"context"
	"fmt"
	"net"
	"slices"
	"sync/atomic"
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

func TestDialSkipsADeadAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var current atomic.Pointer[nameserver]
		current.Store(&nameserver{ips: []string{"10.0.0.1", "10.0.0.2"}})
		d := newDialer(&current)
		d.Connect = func(ctx context.Context, addr string) (net.Conn, error) {
			if addr == "10.0.0.1:1" {
				<-ctx.Done()
				return nil, ctx.Err()
			}
			conn, _ := net.Pipe()
			return conn, nil
		}

		durations := map[time.Duration]bool{}
		for range 64 {
			began := time.Now()
			if _, err := d.Dial(t.Context(), "etcd:1"); err != nil {
				t.Fatal(err)
			}
			durations[time.Since(began)] = true
		}
		if len(durations) != 2 || !durations[0] || !durations[ConnectTimeout] {
			t.Errorf("the dials took %v, want 0 or %v at random", durations, ConnectTimeout)
		}
	})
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
