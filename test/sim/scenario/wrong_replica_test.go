package scenario

import (
	"context"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// A staleResolver leads one host's connections for replica 0 to replica 1, like a nameserver that
// does not know yet that two pods have swapped their addresses.
type staleResolver struct {
	network      *simnet.Network
	host         string
	staleAnswers atomic.Int32 // how many more answers are stale
}

func (r *staleResolver) dial(ctx context.Context, addr string) (net.Conn, error) {
	if strings.HasPrefix(addr, hostOf(0)) && r.staleAnswers.Add(-1) >= 0 {
		addr = strings.Replace(addr, hostOf(0), hostOf(1), 1)
	}
	return r.network.Dialer(r.host)(ctx, addr)
}

// misdirect resets the host's connections to replica 0, and gives it n stale answers.
func (r *staleResolver) misdirect(n int32) {
	r.staleAnswers.Store(n)
	r.network.Reset(r.host, hostOf(0))
}

// Other clients reach the primary, so it does not hand over.
func TestClientLeavesAConnectionToTheWrongReplica(t *testing.T) {
	t.Parallel()
	runFloor(t, "", 3, registerLedger, func(t *testing.T, g floorGroup) {
		dialWitnesses(t, g.Cluster, 2)
		resolver := &staleResolver{network: g.Network(), host: "misdirected"}
		conn := g.Dial(resolver.host, grpc.WithContextDialer(resolver.dial))
		wantAddWithin(t, conn, time.Second)

		resolver.misdirect(1)
		time.Sleep(time.Second)
		wantAddWithin(t, conn, time.Second)

		// If the name stays wrong, the client backs off.
		resolver.misdirect(1000)
		time.Sleep(time.Minute)
		if n := 1000 - resolver.staleAnswers.Load(); n > 100 {
			t.Errorf("the client has connected %d times in a minute, want at most 100", n)
		}
	})
}

// A backup cannot open a session, so this client gets no Welcome that names the replica.
func TestNewClientLeavesAConnectionToTheWrongReplica(t *testing.T) {
	t.Parallel()
	runFloor(t, "", 3, registerLedger, func(t *testing.T, g floorGroup) {
		dialWitnesses(t, g.Cluster, 2)
		resolver := &staleResolver{network: g.Network(), host: "misdirected"}
		resolver.staleAnswers.Store(1)

		conn := g.Dial(resolver.host, grpc.WithContextDialer(resolver.dial))
		wantAddWithin(t, conn, time.Second)
	})
}

// startMisdirectedBackup returns a group of three, and the resolver of replica 2.
func startMisdirectedBackup(t *testing.T) (*understudytest.Cluster, *staleResolver) {
	resolver := &staleResolver{host: hostOf(2)}
	c := understudytest.New(t, 2, registerLedger, understudytest.Logger(verbose),
		understudytest.EachReplica(func(host string) []replica.Option {
			if host != resolver.host {
				return nil
			}
			return []replica.Option{replica.WithPeerDialer(resolver.dial)}
		}))
	resolver.network = c.Network()

	c.Start(c.AddReplica())
	c.AwaitInSync(3)
	time.Sleep(time.Second)
	return c, resolver
}

func TestBackupLeavesAConnectionToTheWrongReplica(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, resolver := startMisdirectedBackup(t)

		resolver.misdirect(1)
		time.Sleep(2 * time.Second)
		if inSync := c.View().InSync; len(inSync) != 3 {
			t.Errorf("the in-sync set is %v, want all three replicas", inSync)
		}
	})
}

// The wrong replica refuses every stream, but answers a ping with the news that the primary lives.
func TestMisdirectedBackupPacesItsRetries(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, resolver := startMisdirectedBackup(t)
		link := simnet.Link{From: hostOf(2), To: hostOf(1)}
		before := c.Network().Writes()[link]

		resolver.misdirect(1_000_000)
		time.Sleep(time.Second)
		if n := c.Network().Writes()[link] - before; n > 1000 {
			t.Errorf("the backup has written %d times to the wrong replica in a second, want at most 1000", n)
		}

		resolver.staleAnswers.Store(0)
		c.AwaitInSync(3)
	})
}
