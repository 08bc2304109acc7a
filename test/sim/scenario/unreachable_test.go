package scenario

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// wantCall fails the test unless a call succeeds within 5 s.
func (g floorGroup) wantCall(conn *grpc.ClientConn, method, request string) {
	g.t.Helper()
	ctx, cancel := context.WithTimeout(g.t.Context(), 5*time.Second)
	defer cancel()
	if _, err := invoke(ctx, conn, method, request); err != nil {
		g.t.Fatal(err)
	}
}

func (g floorGroup) countHandovers() (n int) {
	for _, e := range g.Replica(g.Primary()).Status().Events {
		if e.Kind == replica.EventHandover {
			n++
		}
	}
	return n
}

// The primary reaches etcd and its backups, so nothing but its clients can show that it is useless.
// The idle clients must not count as reaching it.
func TestPrimaryThatNoClientReachesHandsOver(t *testing.T) {
	for i, fault := range linkFaults {
		for k, caller := range []string{"writer", "reader", "new"} {
			level := levels[(i+k)%len(levels)]
			name := fmt.Sprint(fault.name, "/", caller, "/", level)
			runFloor(t, name, 3, registerLedger, func(t *testing.T, g floorGroup) {
				clients := append(dialWitnesses(t, g.Cluster, 2), "client", "new")
				fault.apply.between(g.Cluster, clients, []string{"replica0"})
				switch caller {
				case "writer":
					g.wantCall(g.conn, "Add", "write")
				case "reader":
					g.wantCall(g.conn, "Get", "")
				case "new":
					g.wantCall(g.Dial("new"), "Add", "write")
				}
				time.Sleep(5 * time.Second)
				if s := g.Replica(g.Primary()).Status(); g.countHandovers() != 1 || s.Unreachable != "" {
					t.Errorf("status has events %v and Unreachable %q, want one handover", s.Events, s.Unreachable)
				}
			}, understudytest.Level(level), minInSync(1))
		}
	}
}

// One host still reaches the primary, and keeps starting short jobs. Their sessions are no sign
// that the other clients are queueing for a busy primary.
func TestNewClientsDoNotPostponeAHandover(t *testing.T) {
	runFloor(t, "a job every 200 ms", 3, registerLedger, func(t *testing.T, g floorGroup) {
		clients := append(dialWitnesses(t, g.Cluster, 8), "client")

		ctx, stop := context.WithCancel(t.Context())
		var jobs sync.WaitGroup
		defer jobs.Wait()
		defer stop()
		jobs.Go(func() {
			for ctx.Err() == nil {
				conn := g.Dial("jobs")
				_, _ = add(ctx, conn, "job") // only its session matters
				time.Sleep(200 * time.Millisecond)
				_ = conn.Close()
			}
		})

		linkFault(partition).between(g.Cluster, clients, []string{"replica0"})
		g.wantCall(g.conn, "Add", "write")
	}, minInSync(1))
}

// Every call ends before a keepalive check finds it overdue, and most checks find no call at all.
func TestClientWithShortDeadlinesReportsAnUnreachablePrimary(t *testing.T) {
	runFloor(t, "", 3, registerLedger, func(t *testing.T, g floorGroup) {
		partition(g.Cluster, "client", "replica0")

		for began := time.Now(); ; time.Sleep(time.Second) {
			ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
			_, err := get(ctx, g.conn)
			cancel()
			if err == nil {
				return
			}
			if time.Since(began) > 5*time.Second {
				t.Fatalf("calls still fail after 5s: %v", err)
			}
		}
	})
}

// The client keeps checking after a call has ended without an answer, but only until it gets one.
func TestClientFallsSilentAfterAnUnansweredCall(t *testing.T) {
	runFloor(t, "", 3, registerLedger, func(t *testing.T, g floorGroup) {
		countWrites := func() (n int) {
			for i := range 3 {
				n += g.Network().Writes()[simnet.Link{From: "client", To: hostOf(i)}]
			}
			return n
		}

		g.Network().Pause("client")
		ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
		defer cancel()
		if _, err := get(ctx, g.conn); err == nil {
			t.Fatal("the call of a paused client has succeeded")
		}
		g.Network().Resume("client")

		time.Sleep(2 * time.Second)
		before := countWrites()
		time.Sleep(10 * time.Second)
		if n := countWrites() - before; n > 0 {
			t.Errorf("the idle client has written %d times, want never", n)
		}
	})
}

