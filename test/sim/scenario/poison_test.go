package scenario

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// crashingCounter is a counter with a hook that can crash or delay the handler.
type crashingCounter struct {
	counter
	beforeAdd func(name string)
}

func (c *crashingCounter) add(ctx context.Context, name string) (int64, error) {
	c.beforeAdd(name)
	return c.counter.add(ctx, name)
}

// A request crashes every process that executes it. After two primaries have crashed, the client
// retries it in isolation. After the third, the call fails with an error that names the replicas.
// All other calls succeed.
//
// The client can only protect replicas that have not received the request's order: a backup that
// has received it executes the request and crashes too. A primary may send the order while the
// handler starts, so each crash here also drops the data in flight.
func TestPoisonRequestIsAbandonedAfterThreeCrashes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var c *understudytest.Cluster
		over := make(chan struct{})
		t.Cleanup(func() { close(over) })
		var mu sync.Mutex
		var died []int
		started := 0
		hosts := []string{"replica0", "replica1", "replica2", "replica3", "replica4", "client", "other"}
		c = newReflected(t, 5, func(s grpc.ServiceRegistrar) replica.Snapshotter {
			i := started
			started++
			d := &crashingCounter{counter: counter{count: map[string]int64{}}}
			d.beforeAdd = func(name string) {
				if name == "poison" {
					mu.Lock()
					died = append(died, i)
					mu.Unlock()
					c.Crash(i)
					for _, peer := range hosts {
						c.Network().Reset(hosts[i], peer)
					}
					<-over // a crashed process never returns
				}
			}
			s.RegisterService(&counterDesc, d)
			return d
		})
		conn := c.Dial("client")
		other := c.Dial("other")
		call := func(conn *grpc.ClientConn, name string) error {
			ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
			defer cancel()
			return conn.Invoke(ctx, "/test.Counter/Add", wrapperspb.String(name), new(wrapperspb.Int64Value))
		}
		if err := call(other, "first"); err != nil {
			t.Fatal(err)
		}
		var calls sync.WaitGroup
		for i := range 10 { // calls in the same session, concurrent with the poison request
			calls.Go(func() {
				time.Sleep(time.Duration(i) * 100 * time.Microsecond)
				if err := call(conn, fmt.Sprint("innocent", i)); err != nil {
					t.Errorf("concurrent call: %v", err)
				}
			})
		}
		time.Sleep(500 * time.Microsecond)
		began := time.Now()
		err := call(conn, "poison")
		calls.Wait()
		if status.Code(err) != codes.Unknown {
			t.Errorf("poison call returned %v, want Unknown", err)
		}
		for _, i := range died {
			if name := fmt.Sprint("replica", i); err == nil || !strings.Contains(err.Error(), name) {
				t.Errorf("error does not name %s: %v", name, err)
			}
		}
		if len(died) != 3 {
			t.Errorf("replicas %v crashed, want 3 crashes", died)
		}
		t.Logf("call ended after %v with %v", time.Since(began), err)
		if err := call(conn, "last"); err != nil {
			t.Errorf("the next call: %v", err)
		}
		if err := call(other, "last"); err != nil {
			t.Errorf("another client's call: %v", err)
		}
		for _, i := range died {
			c.Reap(i)
		}
	})
}

// A handler outlasts the graceful stop of four primaries. The call's connection breaks each time,
// but the client must not count that as crashes caused by the request.
func TestGracefulStopsDoNotMarkRequestAsPoison(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 5, func(s grpc.ServiceRegistrar) replica.Snapshotter {
			d := &crashingCounter{counter: counter{count: map[string]int64{}}}
			d.beforeAdd = func(name string) {
				if name == "slow" {
					time.Sleep(2 * time.Second)
				}
			}
			s.RegisterService(&counterDesc, d)
			return d
		})
		conn := c.Dial("client")
		done := make(chan error, 1)
		go func() {
			ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
			defer cancel()
			done <- conn.Invoke(ctx, "/test.Counter/Add", wrapperspb.String("slow"), new(wrapperspb.Int64Value))
		}()
		for range 4 {
			p := c.Primary()
			time.Sleep(200 * time.Millisecond)
			c.Store().SetDown(true) // prevent an election before the connection breaks
			_ = c.Replica(p).Stop(t.Context())
			c.Kill(p)
			c.Store().SetDown(false)
		}
		if err := <-done; err != nil {
			t.Error(err)
		}
		time.Sleep(3 * time.Second) // let the handlers of the stopped replicas return
	})
}
