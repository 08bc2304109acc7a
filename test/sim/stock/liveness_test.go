package stock

import (
	"fmt"
	"math"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// awaitJob starts a call that waits for a job, and returns once the call is in the line.
func awaitJob(c *understudytest.Cluster, host string, entry int) <-chan string {
	result := callAsAda(c.DialStock(host, []int{entry}), take)
	time.Sleep(100 * time.Millisecond)
	return result
}

func putJob(t *testing.T, c *understudytest.Cluster, job string) {
	t.Helper()
	expect(t, invoke(t.Context(), c.Dial("producer"), put, wrapperspb.String(job)), job)
}

func TestDeadWaitersTakeNothing(t *testing.T) {
	for name, tt := range map[string]struct {
		entry    int
		failover bool
	}{
		"at the primary":   {entry: 0},
		"at a backup":      {entry: 2},
		"after a failover": {entry: 2, failover: true},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T) {
				c := newQueues(t, new(policy))
				for range 5 {
					awaitJob(c, "dead", tt.entry)
				}
				live := awaitJob(c, "live", tt.entry)

				c.Network().HalfOpen("dead", fmt.Sprint("replica", tt.entry))
				time.Sleep(1500 * time.Millisecond)
				if tt.failover {
					c.Kill(0)
				}

				putJob(t, c, "job")
				began := time.Now()
				expect(t, <-live, "job")
				if delay := time.Since(began); delay > 300*time.Millisecond {
					t.Errorf("the dead waiters delayed the live one by %v", delay)
				}
			})
		})
	}
}

func TestPausedWaiterKeepsItsRank(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newQueues(t, new(policy))
		paused := awaitJob(c, "paused", 1)
		second := awaitJob(c, "second", 1)
		awaitJob(c, "third", 1)

		c.Network().Pause("paused")
		time.Sleep(10 * time.Second)
		putJob(t, c, "a")
		expect(t, <-second, "a")

		c.Network().Resume("paused")
		time.Sleep(time.Second)
		putJob(t, c, "b")
		expect(t, <-paused, "b")
	})
}

func TestSilentWaiterEndsWithoutEffect(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newQueues(t, new(policy))
		paused := awaitJob(c, "paused", 1)
		c.Network().Pause("paused")
		time.Sleep(2 * time.Second)
		putJob(t, c, "job")

		time.Sleep(21 * time.Second)
		c.Network().Resume("paused")
		expect(t, <-paused, "Unavailable")
		expect(t, <-awaitJob(c, "live", 1), "job")
	})
}

// A later grpc.KeepaliveParams replaces that of interceptor.ServerOptions.
func TestQuietWaiterIsServedWithoutPings(t *testing.T) {
	run(t, func(t *testing.T) {
		c := understudytest.New(t, 3, func(s grpc.ServiceRegistrar) { s.RegisterService(&queueDesc, struct{}{}) },
			understudytest.Tables(jobs), withOptions(replica.WithStockClients(),
				replica.WithPrincipal(replica.Anonymous)),
			understudytest.ServerOptions(grpc.KeepaliveParams(keepalive.ServerParameters{Time: math.MaxInt64})))
		quiet := awaitJob(c, "quiet", 1)
		time.Sleep(5 * time.Second)
		putJob(t, c, "job")
		expect(t, <-quiet, "job")
	})
}

// The ping waits behind the reply for half a minute, and the client has no reason to send anything.
func TestPingsDoNotDisconnectASlowClient(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newQueues(t, new(policy))
		job := strings.Repeat("x", 900<<10)
		putJob(t, c, job)

		c.Network().SetBandwidth(simnet.Link{To: "slow"}, simnet.Mbit/4)
		conn := c.DialStock("slow", []int{1},
			grpc.WithStaticStreamWindowSize(16<<20), grpc.WithStaticConnWindowSize(16<<20))
		if got := <-callAsAda(conn, take); got != job {
			t.Errorf("got %.100q, want the job", got)
		}
	})
}