// Other clients reach the primary, so it neither answers this one nor hands over.
func TestIdleClientStopsReportingAnUnreachablePrimary(t *testing.T) {
	runFloor(t, "", 3, registerLedger, func(t *testing.T, g floorGroup) {
		dialWitnesses(t, g.Cluster, 2)
		partition(g.Cluster, "client", "replica0")

		ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
		defer cancel()
		if _, err := get(ctx, g.conn); err == nil {
			t.Fatal("a call has reached the primary through the partition")
		}

		time.Sleep(40 * time.Second)
		toBackup := simnet.Link{From: "client", To: hostOf(1)}
		before := g.Network().Writes()[toBackup]
		time.Sleep(10 * time.Second)
		if n := g.Network().Writes()[toBackup] - before; n > 0 {
			t.Errorf("the idle client has written %d times to a backup, want never", n)
		}
	})
}

// A narrowConn has a path that drops large packets. TCP delivers nothing after the first of them.
type narrowConn struct {
	net.Conn
	isStuck atomic.Bool
}

func (c *narrowConn) Write(b []byte) (int, error) {
	if len(b) > 1400 {
		c.isStuck.Store(true)
	}
	if c.isStuck.Load() {
		return len(b), nil
	}
	return c.Conn.Write(b)
}

func (c *narrowConn) HostAnswers() bool { return !c.isStuck.Load() }

// Each client keeps opening a new stream, which then loses its large request again. The trial
// mtu-primary of the suite network shows this with real packets.
func TestReconnectingClientsDoNotPostponeAHandover(t *testing.T) {
	runFloor(t, "large packets are lost", 3, registerLedger, func(t *testing.T, g floorGroup) {
		var callers sync.WaitGroup
		defer callers.Wait()

		for i := range 8 {
			host := fmt.Sprint("caller", i)
			conn := g.Dial(host, grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
				conn, err := g.Network().Dialer(host)(ctx, addr)
				if err != nil || addr != "replica0:1" {
					return conn, err
				}
				return &narrowConn{Conn: conn}, nil
			}))
			g.wantCall(conn, "Add", "small")

			callers.Go(func() {
				time.Sleep(time.Second + time.Duration(i)*20*time.Millisecond)
				ctx, cancel := context.WithTimeout(t.Context(), 2400*time.Millisecond)
				defer cancel()
				if _, err := add(ctx, conn, strings.Repeat("x", 2000)); err != nil {
					t.Errorf("%s: %v", host, err)
				}
			})
		}
	})
}

// A client reports a paused primary, and the backups relay that once they resume. The partition
// stands for the pause, and for the time that the client then needs to reconnect.
func TestReportsFromAPauseCauseNoHandover(t *testing.T) {
	for wantHandovers, recovers := range []bool{true, false} {
		var paused atomic.Int64
		runFloor(t, fmt.Sprint("recovers=", recovers), 3, registerLedger, func(t *testing.T, g floorGroup) {
			partition(g.Cluster, "client", "replica0")
			write := g.write()
			for began := time.Now(); g.Replica(0).Status().Unreachable == ""; time.Sleep(10 * time.Millisecond) {
				if time.Since(began) > 5*time.Second {
					t.Fatal("the primary has received no report of the blocked client")
				}
			}
			paused.Store(int64(2 * time.Second))
			time.Sleep(700 * time.Millisecond)
			if recovers {
				healLink(g.Cluster, "client", "replica0")
			}
			g.wantCode(write, codes.OK)
			time.Sleep(5 * time.Second)
			if n := g.countHandovers(); n != wantHandovers {
				t.Errorf("got %d handovers, want %d", n, wantHandovers)
			}
		}, understudytest.Clocks(func(string) func() time.Duration {
			began := time.Now()
			return func() time.Duration { return time.Hour + time.Since(began) + time.Duration(paused.Load()) }
		}))
	}
}

