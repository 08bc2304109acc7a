package scenario

import (
	"context"
	"fmt"
	"slices"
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
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// These tests call a sharded service through one dial target.

// withRouting runs test against a service of two shards. Key "a" is in shard a, and "b" in b.
func withRouting(t *testing.T, test func(t *testing.T, g *rowGroup, a, b shard), opts ...understudytest.Option) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := newRowGroup(t, 0, opts...)
		defer g.release()
		a := g.addShard("a")
		b := g.addShard("b")
		g.InitShards()
		a.TakeKeys("a")
		b.TakeKeys("b")
		g.conn = g.Dial("client")
		test(t, g, a, b)
	})
}

func eachReplica(opts ...replica.Option) understudytest.Option {
	return understudytest.EachReplica(func(string) []replica.Option { return opts })
}

// withConn returns g with another connection.
func (g *rowGroup) withConn(conn *grpc.ClientConn) *rowGroup {
	return &rowGroup{Cluster: g.Cluster, t: g.t, conn: conn}
}

// keepAdding appends to each key's row until stop is called, which checks the rows.
func (g *rowGroup) keepAdding(keys ...string) (stop func()) {
	var stopped atomic.Bool
	var wg sync.WaitGroup
	for _, key := range keys {
		wg.Go(func() {
			for row := "x"; !stopped.Load() && !g.t.Failed(); row += "x" {
				g.want(rowsRun, key, "add:x", row)
				g.want(rowsGet, key, "", row)
				time.Sleep(5 * time.Millisecond)
			}
		})
	}
	return func() {
		stopped.Store(true)
		wg.Wait()
	}
}

func TestShardsServeARunningClientThroughGrowthAndDrain(t *testing.T) {
	for name, opts := range map[string][]understudytest.Option{
		"rpc":         nil,
		"multiplexed": {understudytest.Load(fakeload.Busy)},
		"flapping":    {understudytest.Load(fakeload.Flapping(10 * time.Millisecond))},
	} {
		t.Run(name, func(t *testing.T) {
			withRows(t, func(t *testing.T, g *rowGroup) {
				stop := g.keepAdding("k1", "k2", "k3", "k4")
				defer stop()
				b := g.addShard("b")
				g.InitShards()
				g.Balance()
				if groups, err := transport.Groups(t.Context(), g.conn); len(groups) != 2 || err != nil {
					t.Errorf("Groups = %q, %v; want two", groups, err)
				}
				g.Drain()
				if s := b.Replica(0).Status().Shard; s.Owned != slot.Count {
					t.Errorf("after the drain: %+v", s)
				}
				g.Kill(0)
				g.Kill(1)
				time.Sleep(50 * time.Millisecond)
			}, opts...)
		})
	}
}

// Each call has a token that names its key, also when the client repeats it at another shard.
func TestShardsKeepEachCallsToken(t *testing.T) {
	addToken := func(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn,
		next grpc.UnaryInvoker, opts ...grpc.CallOption,
	) error {
		token := feedToken(req.(*rowScript).GetOneofs()[0])
		return next(ctx, method, req, reply, conn, append(opts, grpc.PerRPCCredentials(token))...)
	}
	checkToken := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		script, ok := req.(*rowScript)
		got := metadata.ValueFromIncomingContext(ctx, "token")
		if ok && script.GetOneofs()[0] != "a" && !slices.Equal(got, script.GetOneofs()) {
			return nil, status.Errorf(codes.Unauthenticated, "got the tokens %q", got)
		}
		return next(ctx, req)
	}

	withRows(t, func(t *testing.T, g *rowGroup) {
		conn := g.Dial("tokens", grpc.WithUnaryInterceptor(addToken))
		stop := g.withConn(conn).keepAdding("k1", "k2", "k3", "k4")
		defer stop()
		b := g.addShard("b")
		g.InitShards()
		g.Balance()
		g.Drain()
		time.Sleep(50 * time.Millisecond)
		if b.Replica(0).Status().Multiplexed == 0 {
			t.Error("the new shard has served no multiplexed call")
		}
	}, understudytest.Load(fakeload.Busy), understudytest.ServerOptions(grpc.ChainUnaryInterceptor(checkToken)))
}

