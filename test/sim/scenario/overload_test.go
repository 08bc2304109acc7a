package scenario

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/typepb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// chore is a request: Name is the key, and Number the handler's duration in milliseconds.
type chore = typepb.Field

const (
	choreWork, chorePost    = "/test.Chores/Work", "/test.Chores/Post"
	choreCallOut, choreRead = "/test.Chores/CallOut", "/test.Chores/Read"
	choreRelay, choreTake   = "/test.Chores/Relay", "/test.Chores/Take"
	choreFeed               = "/test.Chores/Feed"

	choreMs, choreCapacity = 20, 50 // one key serves 50 calls per second
)

var (
	choreCounts = understudy.NewTable[*wrapperspb.Int64Value]("counts")
	choresDesc  = testservice.Describe("test.Chores", testservice.Unary("Work", (*chores).work),
		testservice.Unary("Post", (*chores).post).OneWay(), testservice.Unary("CallOut", (*chores).callOut),
		testservice.Unary("Read", (*chores).read).ReadOnly(), testservice.Unary("Relay", (*chores).relay),
		testservice.Unary("Take", (*chores).take),
		testservice.Streaming[*chores, *chore, *wrapperspb.Int64Value]("Feed", false, true, (*chores).feed))
)

type chores struct {
	extra  atomic.Int64 // nanoseconds that this replica adds to each call
	callee *grpc.ClientConn
}

func (s *chores) work(ctx context.Context, in *chore) (*wrapperspb.Int64Value, error) {
	time.Sleep(time.Duration(in.GetNumber())*time.Millisecond + time.Duration(s.extra.Load()))
	n, _ := choreCounts.Get(ctx, understudy.Path(in.GetName()))
	n.Value++
	choreCounts.Put(ctx, understudy.Path(in.GetName()), n)
	return n, nil
}

func (s *chores) post(ctx context.Context, in *chore) (*emptypb.Empty, error) {
	_, err := s.work(ctx, in)
	return new(emptypb.Empty), err
}

func (*chores) callOut(ctx context.Context, in *chore) (*wrapperspb.Int64Value, error) {
	_, err := understudy.SideEffect(ctx, "sleep", func(ctx context.Context) ([]byte, error) {
		select {
		case <-time.After(time.Duration(in.GetNumber()) * time.Millisecond):
		case <-ctx.Done():
		}
		return nil, nil
	})
	return new(wrapperspb.Int64Value), err
}

func (*chores) read(ctx context.Context, in *chore) (*wrapperspb.Int64Value, error) {
	n, _ := choreCounts.Get(ctx, understudy.Path(in.GetName()))
	return n, nil
}

// relay passes the chore on for the key "hot".
func (s *chores) relay(ctx context.Context, in *chore) (*wrapperspb.Int64Value, error) {
	out := new(wrapperspb.Int64Value)
	ctx = metadata.AppendToOutgoingContext(ctx, "user", "ada")
	return out, s.callee.Invoke(ctx, choreWork, &chore{Name: "hot", Number: in.GetNumber()}, out)
}

// take waits until the key's count has reached Number.
func (s *chores) take(ctx context.Context, in *chore) (*wrapperspb.Int64Value, error) {
	n, _ := s.read(ctx, in)
	if n.GetValue() < int64(in.GetNumber()) {
		return nil, understudy.RetryOnChange(status.Error(codes.NotFound, "not yet"), time.Minute)
	}
	return n, nil
}

func (s *chores) feed(stream grpc.ServerStream) error {
	in := new(chore)
	if err := stream.RecvMsg(in); err != nil {
		return err
	}
	n, _ := s.work(stream.Context(), in)
	return stream.SendMsg(n)
}

type choreGroup struct {
	*understudytest.Cluster
	t        *testing.T
	replicas []*chores
	calls    sync.WaitGroup
}

// withChores runs test in fake time against three replicas, whose principal is the metadata "user".
func withChores(t *testing.T, test func(*choreGroup), opts ...understudytest.Option) {
	withChoreClients(t, nil, test, opts...)
}

