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

// watchMemory looks at all replicas again and again, until the test ends: none may keep more than
// it may. It returns how to ask for the most that each has kept.
func watchMemory(t *testing.T, c *understudytest.Cluster, replicas int) (most func() []int) {
	var mu sync.Mutex
	kept := make([]int, replicas)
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
				kept[i] = max(kept[i], now.Taken())
				mu.Unlock()
				if now.Taken() > now.Bound {
					t.Errorf("replica %d keeps %d: %+v", i, now.Taken(), now)
					return
				}
			}
			time.Sleep(10 * time.Millisecond)
		}
	})
	return func() []int {
		mu.Lock()
		defer mu.Unlock()
		return append([]int(nil), kept...)
	}
}

// A backup is on a network that is much too slow for what many clients send. It is heard, and it
// moves, but not fast enough: it is evicted before calls wait for it for long, and none is refused.
func TestManyClientsDontWaitForASlowBackup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &logged{}
		c := understudytest.New(t, 3, registerLedger, log.to(),
			understudytest.ReplicaOptions(replica.Memory(32<<20)))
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
						t.Errorf("a call took %v", took)
					}
				}
			})
		}
		all.Wait()
		log.wants(t, "evicted", "replica1", "hasn't acknowledged")
	})
}

// A client sends no more at once than a replica with little memory lets wait: its other calls wait
// at home, and none is refused.
func TestClientKeepsToTheReplicasMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 2, registerHooked(func(h *hooked) {
			h.handle = func(ctx context.Context, name string) (int64, error) {
				time.Sleep(20 * time.Millisecond)
				return h.ledger.add(ctx, name)
			}
		}), understudytest.ReplicaOptions(replica.Memory(16<<20)))
		most, conn := watchMemory(t, c, 2), c.Dial("client")
		var all sync.WaitGroup
		for range 64 {
			all.Go(func() {
				if _, err := add(t.Context(), conn, strings.Repeat("x", 512<<10)); err != nil {
					t.Error(err)
				}
			})
		}
		all.Wait()
		if kept := most(); kept[0] < 1<<20 {
			t.Errorf("they kept no more than %v", kept)
		}
	})
}

// All at once: a backup hangs, a replica that joins doesn't come out of Restore, and clients vanish
// when they should take large replies. No replica keeps more than it may, and the others are
// served.
func TestMemoryIsBoundedWhateverHappens(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hangs := make(chan struct{})
		release := sync.OnceFunc(func() { close(hangs) })
		c := understudytest.New(t, 3, registerHooked(func(h *hooked) {
			h.handle = func(ctx context.Context, name string) (int64, error) {
				switch {
				case name == "hang" && h.host == 1:
					<-hangs
				case name == "reply":
					_ = grpc.SetTrailer(ctx, metadata.MD{"large-bin": {strings.Repeat("x", 3<<20)}})
				}
				return h.ledger.add(ctx, name)
			}
			if h.host == 3 {
				h.restore = func(r io.Reader) error {
					<-hangs
					return h.ledger.Restore(r)
				}
			}
		}), understudytest.ReplicaOptions(replica.Memory(32<<20)))
		t.Cleanup(release)
		good := c.Dial("good")
		if _, err := add(t.Context(), good, "hang"); err != nil {
			t.Fatal(err)
		}
		c.Start(c.Grow())
		most := watchMemory(t, c, 4)
		for i := range 30 {
			host := fmt.Sprintf("gone%d", i)
			conn := c.Dial(host)
			if _, err := add(t.Context(), conn, "x"); err != nil {
				t.Fatal(err)
			}
			for n := range 4 { // it hears nothing any more
				c.Network().Cut(simnet.Link{From: fmt.Sprintf("replica%d", n), To: host})
			}
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
			_, _ = add(ctx, conn, "reply")
			cancel()
			c.Network().Kill(host)
			began := time.Now()
			if _, err := add(t.Context(), good, strings.Repeat("x", 1<<20)); err != nil {
				t.Errorf("beside %d: %v", i, err)
			}
			if took := time.Since(began); took > time.Second {
				t.Errorf("beside %d: a call took %v", i, took)
			}
		}
		if kept := most(); kept[0] < 16<<20 || kept[2] < 16<<20 {
			t.Errorf("they kept no more than %v", kept)
		}
		release()
		awaitStatus(t, c, 1, time.Minute, joined)
		awaitStatus(t, c, 3, time.Minute, joined)
		time.Sleep(time.Minute) // the sessions of those who have gone expire
		for i := range 4 {
			if now := c.Replica(i).Status().Memory; now.Taken() > 1<<20 {
				t.Errorf("replica %d is left with %+v", i, now)
			}
		}
	})
}
