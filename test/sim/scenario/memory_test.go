package scenario

import (
	"context"
	"fmt"
	"io"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// watchMemory polls the replicas until the test ends, and fails it if one exceeds its memory limit.
// The returned function reports each replica's peak usage.
func watchMemory(t *testing.T, c *understudytest.Cluster, replicas int) (peaks func() []int) {
	var mu sync.Mutex
	peak := make([]int, replicas)
	ctx, stop := context.WithCancel(t.Context())
	var watching sync.WaitGroup
	t.Cleanup(func() {
		stop()
		watching.Wait()
	})
	watching.Go(func() {
		for ctx.Err() == nil {
			for i := range replicas {
				now := c.Replica(i).Status().Memory
				mu.Lock()
				peak[i] = max(peak[i], now.Used())
				mu.Unlock()
				if now.Used() > now.Limit {
					t.Errorf("replica %d uses %d bytes, more than its limit: %+v", i, now.Used(), now)
					return
				}
			}
			time.Sleep(10 * time.Millisecond)
		}
	})
	return func() []int {
		mu.Lock()
		defer mu.Unlock()
		return append([]int(nil), peak...)
	}
}

// A backup's network is too slow for the load. Although the backup responds and makes progress, it
// is evicted before it delays calls for long, and no call is rejected.
func TestManyClientsDontWaitForASlowBackup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &logRecorder{}
		c := newReflected(t, 3, registerLedger, log.option(),
			understudytest.ReplicaOptions(replica.WithMemoryLimit(32<<20)))
		watchMemory(t, c, 3)
		hosts := []string{"replica0", "replica2"}
		var conns []*grpc.ClientConn
		for i := range 10 {
			hosts = append(hosts, fmt.Sprintf("client%d", i))
			conns = append(conns, c.Dial(hosts[i+2]))
			if _, err := add(t.Context(), conns[i], "x"); err != nil {
				t.Fatal(err)
			}
		}
		for _, h := range hosts {
			c.Network().Slow(simnet.Link{From: h, To: "replica1"}, 200*time.Millisecond)
			c.Network().Slow(simnet.Link{From: "replica1", To: h}, 200*time.Millisecond)
		}
		large := strings.Repeat("x", 512<<10)
		var all sync.WaitGroup
		for _, conn := range conns {
			all.Go(func() {
				for range 40 {
					began := time.Now()
					if _, err := add(t.Context(), conn, large); err != nil {
						t.Error(err)
					}
					if took := time.Since(began); took > 2500*time.Millisecond {
						t.Errorf("a call took %v, want at most 2.5s", took)
					}
				}
			})
		}
		all.Wait()
		log.want(t, "evicted", "replica1", "has stopped acknowledging")
	})
}

// A client limits its in-flight bytes to what a replica with little memory accepts. Further calls
// queue in the client instead of being rejected.
func TestClientRespectsReplicaMemoryLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 2, registerHooked(func(h *hooked) {
			h.handle = func(ctx context.Context, name string) (int64, error) {
				time.Sleep(20 * time.Millisecond)
				return h.ledger.add(ctx, name)
			}
		}), understudytest.ReplicaOptions(replica.WithMemoryLimit(16<<20)))
		peaks := watchMemory(t, c, 2)
		conn := c.Dial("client")
		var all sync.WaitGroup
		for range 64 {
			all.Go(func() {
				if _, err := add(t.Context(), conn, strings.Repeat("x", 512<<10)); err != nil {
					t.Error(err)
				}
			})
		}
		all.Wait()
		if peak := peaks(); peak[0] < 1<<20 {
			t.Errorf("peak memory usage = %v, too low to exercise the limit", peak)
		}
	})
}

// A backup hangs, a joiner hangs in Restore, and clients crash before receiving large replies. No
// replica exceeds its memory limit, and a healthy client is still served.
func TestMemoryIsBoundedUnderCombinedFaults(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		unblock := make(chan struct{})
		release := sync.OnceFunc(func() { close(unblock) })
		c := newReflected(t, 3, registerHooked(func(h *hooked) {
			h.handle = func(ctx context.Context, name string) (int64, error) {
				switch {
				case name == "hang" && h.host == 1:
					<-unblock
				case name == "reply":
					_ = grpc.SetTrailer(ctx, metadata.MD{"large-bin": {strings.Repeat("x", 3<<20)}})
				}
				return h.ledger.add(ctx, name)
			}
			if h.host == 3 {
				h.restore = func(r io.Reader) error {
					<-unblock
					return h.ledger.Restore(r)
				}
			}
		}), understudytest.ReplicaOptions(replica.WithMemoryLimit(32<<20)))
		t.Cleanup(release)
		good := c.Dial("good")
		if _, err := add(t.Context(), good, "hang"); err != nil {
			t.Fatal(err)
		}
		c.Start(c.AddReplica())
		peaks := watchMemory(t, c, 4)
		for i := range 30 {
			host := fmt.Sprintf("gone%d", i)
			conn := c.Dial(host)
			if _, err := add(t.Context(), conn, "x"); err != nil {
				t.Fatal(err)
			}
			for n := range 4 { // drop all traffic to the client
				c.Network().Partition(simnet.Link{From: fmt.Sprintf("replica%d", n), To: host})
			}
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
			_, _ = add(ctx, conn, "reply")
			cancel()
			c.Network().Kill(host)
			began := time.Now()
			if _, err := add(t.Context(), good, strings.Repeat("x", 1<<20)); err != nil {
				t.Errorf("after client %d crashed: %v", i, err)
			}
			if took := time.Since(began); took > time.Second {
				t.Errorf("after client %d crashed: a call took %v, want at most 1s", i, took)
			}
		}
		if peak := peaks(); peak[0] < 16<<20 || peak[2] < 16<<20 {
			t.Errorf("peak memory usage = %v, too low to exercise the limit", peak)
		}
		release()
		awaitStatus(t, c, 1, time.Minute, joined)
		awaitStatus(t, c, 3, time.Minute, joined)
		time.Sleep(time.Minute) // the crashed clients' sessions expire
		for i := range 4 {
			if now := c.Replica(i).Status().Memory; now.Used() > 1<<20 {
				t.Errorf("replica %d still uses %+v, want at most 1 MiB", i, now)
			}
		}
	})
}