func TestShardsCallStaysWithItsGroupUntilItAnswers(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		g.want(rowsRun, "a", "", "")
		for _, host := range []string{"a-replica0", "a-replica1"} {
			g.Network().Partition(simnet.Link{From: host, To: "client"})
		}
		wait := g.start(rowsRun, "a", "add:1", "1") // a executes it, and its reply is delayed
		b.TakeKeys("a")
		b.want(rowsGet, "a", "", "1")
		time.Sleep(time.Second)
		for _, host := range []string{"a-replica0", "a-replica1"} {
			g.Network().Heal(simnet.Link{From: host, To: "client"})
		}
		wait()
		g.want(rowsGet, "a", "", "1")
	})
}

// cedeKey begins to move a key's slot, like a mover that then crashes.
func (s shard) cedeKey(key string, to shard) (finish func()) {
	s.t.Helper()
	i := slices.IndexFunc(s.get().GetSlots(), func(r *pb.Slot) bool { return r.GetId() == uint32(slot.Of(key)) })
	moving := slotsOf(key, s.get().GetSlots()[i].GetGeneration()+1)
	mustSucceed(s.t, s.cedeTo(to, moving))
	return func() { mustSucceed(s.t, to.install(s.export(moving))) }
}

func TestShardsCallsFollowAMoveThatTheMapLacks(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		g.want(rowsRun, "a", "add:1", "1")
		install := a.cedeKey("a", b)

		// A timeout during an attempt leaves the outcome unknown. This one falls into the backoff
		// of 64 ms, whatever the jitter.
		understudytest.ClientOptions(transport.WithDefaultTimeout(95 * time.Millisecond))(g.Cluster)
		lost := &rowScript{Name: "add:lost", Oneofs: []string{"a"}}
		err := g.Dial("impatient").Invoke(t.Context(), rowsRun, lost, new(script))
		if status.Code(err) != codes.Unavailable || !strings.Contains(err.Error(), "was not executed") {
			t.Errorf("a call for the ceded slot: %v", err)
		}
		g.want(rowsRun, "b", "add:1", "1")
		wait := g.start(rowsRun, "a", "add:2", "12")
		g.Store().SetDown(true)
		install()
		wait()
		g.Store().SetDown(false)
	})
}

func TestShardsRequireAGroupForKeylessCalls(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		scan := func(opts ...grpc.CallOption) error {
			return g.conn.Invoke(t.Context(), rowsAll, &rowScript{Name: "scan:2"}, new(script), opts...)
		}
		wantStatus(t, scan(), codes.FailedPrecondition)
		wantStatus(t, scan(transport.CallGroup("test.c")), codes.FailedPrecondition)
		g.want(rowsRun, "a", "add:1", "1")
		g.want(rowsRun, "b", "add:1", "1")
		mustSucceed(t, scan(transport.CallGroup(b.Group())))
		_, err := g.call(time.Second, rowsRun, "a,b", "add:3")
		wantStatus(t, err, codes.InvalidArgument)
		g.want(rowsGet, "a", "", "1")
		g.want(rowsGet, "b", "", "12")
	})
}

func TestShardsFailIndependently(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		a.Kill(0)
		a.Kill(1)
		g.want(rowsRun, "b", "add:1", "1") // although the client has to ask a group for the method's keys
	})
}

func TestShardsClientWaitsForInit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := newRowGroup(t, 0)
		g.addShard("a")
		g.conn = g.Dial("client")
		g.post("early", "add:1")
		wait := g.start(rowsRun, "k", "add:1", "1")
		g.InitShards()
		wait()
		mustSucceed(t, transport.Flush(t.Context(), g.conn))
		g.want(rowsGet, "early", "", "1")
		g.want(rowsAll, "k", "", "1") // one group has all slots
	})
}