// withChoreClients is like withChores, with further options for the library's clients.
func withChoreClients(t *testing.T, client []transport.Option, test func(*choreGroup), opts ...understudytest.Option) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := &choreGroup{t: t}
		options := []replica.Option{replica.WithStockClients(), replica.WithPrincipal(func(ctx context.Context) string {
			return strings.Join(metadata.ValueFromIncomingContext(ctx, "user"), "")
		})}
		for _, method := range []string{choreWork, chorePost, choreCallOut, choreRead, choreRelay, choreTake,
			choreFeed} {
			options = append(options, replica.WithKey(method, "name"))
		}
		g.Cluster = understudytest.New(t, 3, func(r grpc.ServiceRegistrar) {
			g.replicas = append(g.replicas, new(chores))
			r.RegisterService(&choresDesc, g.replicas[len(g.replicas)-1])
		}, append(opts, understudytest.Tables(choreCounts), understudytest.Logger(verbose),
			understudytest.ReplicaOptions(options...),
			understudytest.ClientOptions(append(client, transport.WithPrincipal(func(ctx context.Context) string {
				md, _ := metadata.FromOutgoingContext(ctx)
				return strings.Join(md["user"], "")
			}))...))...)
		test(g)
		g.calls.Wait()
	})
}

// choreCaller makes the calls of one principal, and records their outcomes.
type choreCaller struct {
	g       *choreGroup
	ctx     context.Context
	conn    *grpc.ClientConn
	timeout time.Duration

	mu       sync.Mutex
	outcomes map[codes.Code]int
	slowest  time.Duration
}

func (g *choreGroup) caller(user string, stock bool, timeout time.Duration) *choreCaller {
	c := &choreCaller{g: g, timeout: timeout, outcomes: map[codes.Code]int{},
		ctx: metadata.AppendToOutgoingContext(g.t.Context(), "user", user)}
	if stock {
		c.conn = g.DialStock(user, []int{1})
	} else {
		c.conn = g.Dial(user)
	}
	return c
}

// sibling returns a caller with the same connection and principal, and its own outcomes.
func (c *choreCaller) sibling(pairs ...string) *choreCaller {
	return &choreCaller{g: c.g, ctx: metadata.AppendToOutgoingContext(c.ctx, pairs...), conn: c.conn,
		timeout: c.timeout, outcomes: map[codes.Code]int{}}
}

