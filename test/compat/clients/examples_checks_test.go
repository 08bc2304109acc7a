//go:build unix

package clients

import (
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/internal/testutil/netfault"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/stock"
)

// rejectChecks makes all replicas answer health checks with an error.
func (g *logGroup) rejectChecks(code codes.Code) {
	g.t.Helper()
	for i := range stock.GroupSize {
		g.check(g.SetCheckFault(g.t.Context(), i, stock.CheckFault{Code: code}))
	}
}

// awaitChecks waits until the replicas have received n further health checks.
func (g *logGroup) awaitChecks(n int64) {
	g.t.Helper()
	want := g.received().Checks + n
	g.check(process.Poll(g.t.Context(), stepTimeout, func() error {
		if got := g.received().Checks; got < want {
			return fmt.Errorf("the replicas have received %d health checks, want %d", got, want)
		}
		return nil
	}))
}

// A server may lack the health service, or its interceptor may demand a token for the checks too.
// A plain Go error arrives as Unknown, and Unavailable is also the code of a failed connection.
func TestExamplesLeaveAReplicaIfAllRejectHealthChecks(t *testing.T) {
	const entry = 1

	faults := []struct {
		name   string
		limit  time.Duration
		strike func(*logGroup)
	}{
		{"freeze", 2 * time.Second, func(g *logGroup) { g.check(g.Replica(entry).Stop()) }},
		{"kill", 2 * time.Second, func(g *logGroup) { g.Replica(entry).KillAndWait() }},
		{"isolation", 7 * time.Second, func(g *logGroup) { g.forEachPeerLink(entry, (*netfault.Link).Stall) }},
	}
	for _, code := range []codes.Code{codes.Unauthenticated, codes.Unknown, codes.Unavailable} {
		for _, fault := range faults {
			t.Run(code.String()+"/"+fault.name, func(t *testing.T) {
				g := startLogGroup(t)
				g.check(g.SetPrimary(t.Context(), 0))
				g.rejectChecks(code)
				clients := g.connectAll(g.Addrs(), entry)
				load := g.StartLoad(t.Context(), stock.LoadConfig{Subscribers: 1}, clients...)
				g.awaitChecks(10)

				start := time.Now()
				fault.strike(g)
				g.check(load.AwaitProgress(t.Context()))
				g.wantDelays(load, clients, start, fault.limit)
				_, err := load.Finish(t.Context(), 0)
				g.check(err)
			})
		}
	}
}

func TestExamplesKeepAReplicaThatRejectsHealthChecksAndLogThatOnce(t *testing.T) {
	forEachKind(t, func(t *testing.T, g *logGroup, kind stock.Kind) {
		g.rejectChecks(codes.Unauthenticated)
		c, err := g.StartClient(kind)
		g.check(err)
		g.check(c.Dial(t.Context(), g.Addrs()))
		entry := g.entryReplica(c)

		load := g.StartLoad(t.Context(), stock.LoadConfig{Subscribers: 1}, c)
		g.awaitChecks(15)
		g.finish(load)

		log, err := c.ReadLog()
		g.check(err)
		lines := strings.Count(log, "health check of replica "+g.Addrs()[entry]+" failed")
		if lines != 1 || !strings.Contains(log, "the check is rejected") || strings.Contains(log, "moved") {
			t.Errorf("want one line with the cause for replica %d, and no move, in:\n%s", entry, log)
		}
	})
}

// The first connections never get an answer, as at the old IP addresses of replaced pods.
func TestExamplesAbandonAConnectionThatDoesNotOpen(t *testing.T) {
	const deadConns = 1 + stock.GroupSize // one for the calls, and one for each replica's checks

	forEachKind(t, func(t *testing.T, g *logGroup, kind stock.Kind) {
		var conns atomic.Int64
		link := new(netfault.Link)
		link.Wrap = func(client, server net.Conn) (net.Conn, net.Conn) {
			if conns.Add(1) <= deadConns {
				link.HalfOpen()
			}
			return client, server
		}
		c, err := g.StartClient(kind)
		g.check(err)
		g.check(c.Dial(t.Context(), g.startProxies(func(int) *netfault.Link { return link })))

		start := time.Now()
		_, err = c.Append(t.Context())
		g.check(err)
		t.Logf("the call took %v", time.Since(start))
	})
}

func TestNodeExampleOutlivesAFailingLogFunction(t *testing.T) {
	g := startLogGroup(t)
	c := g.connect(stock.Node, g.Addrs(), 0)
	_, err := c.Do(t.Context(), stock.Command{Do: stock.DoBreakLog})
	g.check(err)

	g.Replica(0).KillAndWait()
	g.entryReplica(c) // fails the test if the call fails

	log, err := c.ReadLog()
	g.check(err)
	if !strings.Contains(log, "moved from replica") || !strings.Contains(log, "the log is broken") {
		t.Errorf("want the move and the log function's error in:\n%s", log)
	}
}