func TestShardsResendTheMessagesOfAMovedStream(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		open := g.open(g.conn, rowsEdit, "a").send("add:1").want("1")
		install := a.cedeKey("a", b)
		open.wantCode(codes.Aborted)
		edit := g.open(g.conn, rowsEdit, "a").send("add:2").send("add:3")
		query := g.open(g.conn, rowsQuery, "a").send("")
		mustSucceed(t, query.CloseSend())
		watch := g.open(g.conn, rowsWatch, "a")
		time.Sleep(time.Second)
		install()
		edit.send("add:4").want("1.2").want("1.23").want("1.234")
		for _, s := range []rowStream{query, watch} {
			if row, err := testservice.Receive(s); !strings.HasPrefix(row, "1.") || err != nil {
				t.Errorf("received %q, %v", row, err)
			}
		}
		query.wantCode(codes.Unknown) // its handler returns io.EOF
	})
}

func (g *rowGroup) post(key, ops string) {
	g.t.Helper()
	mustSucceed(g.t, g.conn.Invoke(g.t.Context(), rowsPost, &rowScript{Name: ops, Oneofs: []string{key}},
		new(emptypb.Empty)))
}

// sendNumbered calls send for the keys a and b in turn until stop is called, which returns the row
// that each of them must then have.
func sendNumbered(send func(key, ops string)) (stop func() string) {
	var stopped atomic.Bool
	result := make(chan string)
	go func() {
		row := ""
		for i := 0; !stopped.Load(); i++ {
			send("a", fmt.Sprintf("add:%d,", i))
			send("b", fmt.Sprintf("add:%d,", i))
			row += fmt.Sprintf("%d,", i)
			time.Sleep(200 * time.Microsecond)
		}
		result <- row
	}()
	return func() string {
		stopped.Store(true)
		return <-result
	}
}

func TestShardsKeepTheOrderOfOneWayCallsPerSlot(t *testing.T) {
	withRows(t, func(t *testing.T, g *rowGroup) {
		b := g.addShard("b")
		stop := sendNumbered(g.post)
		g.InitShards()
		b.TakeKeys("a")
		g.TakeKeys("a")
		b.TakeKeys("a", "b")
		row := stop()
		mustSucceed(t, transport.Flush(t.Context(), g.conn))
		g.want(rowsGet, "a", "", row)
		g.want(rowsGet, "b", "", row)
	})
}

// relay passes its requests to the rows service.
type relay struct{ rows *grpc.ClientConn }

const relayRun, relayGet, relayPost = "/test.Relay/Run", "/test.Relay/Get", "/test.Relay/Post"

var relayDesc = testservice.Describe("test.Relay",
	testservice.Unary("Run", func(r *relay, ctx context.Context, in *rowScript) (*script, error) {
		out := new(script)
		return out, r.rows.Invoke(ctx, rowsRun, in, out)
	}),
	testservice.Unary("Get", func(r *relay, ctx context.Context, in *rowScript) (*script, error) {
		out := new(script)
		return out, r.rows.Invoke(ctx, rowsGet, in, out)
	}).ReadOnly(),
	testservice.Unary("Post", func(r *relay, ctx context.Context, in *rowScript) (*script, error) {
		return new(script), r.rows.Invoke(ctx, rowsPost, in, new(emptypb.Empty))
	}))

// newRelay starts a group whose replica N calls g from the host frontN.
func (g *rowGroup) newRelay() *rowGroup {
	started := -1
	callee, conn := withCallee(func() *grpc.ClientConn { started++; return g.Dial(fmt.Sprint("front", started)) })
	front := &rowGroup{t: g.t}
	front.Cluster = newReflected(g.t, 2, func(r grpc.ServiceRegistrar) {
		r.RegisterService(&relayDesc, &relay{conn()})
	}, understudytest.Name("front"), understudytest.Tables(rowTable), understudytest.Logger(verbose), callee,
		understudytest.ReplicaOptions(replica.WithKey(relayRun, "oneofs..."), replica.WithKey(relayPost, "oneofs...")))
	front.conn = front.Dial("client")
	return front
}