func (c *choreCaller) call(method, key string, ms int32) int64 {
	ctx, cancel := context.WithTimeout(c.ctx, c.timeout)
	defer cancel()
	var trailer metadata.MD
	began := time.Now()
	out := new(wrapperspb.Int64Value)
	err := c.conn.Invoke(ctx, method, &chore{Name: key, Number: ms}, out, grpc.Trailer(&trailer))
	if status.Code(err) == codes.ResourceExhausted {
		if n, _ := strconv.Atoi(strings.Join(trailer["grpc-retry-pushback-ms"], ",")); n <= 0 {
			c.g.t.Errorf("got %v with the trailer %v, want a pushback", err, trailer)
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.outcomes[status.Code(err)]++
	c.slowest = max(c.slowest, time.Since(began))
	return out.GetValue()
}

// offer starts calls for the key "hot" at random times, at load times its capacity, for d.
func (c *choreCaller) offer(load float64, d time.Duration) {
	random := rand.New(rand.NewPCG(1, uint64(load*100)))
	for end := time.Now().Add(d); time.Now().Before(end); {
		c.g.calls.Go(func() { c.call(choreWork, "hot", choreMs) })
		time.Sleep(time.Duration(random.ExpFloat64() / load / choreCapacity * float64(time.Second)))
	}
}

func (c *choreCaller) wantSuccess(within time.Duration) {
	c.g.t.Helper()
	if len(c.outcomes) != 1 || c.outcomes[codes.OK] == 0 || c.slowest > within {
		c.g.t.Errorf("got %v within %v, want only successes within %v", c.outcomes, c.slowest, within)
	}
}

// wantExecuted checks that exactly the successful calls for "hot" were executed.
func (g *choreGroup) wantExecuted(callers ...*choreCaller) {
	g.t.Helper()
	g.calls.Wait()
	want := 0
	for _, c := range callers {
		want += c.outcomes[codes.OK]
	}
	if got := g.caller("auditor", false, time.Minute).call(choreRead, "hot", 0); got != int64(want) {
		g.t.Errorf("%d calls were executed, and %d succeeded", got, want)
	}
}

func TestOverloadKeepsGoodput(t *testing.T) {
	for _, tc := range []struct {
		name    string
		load    float64
		timeout time.Duration
		stock   bool
		mode    fakeload.Func
	}{
		{"mild", 1.3, time.Second, false, fakeload.Quiet},
		{"RPCs", 3, time.Second, false, fakeload.Quiet},
		{"multiplexed", 3, time.Second, false, fakeload.Busy},
		{"stock", 3, time.Second, true, fakeload.Quiet},
		{"long deadline", 3, time.Minute, false, fakeload.Quiet},
	} {
		t.Run(tc.name, func(t *testing.T) {
			withChores(t, func(g *choreGroup) {
				first := g.caller("ada", tc.stock, tc.timeout)
				steady := first.sibling()
				after := first.sibling()
				first.offer(tc.load, 7*time.Second)
				steady.offer(tc.load, 3*time.Second)
				st := g.Replica(0).Status()
				time.Sleep(time.Second)
				after.offer(0.5, time.Second)
				g.wantExecuted(first, steady, after)
				after.wantSuccess(200 * time.Millisecond)
				got := steady.outcomes
				if got[codes.OK] < 3*choreCapacity*9/10 || len(got) != 2 || got[codes.ResourceExhausted] == 0 ||
					steady.slowest > 700*time.Millisecond {
					g.t.Errorf("got %v within %v, want the capacity and prompt rejections", got, steady.slowest)
				}
				if st.Rejections.Overload == 0 || len(st.BlockedKeys) != 1 || st.BlockedKeys[0].Shed == 0 {
					g.t.Errorf("the status shows %+v and %+v", st.Rejections, st.BlockedKeys)
				}
			}, understudytest.Load(tc.mode))
		})
	}
}

func TestRetriesOfShedCallsHaveABudget(t *testing.T) {
	withChores(t, func(g *choreGroup) {
		c := g.caller("ada", false, time.Minute)
		c.offer(3, 8*time.Second)
		g.wantExecuted(c)
		retries := int(g.Replica(0).Status().Rejections.Overload) - c.outcomes[codes.ResourceExhausted]
		if retries < 10 || retries > 10+c.outcomes[codes.OK]/10 {
			g.t.Errorf("the client made %d retries for %v", retries, c.outcomes)
		}
	})
}

func TestBacklogIsNotOverload(t *testing.T) {
	for name, disturb := range map[string]func(*choreCaller){
		"burst": func(c *choreCaller) { c.offer(5, 1500*time.Millisecond) },
		"stall": func(c *choreCaller) { c.call(choreCallOut, "hot", 4000) },
		"crash": func(c *choreCaller) { c.g.Kill(0) },
		"hang": func(c *choreCaller) {
			c.g.Network().Pause("replica0")
			time.Sleep(2 * time.Second)
			c.g.Network().Resume("replica0")
		},
	} {
		t.Run(name, func(t *testing.T) {
			withChores(t, func(g *choreGroup) {
				c := g.caller("ada", false, time.Minute)
				g.calls.Go(func() { c.offer(0.7, 8*time.Second) })
				time.Sleep(time.Second)
				disturb(c)
				g.calls.Wait()
				c.wantSuccess(time.Minute)
				for i := range 3 {
					if n := g.Replica(i).Status().Rejections.Overload; n > 0 {
						g.t.Errorf("replica %d has shed %d calls", i, n)
					}
				}
			})
		})
	}
}

func TestClosedLoopIsNotOverload(t *testing.T) {
	withChores(t, func(g *choreGroup) {
		c := g.caller("ada", false, time.Minute)
		for range 60 {
			g.calls.Go(func() {
				for range 5 {
					c.call(choreWork, "hot", choreMs)
				}
			})
		}
		g.wantExecuted(c)
		c.wantSuccess(61 * choreMs * time.Millisecond)
	})
}

// The backups hold copies of the shed requests, and the calls in the queue are retried.
func TestShedCallsAreNotExecutedAfterFailover(t *testing.T) {
	withChores(t, func(g *choreGroup) {
		c := g.caller("ada", false, time.Minute)
		g.calls.Go(func() { c.offer(3, 8*time.Second) })
		time.Sleep(4 * time.Second)
		g.Kill(0)
		g.wantExecuted(c)
		if len(c.outcomes) != 2 || c.outcomes[codes.ResourceExhausted] == 0 {
			g.t.Errorf("got %v, want successes and rejections", c.outcomes)
		}
	})
}

func TestRetriesAndOneWayCallsAreNotShed(t *testing.T) {
	withChores(t, func(g *choreGroup) {
		noisy := g.caller("ada", true, time.Minute)
		keyed := noisy.sibling("idempotency-key", "k")
		oneWay := g.Dial("sender")
		first := keyed.call(choreWork, "hot", choreMs)
		g.calls.Go(func() { noisy.offer(3, 8*time.Second) })
		time.Sleep(4 * time.Second)
		for range 5 {
			if err := oneWay.Invoke(noisy.ctx, chorePost, &chore{Name: "hot"}, new(emptypb.Empty)); err != nil {
				g.t.Fatal(err)
			}
			if got := keyed.call(choreWork, "hot", choreMs); got != first {
				g.t.Errorf("a retry returned %d, want %d; outcomes: %v", got, first, keyed.outcomes)
			}
		}
		if err := transport.Flush(g.t.Context(), oneWay); err != nil {
			g.t.Error(err)
		}
	})
}

func TestQuietPrincipalSucceedsBesideGreedyOne(t *testing.T) {
	for _, stock := range []bool{false, true} {
		t.Run(fmt.Sprint("stock=", stock), func(t *testing.T) {
			withChores(t, func(g *choreGroup) {
				noisy := g.caller("noisy", stock, time.Minute)
				quiet := g.caller("ada", stock, time.Second)
				for range 200 {
					g.calls.Go(func() { noisy.call(choreWork, "hot", choreMs) })
				}
				g.calls.Go(func() { noisy.offer(3, 6*time.Second) })
				quiet.offer(0.25, 6*time.Second)
				g.wantExecuted(noisy, quiet)
				quiet.wantSuccess(300 * time.Millisecond)
			})
		})
	}
}

func TestWaitingCallsDelayNoOtherKey(t *testing.T) {
	for name, key := range map[string]func(int) string{
		"hot key":      func(int) string { return "hot" },
		"side effects": func(i int) string { return fmt.Sprint("noisy/", i) },
	} {
		t.Run(name, func(t *testing.T) {
			withChores(t, func(g *choreGroup) {
				noisy := g.caller("noisy", false, 2*time.Second)
				for i := range 1200 {
					g.calls.Go(func() { noisy.call(choreCallOut, key(i), 1500) })
				}
				time.Sleep(500 * time.Millisecond)
				for _, c := range []*choreCaller{noisy.sibling(), g.caller("ada", true, time.Second)} {
					c.call(choreWork, "cold", 0)
					c.call(choreRead, "cold", 0)
					c.wantSuccess(100 * time.Millisecond)
				}
			})
		})
	}
}

func TestSlowerBackupLimitsOverloadedPrimary(t *testing.T) {
	withChores(t, func(g *choreGroup) {
		for _, backup := range g.replicas[1:] {
			backup.extra.Store(int64(choreMs * time.Millisecond))
		}
		c := g.caller("ada", false, time.Second)
		c.offer(3, 10*time.Second)
		primary := g.Replica(0).Status()
		backup := g.Replica(1).Status()
		if behind := primary.Executed - backup.Executed; behind > choreCapacity || len(primary.InSync) != 3 {
			g.t.Errorf("the backup is %d entries behind, and %v are in-sync", behind, primary.InSync)
		}
		g.wantExecuted(c)
		if c.outcomes[codes.OK] < 10*choreCapacity/2*9/10 {
			g.t.Errorf("got %v, want the capacity of the backups", c.outcomes)
		}
	})
}

// flood overloads the key "hot" until the primary sheds, and for two seconds more.
func (c *choreCaller) flood() {
	c.g.calls.Go(func() { c.offer(3, 6*time.Second) })
	time.Sleep(4 * time.Second)
}

// The first RPC of a call fails without an answer from the library, so it could still arrive. gRPC
// resends it by itself.
func TestCallResentByGRPCIsNotReportedAsShed(t *testing.T) {
	policy := transport.WithServiceConfig(`{"methodConfig": [{"name": [{}], "retryPolicy": {"maxAttempts": 2,
		"initialBackoff": "0.001s", "maxBackoff": "0.001s", "backoffMultiplier": 1,
		"retryableStatusCodes": ["UNAVAILABLE", "RESOURCE_EXHAUSTED"]}}]}`)
	failFirst := func(ctx context.Context, info *tap.Info) (context.Context, error) {
		if info.Header["fail"] != nil && info.Header["grpc-previous-rpc-attempts"] == nil {
			return nil, status.Error(codes.Unavailable, "the proxy has lost its connection")
		}
		return ctx, nil
	}
	withChoreClients(t, []transport.Option{policy}, func(g *choreGroup) {
		noisy := g.caller("ada", false, time.Minute)
		resent := noisy.sibling("fail", "1")
		resent.timeout = 700 * time.Millisecond // too short for the client's own retry of a shed call
		noisy.flood()
		resent.offer(0.4, time.Second)
		g.wantExecuted(noisy, resent)
		resent.wantSuccess(time.Second)
		if noisy.outcomes[codes.ResourceExhausted] == 0 {
			g.t.Errorf("got %v, want calls whose RPCs were all shed to fail", noisy.outcomes)
		}
	}, understudytest.ServerOptions(grpc.InTapHandle(failFirst)))
}

func TestShedStreamsAndNestedCallsHaveNoEffect(t *testing.T) {
	for name, call := range map[string]func(c *choreCaller, i int) error{
		"nested": func(c *choreCaller, i int) error {
			in := &chore{Name: fmt.Sprint(i), Number: choreMs}
			return c.conn.Invoke(c.ctx, choreRelay, in, new(wrapperspb.Int64Value))
		},
		"stream": func(c *choreCaller, _ int) error {
			stream, err := c.conn.NewStream(c.ctx, &choresDesc.Streams[0], choreFeed)
			if err != nil {
				return err
			}
			_ = stream.SendMsg(&chore{Name: "hot", Number: choreMs}) // RecvMsg returns the error
			for err == nil {
				err = stream.RecvMsg(new(wrapperspb.Int64Value))
			}
			if errors.Is(err, io.EOF) {
				return nil
			}
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			withChores(t, func(g *choreGroup) {
				noisy := g.caller("ada", false, time.Minute)
				c := noisy.sibling()
				if name == "nested" {
					c.conn = understudytest.New(g.t, 1, func(r grpc.ServiceRegistrar) {
						r.RegisterService(&choresDesc, &chores{callee: g.Dial("front")})
					}, understudytest.Tables(choreCounts), understudytest.Logger(verbose),
						understudytest.ReplicaOptions(replica.WithKey(choreRelay, "name"),
							replica.WithKey(choreFeed, "name"))).Dial("client")
				}
				noisy.flood()
				for i := range 30 {
					g.calls.Go(func() {
						err := call(c, i)
						c.mu.Lock()
						defer c.mu.Unlock()
						c.outcomes[status.Code(err)]++
					})
					time.Sleep(30 * time.Millisecond)
				}
				g.wantExecuted(noisy, c)
				if shed := c.outcomes[codes.ResourceExhausted]; shed == 0 || shed+c.outcomes[codes.OK] != 30 {
					g.t.Errorf("got %v, want rejections, and successes otherwise", c.outcomes)
				}
			})
		})
	}
}

func TestReadsAndWokenCallsSucceedOnOverloadedKey(t *testing.T) {
	forEachLoad(t, func(t *testing.T, mode understudytest.Option) {
		withChores(t, func(g *choreGroup) {
			noisy := g.caller("ada", false, time.Minute)
			waiters := noisy.sibling()
			readers := noisy.sibling()
			for range 10 {
				g.calls.Go(func() { waiters.call(choreTake, "hot", 4*choreCapacity) })
			}
			time.Sleep(100 * time.Millisecond)
			noisy.flood()
			for range 10 {
				readers.call(choreRead, "hot", 0)
			}
			g.wantExecuted(noisy)
			waiters.wantSuccess(time.Minute)
			readers.wantSuccess(100 * time.Millisecond)
		}, mode)
	})
}

// All clocks jump, as after a pause of the machine, and the calls of that time arrive at once.
func TestBacklogAfterPauseCausesNoFailover(t *testing.T) {
	var paused atomic.Int64
	withChores(t, func(g *choreGroup) {
		c := g.caller("ada", false, time.Minute)
		c.offer(0.7, time.Second)
		before := g.Replica(0).Status()
		paused.Store(int64(4 * time.Second))
		for i := range 4 * choreCapacity {
			g.calls.Go(func() { c.call(choreWork, []string{"hot", fmt.Sprint(i)}[i%2], choreMs) })
		}
		c.offer(0.7, 4*time.Second)
		g.calls.Wait()
		c.wantSuccess(time.Minute)
		st := g.Replica(0).Status()
		if st.Epoch != before.Epoch || g.Replica(0).Stats().Evictions > 0 || st.Rejections.Overload > 0 {
			g.t.Errorf("the pause has changed the status from %+v to %+v", before, st)
		}
	}, understudytest.Clocks(func(string) func() time.Duration {
		began := time.Now()
		return func() time.Duration { return time.Hour + time.Since(began) + time.Duration(paused.Load()) }
	}))
}

func TestAnonymousStockConnectionsTakeTurns(t *testing.T) {
	withChores(t, func(g *choreGroup) {
		noisy := g.caller("", true, time.Minute)
		quiet := g.caller("", true, time.Second)
		quiet.conn = g.DialStock("quiet", []int{1})
		for range 200 {
			g.calls.Go(func() { noisy.call(choreWork, "hot", choreMs) })
		}
		quiet.offer(0.1, 2*time.Second)
		g.wantExecuted(noisy, quiet)
		quiet.wantSuccess(400 * time.Millisecond)
	})
}

// The log of a backup holds less than the primary executes in half a second.
func TestFullLogEvictsOnlyFaultyBackup(t *testing.T) {
	for extra, faulty := range map[time.Duration]bool{15 * time.Millisecond: false, 90 * time.Millisecond: true} {
		t.Run(fmt.Sprint(extra), func(t *testing.T) {
			withChores(t, func(g *choreGroup) {
				g.replicas[2].extra.Store(int64(extra))
				c := g.caller("ada", false, 0)
				large := &chore{Name: "hot", Number: 10, TypeUrl: strings.Repeat("x", 256<<10)}
				for range 120 {
					if err := c.conn.Invoke(c.ctx, choreWork, large, new(wrapperspb.Int64Value)); err != nil {
						g.t.Fatal(err)
					}
				}
				if n := g.Replica(0).Stats().Evictions; (n > 0) != faulty {
					g.t.Errorf("got %d evictions", n)
				}
			}, understudytest.EachReplica(func(string) []replica.Option {
				return []replica.Option{replica.WithMemoryLimit(16 << 20)}
			}))
		})
	}
}

// A backup that could keep up with a light load must not hold back a heavy one for ever.
func TestSlowBackupDoesNotLimitRisingLoad(t *testing.T) {
	withChores(t, func(g *choreGroup) {
		g.replicas[2].extra.Store(int64(200 * time.Millisecond))
		c := g.caller("ada", false, time.Minute)
		for end := time.Now().Add(3 * time.Second); time.Now().Before(end); {
			c.call(choreWork, "hot", 100)
		}
		began := time.Now()
		for range 400 { // 80 s at the pace of the backup
			c.call(choreWork, "hot", 1)
		}
		if took := time.Since(began); took > 40*time.Second {
			g.t.Errorf("the calls took %v", took)
		}
	})
}
