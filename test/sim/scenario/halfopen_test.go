package scenario

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// The idle connection between two backups is half-open, as if a firewall had dropped its state.
// When the primary crashes, its successor reaches the other backup on a new connection and does not
// evict it. The only cost is one request timeout.
func TestHalfOpenConnectionBetweenBackups(t *testing.T) {
	for _, level := range levels {
		t.Run(level.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerLedger, understudytest.Level(level),
					understudytest.WrapElection(func(host string, e election.Election) election.Election {
						// replica2 must win, because it connected to replica1 for its snapshot.
						return riggedElection{e, func() bool { return host != "replica1" }}
					}))
				l := startLoad(t, c, 1, 20*time.Millisecond)
				time.Sleep(10 * time.Second)
				before := c.View()
				c.Network().HalfOpen("replica1", "replica2")
				killed := time.Since(fakeStart)
				c.Kill(0)
				time.Sleep(5 * time.Second)
				l.settle([]int{2, 1})
				if after := c.View(); len(after.InSync) != 2 || !after.IsInSync(before.InSync[1]) ||
					!after.IsInSync(before.InSync[2]) {
					t.Errorf("in-sync set changed from %v to %v, want both backups kept", before.InSync, after.InSync)
				}
				for _, m := range l.calls {
					if took := m.end - m.began; m.end > killed && took > 250*time.Millisecond {
						t.Errorf("%s took %v, want at most 250ms", m.name, took)
					}
				}
			})
		})
	}
}

// The connection between the primary and a backup becomes half-open. The backup reconnects and ends
// up in-sync, possibly as a new incarnation.
func TestHalfOpenConnectionToThePrimary(t *testing.T) {
	for _, level := range levels {
		t.Run(level.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerLedger, understudytest.Level(level))
				l := startLoad(t, c, 1, 5*time.Millisecond)
				time.Sleep(time.Second)
				c.Network().HalfOpen("replica0", "replica1")
				time.Sleep(3 * time.Second)
				l.settle(allExcept(3))
			})
		})
	}
}

// Replicas and clients stop dialing a replica that has left the group, because its replacement may
// have a different address.
func TestDepartedReplicasAreNotRedialed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Level(understudy.Stable))
		l := startLoad(t, c, 1, 10*time.Millisecond)
		for range 2 {
			c.Kill(c.Primary())
			time.Sleep(5 * time.Second)
		}
		p := c.Primary()
		l.finish()
		time.Sleep(5 * time.Second)
		from := []string{fmt.Sprint("replica", p), "client0"}
		before := map[simnet.Link]int{}
		for _, host := range from {
			for i := range 3 {
				link := simnet.Link{From: host, To: fmt.Sprint("replica", i)}
				before[link] = c.Network().Dials(link)
			}
		}
		time.Sleep(time.Minute)
		for link, n := range before {
			if more := c.Network().Dials(link) - n; more > 0 {
				t.Errorf("%s dialed departed replica %s %d times in a minute, want 0", link.From, link.To, more)
			}
		}
	})
}

// Some or all of a client's connections become half-open, while it is idle or during a call. The
// client reconnects, and the call completes in about a second instead of reaching its deadline.
func TestHalfOpenConnectionsOfAClient(t *testing.T) {
	for _, to := range [][]string{{"replica0"}, {"replica1"}, {"replica0", "replica1", "replica2"}} {
		for _, level := range levels {
			t.Run(fmt.Sprint(level, to), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					c := understudytest.New(t, 3, registerSlowLedger, understudytest.Level(level))
					conn := c.Dial("client0")
					call := func(name string, limit time.Duration, fault func()) {
						t.Helper()
						ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
						defer cancel()
						began := time.Now()
						if fault != nil {
							time.AfterFunc(10*time.Millisecond, fault)
						}
						if _, err := add(ctx, conn, name); err != nil {
							t.Fatalf("%s: %v", name, err)
						}
						if took := time.Since(began); took > limit {
							t.Errorf("call %q took %v, want at most %v", name, took, limit)
						}
					}
					halfOpen := func() {
						for _, host := range to {
							c.Network().HalfOpen("client0", host)
						}
					}
					call("first", 500*time.Millisecond, nil)
					time.Sleep(20 * time.Second)
					halfOpen()
					call("after", 1500*time.Millisecond, nil)
					time.Sleep(5 * time.Second)
					call("later", 100*time.Millisecond, nil)
					call("meanwhile", 1500*time.Millisecond, halfOpen)
					time.Sleep(5 * time.Second)
					call("probe", 500*time.Millisecond, nil) // detects a half-open connection to a backup
					time.Sleep(5 * time.Second)
					call("last", 100*time.Millisecond, nil)
					if n := len(c.State(c.Primary()).(*slowLedger).all()); n != 6 {
						t.Errorf("%d calls were executed, want 6", n)
					}
				})
			})
		}
	}
}