func TestShardsNestedCallIsResentToTheGroupOfItsTicket(t *testing.T) {
	for _, method := range []string{relayRun, relayPost} {
		t.Run(method, func(t *testing.T) {
			withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
				front := g.newRelay()
				front.want(method, "a", "", "")
				time.Sleep(20 * time.Millisecond)
				for _, host := range []string{"a-replica0", "a-replica1"} {
					g.Network().Partition(simnet.Link{From: host, To: "front0"})
				}
				wait := front.start(method, "a", "add:1", map[string]string{relayRun: "1"}[method])
				b.TakeKeys("a")
				b.want(rowsGet, "a", "", "1")
				front.Kill(0)
				g.Network().Kill("front0")
				wait()
				time.Sleep(5 * time.Second)
				front.want(relayGet, "a", "", "1")
			})
		})
	}
}

func TestShardsNestedCallGetsANewTicketAfterMoved(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		front := g.newRelay()
		install := a.cedeKey("a", b)
		_, err := front.call(time.Minute, relayRun, "a", "add:lost")
		wantStatus(t, err, codes.Unavailable)
		wait := front.start(relayRun, "a/1", "add:1", "1")
		front.want(relayPost, "a/2", "add:1", "")
		front.want(relayPost, "b", "add:1", "")
		time.Sleep(100 * time.Millisecond)
		g.want(rowsGet, "b", "", "1") // the call for the ceded slot does not block the outbox
		front.Kill(0)
		g.Network().Kill("front0")
		time.Sleep(time.Second)
		install()
		wait()
		time.Sleep(time.Second)
		g.want(rowsGet, "a,a/1,a/2", "", "11")
	})
}

func TestShardsKeepTheOrderOfTheOutboxPerSlot(t *testing.T) {
	withRows(t, func(t *testing.T, g *rowGroup) {
		b := g.addShard("b")
		front := g.newRelay()
		stop := sendNumbered(func(key, ops string) { front.want(relayPost, key, ops, "") })
		g.InitShards()
		b.TakeKeys("a")
		g.TakeKeys("a")
		b.TakeKeys("a", "b")
		row := stop()
		time.Sleep(time.Second)
		g.want(rowsGet, "a", "", row)
		g.want(rowsGet, "b", "", row)
		// The second call could overtake the first only between its retries, so try several phases.
		from := b
		to := shard{g, "test"}
		for i := range 8 {
			install := from.cedeKey("a", to)
			front.want(relayPost, "a", "add:first", "")
			time.Sleep(time.Second + time.Duration(i)*13*time.Millisecond) // until the backoff is longest
			install()
			front.want(relayPost, "a", "add:second", "")
			time.Sleep(time.Second)
			row += "firstsecond"
			g.want(rowsGet, "a", "", row)
			from, to = to, from
		}
	})
}

func TestShardsCallTheirOwnServiceOnlyOneWay(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := &rowGroup{t: t}
		callee, self := withCallee(func() *grpc.ClientConn { return g.Dial("self") })
		g.Cluster = newReflected(t, 0, func(r grpc.ServiceRegistrar) {
			r.RegisterService(&rowsDesc, &rowService{group: g})
			r.RegisterService(&relayDesc, &relay{self()})
		}, callee, understudytest.Tables(rowTable), understudytest.ReplicaOptions(replica.WithKey(rowsRun, "oneofs..."),
			replica.WithKey(rowsGet, "oneofs..."), replica.WithKey(rowsPost, "oneofs..."),
			replica.WithKey(relayRun, "name..."), replica.WithKey(relayPost, "name...")))
		a := g.AddShard("a", 1)
		b := g.AddShard("b", 1)
		g.InitShards()
		a.TakeKeys("add:1", "a") // the relay's key is the script
		b.TakeKeys("b")
		g.conn = g.Dial("client")
		for _, key := range []string{"b", "a"} {
			_, err := g.call(time.Minute, relayRun, key, "add:1")
			wantStatus(t, err, codes.FailedPrecondition)
			g.want(relayPost, key, "add:1", "")
			time.Sleep(time.Second)
			g.want(rowsGet, key, "", "1")
		}
	})
}

