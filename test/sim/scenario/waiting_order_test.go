package scenario

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/typepb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// mutexRequest has the key in Name, and the caller's number in Number.
type mutexRequest = typepb.Field

const mutexLock, mutexUnlock = "/test.Mutex/Lock", "/test.Mutex/Unlock"

var (
	mutexRows = understudy.NewTable[*wrapperspb.Int32Value]("mutexes")
	// Only a service with a method option has a protobuf descriptor, which keys need.
	mutexDesc = testservice.Describe("test.Mutex", testservice.Unary("Lock", (*mutexGroup).lock),
		testservice.Unary("Unlock", (*mutexGroup).unlock), testservice.Unary("Unused", (*mutexGroup).unlock).ReadOnly())
)

// A mutexKind is one way to write a service whose calls wait for each other.
type mutexKind struct {
	tryLock func(ctx context.Context, key string, caller int32) bool
	unlock  func(ctx context.Context, key string, caller int32)
}

func setMutexRow(ctx context.Context, key string, value int32) bool {
	mutexRows.Put(ctx, understudy.Path(key), wrapperspb.Int32(value))
	return true
}

var (
	// ownerMutex has a row while it is locked.
	ownerMutex = mutexKind{
		func(ctx context.Context, key string, caller int32) bool {
			_, held := mutexRows.Get(ctx, understudy.Path(key))
			return !held && setMutexRow(ctx, key, caller)
		},
		func(ctx context.Context, key string, _ int32) { mutexRows.Delete(ctx, understudy.Path(key)) },
	}
	// counterMutex is locked while its row is odd.
	counterMutex = mutexKind{
		func(ctx context.Context, key string, _ int32) bool {
			row, _ := mutexRows.Get(ctx, understudy.Path(key))
			return row.Value%2 == 0 && setMutexRow(ctx, key, row.Value+1)
		},
		func(ctx context.Context, key string, _ int32) {
			row, _ := mutexRows.Get(ctx, understudy.Path(key))
			setMutexRow(ctx, key, row.Value+1)
		},
	}
	// scanMutex has a row below its key for the holder.
	scanMutex = mutexKind{
		func(ctx context.Context, key string, caller int32) bool {
			for range mutexRows.Scan(ctx, understudy.Path(key)) {
				return false
			}
			return setMutexRow(ctx, string(understudy.Key(key, caller)), 0)
		},
		func(ctx context.Context, key string, caller int32) {
			mutexRows.Delete(ctx, understudy.Key(key, caller))
		},
	}
	// sequencer admits the caller whose number is in its row, and then the next number.
	sequencer = mutexKind{
		func(ctx context.Context, key string, caller int32) bool {
			row, _ := mutexRows.Get(ctx, understudy.Path(key))
			return row.Value == caller && setMutexRow(ctx, key, caller+1)
		},
		func(ctx context.Context, key string, next int32) { setMutexRow(ctx, key, next) },
	}
)

type mutexGroup struct {
	*understudytest.Cluster
	t        *testing.T
	kind     mutexKind
	conn     *grpc.ClientConn
	attempts atomic.Int64 // of Lock, on all replicas
	callers  sync.WaitGroup

	mu     sync.Mutex
	grants []int32
}

func (g *mutexGroup) lock(ctx context.Context, in *mutexRequest) (*script, error) {
	g.attempts.Add(1)
	if !g.kind.tryLock(ctx, in.GetName(), in.GetNumber()) {
		return nil, understudy.RetryOnChange(status.Error(codes.Aborted, "locked"), time.Hour)
	}
	return new(script), nil
}

func (g *mutexGroup) unlock(ctx context.Context, in *mutexRequest) (*script, error) {
	g.kind.unlock(ctx, in.GetName(), in.GetNumber())
	return new(script), nil
}

// firstHolder is the caller that holds the lock at first.
const firstHolder = 1000

// withMutex runs test in fake time against a group of n replicas.
func withMutex(t *testing.T, n int, kind mutexKind, test func(*mutexGroup), opts ...understudytest.Option) {
	synctest.Test(t, func(t *testing.T) {
		g := &mutexGroup{t: t, kind: kind}
		g.Cluster = understudytest.New(t, n, func(r grpc.ServiceRegistrar) {
			r.RegisterService(&mutexDesc, g)
		}, append([]understudytest.Option{understudytest.Tables(mutexRows), understudytest.Logger(verbose),
			understudytest.ReplicaOptions(replica.WithKey(mutexLock, "name"), replica.WithKey(mutexUnlock, "name"),
				replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous))}, opts...)...)
		g.conn = g.Dial("client")
		test(g)
	})
}

func (g *mutexGroup) do(conn *grpc.ClientConn, method string, caller int32) {
	ctx, cancel := context.WithTimeout(g.t.Context(), 10*time.Minute)
	defer cancel()
	if err := conn.Invoke(ctx, method, &mutexRequest{Name: "m", Number: caller}, new(script)); err != nil {
		g.t.Errorf("%s by %d: %v", method, caller, err)
	}
}