// Only a stock client that calls the primary itself shows that clients can reach it.
func TestWorkingStockClientsOutweighABlockedClient(t *testing.T) {
	for entry, wantHandovers := range []int{0, 1} {
		runFloor(t, fmt.Sprint("calling replica", entry), 3, registerLedger, func(t *testing.T, g floorGroup) {
			stock := g.DialStock("stock", []int{entry})
			partition(g.Cluster, "client", "replica0")
			write := g.write()
			for i := range 30 {
				g.wantCall(stock, "Add", fmt.Sprint(i))
				time.Sleep(200 * time.Millisecond)
			}
			if n := g.countHandovers(); n != wantHandovers {
				t.Errorf("got %d handovers, want %d", n, wantHandovers)
			}
			g.wantCode(write, codes.OK) // at the latest once the stock client is idle
		}, understudytest.ReplicaOptions(replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)))
	}
}

// The backup still receives the client's stream, so the primary expects it to acknowledge directly.
func TestCallsArePromptIfOnlyABackupsPacketsToTheClientAreDropped(t *testing.T) {
	runFloor(t, "", 3, registerLedger, func(t *testing.T, g floorGroup) {
		g.wantCall(g.conn, "Add", "before")
		drop(g.Cluster, "replica1", "client")
		for i := range 30 {
			began := time.Now()
			g.wantCall(g.conn, "Add", fmt.Sprint(i))
			if time.Since(began) > 100*time.Millisecond {
				t.Fatalf("call %d took %v", i, time.Since(began))
			}
			time.Sleep(170 * time.Millisecond)
		}
	}, understudytest.Level(understudy.Stable))
}

// dialWithMTU connects a client whose large packets are dropped on the way to the hosts with a
// prefix.
func (g floorGroup) dialWithMTU(prefix string) *grpc.ClientConn {
	conn := g.Dial("mtu", grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
		c, err := g.Network().Dialer("mtu")(ctx, addr)
		if err == nil && strings.HasPrefix(addr, prefix) {
			c = &narrowConn{Conn: c}
		}
		return c, err
	}))
	g.wantCall(conn, "Add", "small")
	return conn
}

var largeRequest = strings.Repeat("x", 2000)

func TestPrimaryWhoseLargePacketsAreDroppedHandsOver(t *testing.T) {
	for _, method := range []string{"Add", "Get"} {
		runFloor(t, method, 3, registerLedger, func(t *testing.T, g floorGroup) {
			_ = g.conn.Close()
			g.wantCall(g.dialWithMTU("replica0"), method, largeRequest)
		})
	}
}

// The client's large requests reach no replica. The backups receive its writes before its reports,
// so those are never delivered. Its reads go to the primary only.
func TestClientThatNoPrimaryCanServeCausesNoFlapping(t *testing.T) {
	for method, want := range map[string]int{"Add": 0, "Get": 1} {
		runFloor(t, method, 3, registerLedger, func(t *testing.T, g floorGroup) {
			_ = g.conn.Close()
			_, err := invoke(t.Context(), g.dialWithMTU("replica"), method, largeRequest)
			if n := g.countHandovers(); err == nil || n != want {
				t.Errorf("call returned %v after %d handovers, want an error and %d", err, n, want)
			}
		})
	}
}

func TestStatusExplainsWhyAnUnreachablePrimaryStays(t *testing.T) {
	for want, prepare := range map[string]func(floorGroup){
		"at least as many clients reach the primary (1)": func(g floorGroup) { dialWitnesses(g.t, g.Cluster, 1) },
		"never-primary": func(g floorGroup) {
			g.Kill(1)
			g.AwaitInSync(2)
		},
	} {
		runFloor(t, want, 3, registerLedger, func(t *testing.T, g floorGroup) {
			prepare(g)
			epoch := g.View().Epoch
			partition(g.Cluster, "client", "replica0")
			write := g.write()
			time.Sleep(10 * time.Second)
			if s := g.Replica(0).Status(); g.View().Epoch != epoch || !strings.Contains(s.Unreachable, want) {
				t.Errorf("epoch %d, Unreachable %q; want epoch %d and %q", g.View().Epoch, s.Unreachable, epoch, want)
			}
			healLink(g.Cluster, "client", "replica0")
			g.wantCode(write, codes.OK)
			awaitStatus(t, g.Cluster, 0, 2*time.Second, func(s replica.Status) bool { return s.Unreachable == "" })
		}, neverPrimary("replica2"))
	}
}