func TestShardsTolerateConcurrentMovers(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		c := g.addShard("c")
		stop := g.keepAdding("a", "b", "k1", "k2")
		defer stop()
		a.cedeKey("a", b)
		var movers sync.WaitGroup
		for i := range 2 {
			movers.Go(func() { g.Balance(c.Cluster) })
			time.Sleep(time.Duration(i+1) * 3 * time.Millisecond)
		}
		movers.Wait()
		m := g.View().ShardMap
		for _, s := range []shard{a, b, c} {
			owned := 0
			for _, record := range s.get().GetSlots() {
				state := record.GetState()
				mapped := m.Owner(int(record.GetId()))
				if state == pb.SlotState_SLOT_STATE_OWNED && mapped == s.name {
					owned++
				} else if state != pb.SlotState_SLOT_STATE_UNSPECIFIED {
					t.Fatalf("%s has %v, and the map has %s", s.name, record, mapped)
				}
			}
			if owned != slot.Count/3 && owned != slot.Count/3+1 {
				t.Errorf("%s owns %d slots", s.name, owned)
			}
		}
	})
}

func TestShardsRouteTheCallsOfStockClients(t *testing.T) {
	addValue := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		return next(context.WithValue(ctx, relay{}, true), req) // an unsharded replica would run reads itself
	}
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		viaA := shard{rowGroup: g.withConn(a.DialStock("stock", []int{1}))}
		viaB := shard{rowGroup: g.withConn(b.DialStock("stock", []int{0}))}
		viaA.wantOnce("first", "b", "add:1", "1")
		viaA.want(rowsGet, "b", "", "1")
		edit := g.open(viaA.conn, rowsEdit, "b/2").send("add:1").want("1")
		a.TakeKeys("b")
		edit.wantCode(codes.Aborted)
		viaB.wantOnce("first", "b", "add:1", "1")
		viaB.want(rowsGet, "b", "", "1")
		_, err := viaB.call(time.Second, rowsAll, "b", "")
		wantStatus(t, err, codes.FailedPrecondition)
		ctx := metadata.AppendToOutgoingContext(t.Context(), "understudy-group", a.Group())
		mustSucceed(t, viaB.conn.Invoke(ctx, rowsAll, &rowScript{Name: "scan:2"}, new(script)))
		viaB.want(rowsGet, "b", "", "12")
	}, eachReplica(replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)),
		understudytest.ServerOptions(grpc.ChainUnaryInterceptor(addValue)))
}

func TestShardsAreFoundThroughOneSeed(t *testing.T) {
	withRouting(t, func(t *testing.T, g *rowGroup, a, b shard) {
		conn := a.dialSeed()
		seeded := g.withConn(conn)
		seeded.want(rowsRun, "b", "add:1", "1")
		seeded.want(rowsRun, "a", "add:1", "1")
		a.Drain()
		a.Kill(0)
		a.Kill(1)
		time.Sleep(30 * time.Second) // the client closes its connection to a
		c := g.addShard("c")
		c.TakeKeys("b")
		time.Sleep(time.Second)
		seeded.want(rowsRun, "b", "add:2", "12")
		groups, err := transport.Groups(t.Context(), conn)
		if !slices.EqualFunc(groups, []string{b.name + "/", c.name + "/"}, strings.HasPrefix) {
			t.Errorf("Groups = %q, %v", groups, err)
		}
	})
}