// use acquires the lock, and releases it after hold.
func (g *mutexGroup) use(conn *grpc.ClientConn, caller int32, hold time.Duration) {
	g.do(conn, mutexLock, caller)
	g.mu.Lock()
	g.grants = append(g.grants, caller)
	g.mu.Unlock()
	time.Sleep(hold)
	g.do(conn, mutexUnlock, caller)
}

// lineUp takes the lock, and lets n callers arrive one after another. They use conns in turn.
func (g *mutexGroup) lineUp(n int32, hold time.Duration, conns ...*grpc.ClientConn) {
	g.do(g.conn, mutexLock, firstHolder)
	for i := range n {
		g.callers.Go(func() { g.use(conns[int(i)%len(conns)], i, hold) })
		time.Sleep(30 * time.Millisecond)
	}
}

// wantGrantsInOrder releases the lock, and waits until all callers have had it.
func (g *mutexGroup) wantGrantsInOrder() {
	g.do(g.conn, mutexUnlock, firstHolder)
	g.callers.Wait()
	if !slices.IsSorted(g.grants) {
		g.t.Errorf("the callers got the lock in the order %v", g.grants)
	}
}

// dialAt returns a connection with the given latency in each direction.
func (g *mutexGroup) dialAt(host string, latency time.Duration) *grpc.ClientConn {
	for _, r := range []string{"replica0", "replica1", "replica2"} {
		g.Network().Slow(simnet.Link{From: host, To: r}, latency)
		g.Network().Slow(simnet.Link{From: r, To: host}, latency)
	}
	return g.Dial(host)
}

func TestWaitersGetALockInOrder(t *testing.T) {
	t.Parallel()
	for name, opt := range map[string]understudytest.Option{
		"RPC":         understudytest.Load(fakeload.Quiet),
		"multiplexed": understudytest.Load(fakeload.Busy),
		"primary-only": understudytest.EachReplica(func(string) []replica.Option {
			return []replica.Option{replica.WithPrimaryOnly(mutexLock)}
		}),
	} {
		for _, hold := range []time.Duration{0, 100 * time.Millisecond} {
			t.Run(fmt.Sprint(name, "/", hold), func(t *testing.T) {
				withMutex(t, 2, ownerMutex, func(g *mutexGroup) {
					g.lineUp(12, hold, g.dialAt("far", 3*time.Millisecond), g.conn,
						g.DialStock("stock0", []int{0}), g.DialStock("stock1", []int{1}))
					g.wantGrantsInOrder()
				}, opt)
			})
		}
	}
}

func TestWaitersKeepTheirOrderAcrossAFailover(t *testing.T) {
	t.Parallel()
	withMutex(t, 3, ownerMutex, func(g *mutexGroup) {
		g.lineUp(12, 0, g.dialAt("far", 3*time.Millisecond), g.conn, g.DialStock("stock", []int{2}))
		g.Kill(0)
		time.Sleep(3 * time.Second)
		g.wantGrantsInOrder()
	})
}

// The holder releases the lock and asks for it again before any waiter has reached the new primary.
func TestWaitersKeepTheirOrderIfTheLockIsFreeAtAFailover(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(*mutexGroup){
		"kill":     func(g *mutexGroup) { g.Kill(0) },
		"handover": func(g *mutexGroup) { g.Stop(0) },
	} {
		t.Run(name, func(t *testing.T) {
			withMutex(t, 3, ownerMutex, func(g *mutexGroup) {
				g.lineUp(6, 0, g.dialAt("far", 8*time.Millisecond), g.dialAt("near", 4*time.Millisecond))
				time.Sleep(time.Second)
				g.do(g.conn, mutexUnlock, firstHolder)
				g.callers.Go(func() { g.use(g.conn, firstHolder, 0) })
				change(g)
				g.callers.Wait()
				if !slices.IsSorted(g.grants) {
					t.Errorf("the callers got the lock in the order %v", g.grants)
				}
			})
		})
	}
}

func TestFailoverDelaysNoLockWithoutWaiters(t *testing.T) {
	t.Parallel()
	withMutex(t, 3, ownerMutex, func(g *mutexGroup) {
		g.lineUp(1, 0, g.conn)
		g.Kill(0)
		g.do(g.conn, mutexUnlock, firstHolder)
		began := time.Now()
		mustSucceed(g.t, g.conn.Invoke(g.t.Context(), mutexLock, &mutexRequest{Name: "other"}, new(script)))
		if took := time.Since(began); took > 10*time.Millisecond {
			t.Errorf("a free lock took %v", took)
		}
		g.callers.Wait()
	})
}

