package peerauth_test

import (
	"crypto/tls"
	"fmt"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// forEachPeerLink calls f for both directions between any two of three replicas.
func forEachPeerLink(f func(simnet.Link)) {
	for from := range 3 {
		for to := range 3 {
			if from != to {
				f(simnet.Link{From: fmt.Sprint("replica", from), To: fmt.Sprint("replica", to)})
			}
		}
	}
}

// All peer connections end at once when a shared certificate expires, or a firewall forgets them.
// The timeouts for reconnecting must then cover the handshakes, at any supported distance.
func TestResetOfDistantPeersCausesNoEvictionOrFailover(t *testing.T) {
	t.Parallel()
	handshakes := map[string]func(*tls.Config){
		"TLS 1.3": func(*tls.Config) {},
		"TLS 1.3 with a second hello": func(c *tls.Config) {
			server := c.Clone()
			server.CurvePreferences = []tls.CurveID{tls.CurveP384} // the first hello has no share for it
			server.NextProtos = []string{"h2"}
			c.GetConfigForClient = func(*tls.ClientHelloInfo) (*tls.Config, error) { return server, nil }
		},
		"TLS 1.2": func(c *tls.Config) { c.MaxVersion = tls.VersionTLS12 },
	}

	for name, configure := range handshakes {
		// 100 ms is the longest round trip that the default failure timeout supports.
		for _, ms := range []time.Duration{10, 25, 60, 100} {
			roundTrip := ms * time.Millisecond
			t.Run(fmt.Sprint(name, "/", roundTrip), func(t *testing.T) {
				run(t, func(t *testing.T) { testResetOfPeers(t, roundTrip, configure) })
			})
		}
	}
}

func testResetOfPeers(t *testing.T, roundTrip time.Duration, configure func(*tls.Config)) {
	ca := newAuthority(year)
	g := newGroup(t, 3, func(host string) *tls.Config {
		config := ca.replicaConfig(host)
		configure(config)
		return config
	})
	forEachPeerLink(func(l simnet.Link) { g.Network().Slow(l, roundTrip/2) })
	conn := g.Dial("client")
	time.Sleep(10 * time.Second) // the estimate of the round-trip time rises slowly

	events := g.Replica(0).Status().Events
	for range 3 {
		forEachPeerLink(func(l simnet.Link) { g.Network().Reset(l.From, l.To) })
		if err := invoke(t, conn, methodWrite); err != nil {
			t.Fatal(err)
		}
		time.Sleep(3*time.Second + 37*time.Millisecond) // the next reset meets another phase of the heartbeats
	}

	if got := g.Replica(g.Primary()).Status().Events; len(got) != len(events) {
		t.Errorf("the membership changed: %+v", got[len(events):])
	}
}
