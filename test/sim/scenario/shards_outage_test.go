package scenario

import (
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
)

// dialSeed connects to the service through one replica of s.
func (s shard) dialSeed() *grpc.ClientConn {
	conn, err := grpc.NewClient("replicated:///test", append(interceptor.DialOptions(
		transport.WithSeeds(s.View().Replicas[0].Addr), transport.WithClock(clock.Monotonic())),
		grpc.WithContextDialer(s.Network().Dialer("seeded")),
		grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	mustSucceed(s.t, err)
	s.t.Cleanup(func() { _ = conn.Close() })
	return conn
}

func TestShardsUnusedShardIsReachableWhileTheStoreIsDown(t *testing.T) {
	// Each caller returns a function that appends to a row.
	through := func(g *rowGroup, method string) func(key string) {
		return func(key string) {
			if _, err := g.call(10*time.Second, method, key, "add:1"); err != nil {
				g.t.Errorf("%s: %v", key, err)
			}
		}
	}
	callers := map[string]func(g *rowGroup, a shard) func(string){
		"library": func(g *rowGroup, _ shard) func(string) { return through(g, rowsRun) },
		"seeds":   func(g *rowGroup, a shard) func(string) { return through(g.withConn(a.dialSeed()), rowsRun) },
		"stock": func(g *rowGroup, a shard) func(string) {
			return through(g.withConn(a.DialStock("stock", []int{1})), rowsRun)
		},
		"nested": func(g *rowGroup, _ shard) func(string) { return through(g.newRelay(), relayRun) },
		"outbox": func(g *rowGroup, _ shard) func(string) { return through(g.newRelay(), relayPost) },
	}
	// Each outage returns the shard that has key "b" afterwards.
	outages := map[string]func(g *rowGroup, a, b shard) shard{
		"down": func(g *rowGroup, _, b shard) shard {
			g.Store().SetDown(true)
			return b
		},
		"emptied": func(g *rowGroup, _, b shard) shard {
			g.Store().Restore(nil)
			return b
		},
		"after a failover": func(g *rowGroup, _, b shard) shard {
			b.Start(b.AddReplica())
			b.AwaitInSync(3)
			b.Kill(b.Primary())
			b.AwaitInSync(2)
			time.Sleep(5 * time.Second)
			g.Store().SetDown(true)
			return b
		},
		"during a move to a new shard": func(g *rowGroup, _, b shard) shard {
			c := g.addShard("c")
			c.TakeKeys("c")
			install := b.cedeKey("b", c)
			time.Sleep(time.Second)
			g.Store().SetDown(true)
			install()
			return c
		},
	}
	for name, newCaller := range callers {
		for outage, begin := range outages {
			t.Run(name+"/"+outage, func(t *testing.T) {
				withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
					add := newCaller(g, a)
					add("a")
					b.want(rowsGet, "b", "", "")
					time.Sleep(time.Second)
					owner := begin(g, a, b)
					defer g.Store().SetDown(false)
					time.Sleep(20 * time.Second)
					add("b")
					time.Sleep(5 * time.Second) // for the outbox
					if row, _ := rowTable.Get(owner.Replica(1).ReadContext(t.Context()), "b"); row.GetValue() != "1" {
						t.Errorf("the row is %q, want 1", row.GetValue())
					}
				}, eachReplica(replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)))
			})
		}
	}
}