// The primary crashes while all of an idle client's connections are half-open.
func TestHalfOpenConnectionsAtAFailover(t *testing.T) {
	for _, level := range levels {
		t.Run(level.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerLedger, understudytest.Level(level))
				conn := c.Dial("client0")
				for i, name := range []string{"before", "after"} {
					ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
					defer cancel()
					began := time.Now()
					if _, err := add(ctx, conn, name); err != nil {
						t.Fatalf("%s: %v", name, err)
					}
					if took := time.Since(began); took > 3*time.Second {
						t.Errorf("call %q took %v, want at most 3s", name, took)
					}
					if i > 0 {
						break
					}
					time.Sleep(10 * time.Second)
					for i := range 3 {
						c.Network().HalfOpen("client0", fmt.Sprint("replica", i))
					}
					c.Kill(0)
				}
			})
		})
	}
}

// A slow handler must not look like a dead connection, because the primary still answers pings.
func TestSlowHandlerCausesNoReconnect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerSlowestLedger)
		conn := c.Dial("client0")
		link := simnet.Link{From: "client0", To: "replica0"}
		for i := range 2 {
			dials := c.Network().Dials(link)
			if _, err := add(t.Context(), conn, fmt.Sprint(i)); err != nil {
				t.Fatal(err)
			}
			if n := c.Network().Dials(link); i > 0 && n != dials {
				t.Errorf("client redialed the primary %d times during a 10 s call, want 0", n-dials)
			}
		}
	})
}

type slowestLedger struct{ ledger }

func (l *slowestLedger) add(ctx context.Context, name string) (int64, error) {
	time.Sleep(10 * time.Second)
	return l.ledger.add(ctx, name)
}

func registerSlowestLedger(s grpc.ServiceRegistrar) replica.Snapshotter {
	l := &slowestLedger{}
	s.RegisterService(&counterDesc, l)
	return l
}

// The client's connection to the only possible successor is half-open, as after a reboot of that
// host. Nothing reveals that before the failover: the primary relays the client's writes, and reads
// never go to backups. The client repeats a call that reaches its deadline.
func TestHalfOpenConnectionToTheSuccessor(t *testing.T) {
	for _, tc := range []struct {
		name, method string
		size         int
		timeout      time.Duration
	}{
		{"write", "Add", 1, 5 * time.Second},
		{"read", "Get", 0, 5 * time.Second},
		{"large write", "Add", 3 << 20, 5 * time.Second},
		{"short deadline", "Get", 0, 100 * time.Millisecond},
	} {
		for _, level := range []understudy.Level{understudy.Reflected, understudy.Stable} {
			for _, fault := range []string{"crash", "isolation"} {
				name := fmt.Sprint(tc.name, "/", level, "/", fault)
				runFloor(t, name, 3, registerLedger, func(t *testing.T, g floorGroup) {
					time.Sleep(2 * time.Second)
					g.Network().HalfOpen("client", "replica1")
					if fault == "crash" {
						g.Kill(0)
					} else {
						defer g.stall(0)()
					}
					for began := time.Now(); ; {
						ctx, cancel := context.WithTimeout(t.Context(), tc.timeout)
						_, err := invoke(ctx, g.conn, tc.method, strings.Repeat("x", tc.size))
						cancel()
						if took := time.Since(began); took > 3*time.Second {
							t.Fatalf("call returned %v after %v, want success within 3s", err, took)
						} else if err == nil {
							return
						}
					}
				}, understudytest.Level(level), minInSync(1), neverPrimary("replica2"))
			}
		}
	}
}

func neverPrimary(host string) understudytest.Option {
	return understudytest.EachReplica(func(h string) []replica.Option {
		if h == host {
			return []replica.Option{replica.WithNeverPrimary()}
		}
		return nil
	})
}