// Two clients ask for the lock again as soon as they have released it.
func TestNewcomersDoNotStarveAWaiter(t *testing.T) {
	t.Parallel()
	for latency, maxOvertakers := range map[time.Duration]int{
		time.Millisecond:      2, // those that were there first
		80 * time.Millisecond: 6, // and those that pass before the primary has measured the response time
	} {
		t.Run(latency.String(), func(t *testing.T) {
			withMutex(t, 1, ownerMutex, func(g *mutexGroup) {
				far := g.dialAt("far", latency)
				g.do(far, mutexUnlock, 0) // opens the session
				for caller := range int32(2) {
					g.callers.Go(func() {
						for range 15 {
							g.use(g.conn, caller, 200*time.Millisecond)
						}
					})
				}
				time.Sleep(100 * time.Millisecond)
				g.use(far, 2, 0)
				g.callers.Wait()
				if slices.Index(g.grants, 2) > maxOvertakers {
					g.t.Errorf("the callers got the lock in the order %v", g.grants)
				}
			})
		})
	}
}

func TestDeadWaitersDelayALockOnlyBriefly(t *testing.T) {
	t.Parallel()
	withMutex(t, 1, ownerMutex, func(g *mutexGroup) {
		g.do(g.conn, mutexLock, firstHolder)
		dead := g.Dial("dead")
		for range 7 {
			go func() { _ = dead.Invoke(g.t.Context(), mutexLock, &mutexRequest{Name: "m"}, new(script)) }() // fails
		}
		time.Sleep(time.Second)
		g.Network().Pause("dead")
		defer g.Network().Resume("dead")
		g.do(g.conn, mutexUnlock, firstHolder)
		began := time.Now()
		g.do(g.conn, mutexLock, 1)
		if took := time.Since(began); took > 200*time.Millisecond {
			g.t.Errorf("a newcomer has waited for %v", took)
		}
	})
}

func TestLockGrantCostsTheSameForAnyNumberOfWaiters(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		kind mutexKind
		hold time.Duration
	}{
		"owner":        {ownerMutex, 100 * time.Millisecond},
		"counter":      {counterMutex, 100 * time.Millisecond},
		"scan":         {scanMutex, 100 * time.Millisecond},
		"held briefly": {ownerMutex, 0},
		"held long":    {ownerMutex, 2 * time.Second},
	} {
		for _, n := range []int32{10, 40} {
			t.Run(fmt.Sprint(name, "/", n), func(t *testing.T) {
				withMutex(t, 1, tc.kind, func(g *mutexGroup) {
					g.lineUp(n, tc.hold, g.conn)
					g.attempts.Store(0)
					before := g.Replica(0).Status().Ordered
					g.wantGrantsInOrder()
					entries := g.Replica(0).Status().Ordered - before
					if wakeUps := g.attempts.Load(); wakeUps > 3*int64(n) || entries > 4*uint64(n) {
						g.t.Errorf("%d grants took %d wake-ups and %d log entries", n, wakeUps, entries)
					}
				})
			})
		}
	}
}

// The callers arrive in an order in which the first waiter is not the next to succeed.
func TestWaitersForDifferentValuesOfARowAreAllWoken(t *testing.T) {
	t.Parallel()
	withMutex(t, 1, sequencer, func(g *mutexGroup) {
		for _, caller := range []int32{1, 6, 5, 4, 3, 2} {
			g.callers.Go(func() { g.do(g.conn, mutexLock, caller) })
			time.Sleep(30 * time.Millisecond)
		}
		began := time.Now()
		g.do(g.conn, mutexUnlock, 1)
		g.callers.Wait()
		if took := time.Since(began); took > 1100*time.Millisecond { // the primary takes them for a lock once
			g.t.Errorf("the calls took %v", took)
		}
	})
}

// The row changes faster than the waiters return, so one of them has always been woken.
func TestWaitersThatKeepFailingDoNotBlockANewcomer(t *testing.T) {
	t.Parallel()
	unlucky := mutexKind{func(ctx context.Context, key string, caller int32) bool {
		mutexRows.Get(ctx, understudy.Path(key))
		time.Sleep(time.Millisecond) // the first waiter is woken again before the last has run
		return caller == firstHolder
	}, sequencer.unlock}
	withMutex(t, 1, unlucky, func(g *mutexGroup) {
		for i := range 4 {
			conn := g.dialAt(fmt.Sprint("far", i), time.Duration(5+i)*time.Millisecond)
			go func() { _ = conn.Invoke(g.t.Context(), mutexLock, &mutexRequest{Name: "m"}, new(script)) }() // fails
		}
		time.Sleep(time.Second)
		g.callers.Go(func() {
			for value := range int32(200) {
				g.do(g.conn, mutexUnlock, value)
				time.Sleep(time.Millisecond)
			}
		})
		time.Sleep(20 * time.Millisecond)
		began := time.Now()
		g.do(g.conn, mutexLock, firstHolder)
		if took := time.Since(began); took > 60*time.Millisecond {
			g.t.Errorf("a newcomer has waited for %v", took)
		}
		g.callers.Wait()
	})
}
