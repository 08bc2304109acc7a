package scenario

import (
	"context"
	"io"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// startReads starts a client on host that reads in a loop until stop is called.
func (l *load) startReads(host string, pause time.Duration) (stop func()) {
	conn := l.c.Dial(host)
	stopped := make(chan struct{})
	var wg sync.WaitGroup
	wg.Go(func() {
		for {
			l.read(conn)
			select {
			case <-time.After(pause):
			case <-stopped:
				return
			}
		}
	})
	return func() {
		close(stopped)
		wg.Wait()
	}
}

// Only the primary executes reads. They are not ordered, logged or sent to backups.
func TestReadsAreNotOrdered(t *testing.T) {
	forEachLoad(t, func(t *testing.T, mode understudytest.Option) {
		forEachLevel(t, 1, func(t *testing.T, level understudy.Level, _ int) {
			c := understudytest.New(t, 3, registerLedger, understudytest.Level(level),
				understudytest.Logger(verbose), mode)
			conn := c.Dial("client")
			if n, err := add(t.Context(), conn, "x"); n != 1 || err != nil {
				t.Fatalf("add() = %d, %v; want 1", n, err)
			}
			c.AwaitExecuted()
			time.Sleep(time.Second)
			executed := c.Replica(0).Status().Executed
			writes := c.Network().Writes()
			for range 20 {
				began := time.Now()
				if n, err := get(t.Context(), conn); n != 1 || err != nil {
					t.Errorf("get() = %d, %v; want 1", n, err)
				}
				if took := time.Since(began); took > 2*time.Millisecond {
					t.Errorf("a read took %v, want at most 2ms", took)
				}
			}
			if now := c.Replica(0).Status().Executed; now != executed {
				t.Errorf("reads added %d log entries, want 0", now-executed)
			}
			for _, link := range []simnet.Link{{From: "client", To: "replica1"}, {From: "client", To: "replica2"}} {
				if n := c.Network().Writes()[link] - writes[link]; n > 0 {
					t.Errorf("got %d writes on %v, want 0", n, link)
				}
			}
		})
	})
}

// Several clients read and write while the primary crashes at varying messages.
func TestReadsAreLinearizableThroughFailovers(t *testing.T) {
	forEachLoad(t, func(t *testing.T, mode understudytest.Option) {
		forEachLevel(t, 8, func(t *testing.T, level understudy.Level, k int) {
			c := understudytest.New(t, 3, registerLedger, understudytest.Level(level),
				understudytest.Logger(verbose), mode)
			l := startLoad(t, c, 2, 300*time.Microsecond)
			stop := []func(){
				l.startReads("client0", 210*time.Microsecond),
				l.startReads("reader", 190*time.Microsecond),
			}
			time.Sleep(10 * time.Millisecond)
			c.KillWhen(0, simnet.Link{From: "replica0", To: "reader"},
				c.Network().Writes()[simnet.Link{From: "replica0", To: "reader"}]+1+k, k%2 == 0)
			time.Sleep(30 * time.Millisecond)
			c.Reap(0)
			for _, stop := range stop {
				stop()
			}
			l.settle(allExcept(3, 0))
		})
	})
}

// isolateWithPrimary partitions the primary and a reader from all other hosts and from the store,
// so that the primary's lease expires.
func isolateWithPrimary(c *understudytest.Cluster, reader string, n int) {
	c.Link(0).Partition()
	for i := 1; i < n; i++ {
		host := allExcept(n)[i]
		partition(c, "replica0", hostOf(host))
		partition(c, reader, hostOf(host))
	}
	for _, client := range []string{"client0", "client1"} {
		partition(c, "replica0", client)
	}
}

func hostOf(i int) string { return [...]string{"replica0", "replica1", "replica2"}[i] }

// A reader reaches only the old primary, which is unaware that it was deposed. The new primary must
// not serve until the old lease has expired, or the reader would see stale data.
func TestDeposedPrimaryServesNoStaleReads(t *testing.T) {
	forEachLoad(t, func(t *testing.T, mode understudytest.Option) {
		forEachLevel(t, 4, func(t *testing.T, level understudy.Level, k int) {
			c := understudytest.New(t, 3, registerLedger, understudytest.Level(level),
				understudytest.Logger(verbose), mode)
			c.SetMinInSync(1)
			l := startLoad(t, c, 2, 7*time.Millisecond)
			stop := l.startReads("reader", 3*time.Millisecond)
			time.Sleep(50*time.Millisecond + time.Duration(k)*170*time.Microsecond)
			if k%2 == 1 { // reset the reader's streams to the backups, which shortens the takeover's wait
				healLink(c, "reader", hostOf(1))
				healLink(c, "reader", hostOf(2))
			}
			isolateWithPrimary(c, "reader", 3)
			time.Sleep(3500 * time.Millisecond)
			for i := range 3 {
				healLink(c, "reader", hostOf(i))
			}
			stop()
			c.Kill(0)
			l.settle(allExcept(3, 0))
		})
	})
}

// A takeover does not wait for a detached session, whose client is disconnected from the backup.
// The old primary must therefore replicate that session's reads like writes, or they could be
// stale.
func TestDetachedSessionGetsNoStaleReads(t *testing.T) {
	forEachLoad(t, func(t *testing.T, mode understudytest.Option) {
		forEachLevel(t, 4, func(t *testing.T, level understudy.Level, k int) {
			c := understudytest.New(t, 2, registerLedger, understudytest.Level(level),
				understudytest.Logger(verbose), mode)
			l := startLoad(t, c, 2, 7*time.Millisecond)
			stop := l.startReads("reader", 3*time.Millisecond)
			time.Sleep(20 * time.Millisecond)
			healLink(c, "reader", "replica1") // resets their connections
			partition(c, "reader", "replica1")
			time.Sleep(300*time.Millisecond + time.Duration(k)*170*time.Microsecond)
			if d := c.Replica(0).Status().Detached; d != 1 {
				t.Errorf("got %d detached sessions, want 1", d)
			}
			isolateWithPrimary(c, "reader", 2)
			time.Sleep(3500 * time.Millisecond)
			healLink(c, "reader", "replica0")
			healLink(c, "reader", "replica1")
			stop()
			c.Kill(0)
			l.settle([]int{1})
		})
	})
}

// torn is a service whose two fields are equal except while add runs.
type torn struct{ a, b int64 }

func (s *torn) add(context.Context, string) (int64, error) {
	s.a++
	time.Sleep(time.Millisecond) // let other goroutines run
	s.b++
	return s.b, nil
}

func (s *torn) get(context.Context) int64 {
	before := s.a
	time.Sleep(100 * time.Microsecond)
	return s.a - before + s.a - s.b
}

func (s *torn) Snapshot() (func(io.Writer) error, error) {
	return func(io.Writer) error { return nil }, nil
}

func (s *torn) Restore(io.Reader) error { return nil }

// A read-only method never overlaps with an ordered handler.
func TestReadsSeeNoPartialWrites(t *testing.T) {
	forEachLoad(t, func(t *testing.T, mode understudytest.Option) {
		synctest.Test(t, func(t *testing.T) {
			c := newReflected(t, 1, func(s grpc.ServiceRegistrar) replica.Snapshotter {
				state := &torn{}
				s.RegisterService(&counterDesc, state)
				return state
			}, mode)
			l := startLoad(t, c, 2, 100*time.Microsecond)
			conn := c.Dial("reader")
			for range 100 {
				if n, err := get(t.Context(), conn); n != 0 || err != nil {
					t.Fatalf("get() = %d, %v; want 0 partially applied writes", n, err)
				}
				time.Sleep(130 * time.Microsecond)
			}
			l.finish()
		})
	})
}
