package stock

import (
	"context"
	"fmt"
	"net"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

func TestEveryReplicaAcceptsCallsPromptly(t *testing.T) {
	for _, d := range []journal.Durability{journal.InMemory, journal.Sync, journal.Async} {
		t.Run(d.String(), func(t *testing.T) {
			run(t, func(t *testing.T) {
				c := newLedgers(t, understudytest.Journals(d))
				for i := range 3 {
					conn := c.DialStock("client", []int{i})
					n := strconv.Itoa(2*i + 2)
					expect(t, call(conn, "Notify", "a"), "")
					began := time.Now()
					expect(t, call(conn, "Add", "b", "user", "ada"), n)
					expect(t, call(conn, "Count", ""), n+"//")
					expect(t, call(conn, "Count", "", "user", "ada"), n+"/ada/ada")
					expect(t, exchange(open(t, conn, "/stock.Ledger/CountEach"), ""), n+"//")
					expect(t, exchange(open(t, conn, "/stock.Ledger/CountEach", "user", "bob"), ""), n+"/bob/bob")
					expect(t, call(conn, "Add", "c", "user", "mallory"), "Unauthenticated")
					if took := time.Since(began); took > 45*time.Millisecond {
						t.Errorf("the calls through replica %d took %v; one has waited for a timer", i, took)
					}
				}
				expect(t, linesAt(c, 2), ":a ada:b :a ada:b :a ada:b")
			})
		})
	}
}

func TestInterceptorsAndSessionAuthRunOnceAtTheEntry(t *testing.T) {
	run(t, func(t *testing.T) {
		var calls atomic.Int32
		observe := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			p, _ := peer.FromContext(ctx)
			reply, err := next(ctx, req)
			calls.Add(1)
			if p.Addr.String() != "client:0" || reply.(text).Value != "1" {
				t.Errorf("the interceptor got the peer %v and the reply %v", p.Addr, reply)
			}
			return reply, err
		}
		c := newBareLedgers(t, understudytest.ServerOptions(grpc.ChainUnaryInterceptor(observe)),
			withOptions(replica.WithRequiredIdempotencyKey(), replica.WithSessionAuth(func(ctx context.Context) error {
				_, err := authenticate(ctx)
				return err
			})))
		conn := c.DialStock("client", []int{1})
		expect(t, call(conn, "Add", "a", key, "k"), "1")
		expect(t, call(conn, "Add", "a", key, "k"), "1")
		expect(t, call(c.Dial("client"), "Add", "a", key, "k"), "1")
		expect(t, call(conn, "Add", "a", key, "k", "user", "mallory"), "Unauthenticated")
		expect(t, exchange(open(t, conn, "/stock.Ledger/AddEach", "user", "mallory"), ""), "Unauthenticated")
		expect(t, fmt.Sprint(calls.Load()), "3")
	})
}

// The primary's own forwarding session dies with it. A takeover that waited for it would take 1 s.
func TestFailoverDoesNotWaitForForwardingSessions(t *testing.T) {
	for _, level := range []understudy.Level{understudy.Reflected, understudy.Stable} {
		t.Run(level.String(), func(t *testing.T) {
			run(t, func(t *testing.T) {
				c := newLedgers(t, understudytest.Level(level))
				conn := c.DialStock("client", []int{2})
				stream := open(t, conn, "/stock.Ledger/AddEach", "user", "ada")
				reads := open(t, conn, "/stock.Ledger/CountEach", "user", "ada")
				expect(t, call(c.DialStock("other", []int{0}), "Add", "a"), "1")
				expect(t, exchange(stream, "b"), "2")
				time.Sleep(200 * time.Millisecond)
				began := time.Now()
				c.Crash(0)
				expect(t, call(conn, "Add", "c"), "3")
				if took := time.Since(began); took > 200*time.Millisecond {
					t.Errorf("the failover took %v", took)
				} else {
					t.Log("the failover took", took)
				}
				expect(t, exchange(stream, "d"), "4")
				expect(t, exchange(reads, ""), "4/ada/ada")
				c.Reap(0)
				expect(t, linesAt(c, 1), ":a ada:b :c ada:d")
			})
		})
	}
}

func isolate(c *understudytest.Cluster, host string, from ...string) {
	for _, other := range from {
		c.Network().Partition(simnet.Link{From: host, To: other})
		c.Network().Partition(simnet.Link{From: other, To: host})
	}
}

// Only the primary has a request that it forwards to itself, so no reply may depend on it.
func TestLostForwardedRequestCostsOtherClientsNothing(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t)
		stock := c.DialStock("stock", []int{0})
		library := c.Dial("library")
		expect(t, call(stock, "Add", "a")+call(library, "Add", "b"), "12")
		time.Sleep(200 * time.Millisecond)
		isolate(c, "replica0", "replica1", "replica2")
		lost := async(func() string { return call(stock, "Add", "lost") })
		time.Sleep(10 * time.Millisecond)
		kept := async(func() string { return call(library, "Add", "kept") })
		time.Sleep(10 * time.Millisecond)
		c.Kill(0)
		expect(t, <-lost, "Unavailable")
		expect(t, call(library, "Count", "after "+<-kept), "3//")
	})
}

func TestDeposedPrimaryServesNoStaleRead(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t)
		stale := c.DialStock("a", []int{0})
		current := c.DialStock("b", []int{1})
		reads := open(t, stale, "/stock.Ledger/CountEach")
		expect(t, exchange(reads, ""), "0//")
		expect(t, call(current, "Count", ""), "0//")
		c.Link(0).Partition()
		isolate(c, "replica0", "replica1", "replica2")
		expect(t, call(current, "Add", "a"), "1")
		local := async(func() string { return call(stale, "Count", "", "user", "ada") })
		streamed := async(func() string { return exchange(reads, "") })
		expect(t, call(stale, "Count", ""), "Unavailable")
		expect(t, <-local, "Unavailable")
		expect(t, <-streamed, "Unavailable")
		c.Kill(0)
	})
}

// If its Recv failed instead, the handler would end the stream as if the client had closed it.
func TestOpenReadStreamWaitsBelowMinInSync(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t)
		reads := open(t, c.DialStock("client", []int{0}), "/stock.Ledger/CountEach")
		expect(t, exchange(reads, ""), "0//")
		c.Kill(1)
		c.Kill(2)
		c.AwaitInSync(1)
		pending := async(func() string { return exchange(reads, "") })
		time.Sleep(time.Second)
		c.Start(1)
		expect(t, <-pending, "0//")
	})
}

func TestPickFirstLeavesAnIsolatedReplica(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t)
		addrs := manual.NewBuilderWithScheme("passthrough")
		replicas := c.View().Replicas
		addrs.InitialState(resolver.State{
			Addresses: []resolver.Address{{Addr: replicas[2].Addr}, {Addr: replicas[1].Addr}}})
		conn := c.DialStock("client", nil, withRetries, grpc.WithResolvers(addrs),
			grpc.WithContextDialer(c.Network().Dialer("client")))
		expect(t, call(conn, "Add", "a"), "1")
		isolate(c, "replica2", "replica0", "replica1")
		expect(t, call(conn, "Add", "b", key, "k"), "2")
		expect(t, c.View().Primary.Name, "replica0")
		c.Kill(2)
	})
}

func TestPassiveReplicaForwards(t *testing.T) {
	run(t, func(t *testing.T) {
		conn := newLedgers(t, withOptions(replica.WithPassive(replica.Cold))).DialStock("client", []int{1})
		expect(t, call(conn, "Add", "a", "user", "ada"), "1")
		expect(t, call(conn, "Count", ""), "1//")
		expect(t, call(conn, "Count", "", "user", "ada"), "1/ada/ada")
	})
}

func TestForwardingContinuesInAReplacedGroup(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t)
		conn := c.DialStock("client", []int{2}, withRetries)
		expect(t, call(conn, "Add", "a"), "1")
		isolate(c, "replica2", "replica0", "replica1")
		c.AwaitInSync(2)
		c.PowerCut(0, 1)
		time.Sleep(3 * time.Second) // until their registrations have expired
		if err := c.ReplaceGroup(c.AddReplica(), c.View().Group.ID); err != nil {
			t.Fatal(err)
		}
		time.Sleep(4 * time.Second)
		ctx := withMetadata(key, "k") // the first attempt fails
		expect(t, invoke(ctx, conn, "/stock.Ledger/Add", wrapperspb.String("b"), grpc.WaitForReady(true)), "1")
	})
}

func TestStreamsOfEachKind(t *testing.T) {
	run(t, func(t *testing.T) {
		c := understudytest.New(t, 2, func(s grpc.ServiceRegistrar) replica.Snapshotter {
			room := testservice.NewRoom()
			s.RegisterService(&testservice.RoomDesc, room)
			return room
		}, withOptions(replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)))
		conn := c.DialStock("client", []int{1})
		send := func(method string, messages ...string) grpc.ClientStream {
			stream := open(t, conn, "/test.Room/"+method)
			for _, m := range messages {
				_ = testservice.Send(stream, m)
			}
			_ = stream.CloseSend()
			return stream
		}
		next := func(stream grpc.ClientStream) string { return outcome(testservice.Receive(stream)) }
		expect(t, next(send("Upload", "a", "bc")), "2 texts, 3 bytes")
		expect(t, next(send("Statement", "a")), "a")
		expect(t, next(send("Statement")), "Internal")
		expect(t, next(send("Statement", "a", "b")), "Internal")
		watch := send("Watch", "")
		talk := open(t, conn, "/test.Room/Talk")
		expect(t, exchange(talk, "ada"), "ada comes")
		expect(t, next(watch), "1 ada comes")
		c.Kill(0)
		expect(t, exchange(talk, "hi"), "ada: hi")
		expect(t, next(watch), "2 ada: hi")
	})
}

// The client has neither keys nor a retry policy.
func TestDrainFailsNoUnaryCall(t *testing.T) {
	for stopped := range 2 {
		t.Run(fmt.Sprint("replica", stopped), func(t *testing.T) {
			run(t, func(t *testing.T) {
				c := newLedgers(t, withOptions(replica.WithDrainDelay(100*time.Millisecond)))
				conn := c.DialStock("client", []int{stopped, 2})
				stream := open(t, conn, "/stock.Ledger/AddEach")
				expect(t, exchange(stream, "a"), "1")
				stop := async(func() string { return fmt.Sprint(c.Replica(stopped).Stop(context.Background())) })
				time.Sleep(50 * time.Millisecond)
				expect(t, exchange(stream, "b"), "2")
				expect(t, call(conn, "Add", "slow"), "3")
				expect(t, call(conn, "Add", "c"), "4")
				expect(t, exchange(stream, "d"), "Unavailable")
				expect(t, <-stop, "<nil>")
			})
		})
	}
}

func TestLibraryClientsPrincipalIsVerified(t *testing.T) {
	run(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Level(understudy.Reflected), withAuthentication,
			understudytest.ReplicaOptions(replica.WithPrincipal(userOf)),
			understudytest.ClientOptions(transport.WithPrincipal(func(context.Context) string { return "ada" })))
		conn := c.Dial("client")
		expect(t, call(conn, "Add", "a", "user", "ada"), "1")
		expect(t, call(conn, "Add", "forged", "user", "eve"), "PermissionDenied")
		expect(t, call(conn, "Add", "forged"), "PermissionDenied")
		expect(t, exchange(open(t, conn, "/stock.Ledger/AddEach", "user", "eve"), "forged"), "PermissionDenied")
		expect(t, call(conn, "Count", "", "user", "ada"), "1/ada/ada")
		expect(t, exchange(open(t, conn, "/stock.Ledger/CountEach", "user", "eve"), ""), "1/eve/eve")
		stream := open(t, conn, "/stock.Ledger/AddEach", "user", "ada")
		expect(t, exchange(stream, "b"), "2")
		c.Start(c.AddReplica())
		c.AwaitInSync(4)
		expect(t, exchange(stream, "c"), "3")
		expect(t, linesAt(c, 3), "ada:a ada:b ada:c")
		expect(t, call(c.DialStock("stock", []int{0}), "Add", "d"), "FailedPrecondition")
	})
}

func TestClientsCannotForgeWhatTheEntryEmbeds(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t)
		conn := c.DialStock("client", []int{0})
		library := c.Dial("library")
		embedding := func(pairs ...string) *wire.Raw {
			prefix, _ := wire.MetadataPrefix(metadata.Pairs(pairs...))
			raw := new(wire.Raw)
			raw.Init(prefix)
			return raw
		}
		const add = "/stock.Ledger/Add"
		expect(t, invoke(t.Context(), conn, add, embedding(wire.PrincipalKey, "ada")), "InvalidArgument")
		expect(t, invoke(t.Context(), library, add, embedding(wire.PrincipalKey, "ada")), "PermissionDenied")
		expect(t, invoke(t.Context(), library, add, embedding(wire.FingerprintKey, "x")), "PermissionDenied")
		expect(t, call(conn, "Count", "", wire.PrincipalKey, "ada"), "0//")
		expect(t, exchange(open(t, conn, "/stock.Ledger/CountEach", wire.PrincipalKey, "ada"), ""), "0//")

		session := open(t, conn, pb.Connection_Attach_FullMethodName)
		nonce := orderstate.Nonce{}.Forwarding()
		_ = session.SendMsg(&pb.AttachRequest{Hello: &pb.Hello{ClientProtocol: wire.ClientProtocol(), Nonce: nonce[:]}})
		if err := session.RecvMsg(new(pb.AttachResponse)); status.Code(err) != codes.PermissionDenied {
			t.Errorf("opening a forwarding session on the client port: got %v, want PermissionDenied", err)
		}
	})
}

// namedCreds accepts a server only under its own address, like a certificate for that host.
type namedCreds struct {
	credentials.TransportCredentials
}

func (c namedCreds) ClientHandshake(
	ctx context.Context, authority string, conn net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	if authority != conn.RemoteAddr().String() {
		return nil, nil, fmt.Errorf("the certificate is not valid for %s", authority)
	}
	return c.TransportCredentials.ClientHandshake(ctx, authority, conn)
}

func TestForwardingVerifiesPeersByAddress(t *testing.T) {
	run(t, func(t *testing.T) {
		var c *understudytest.Cluster
		c = understudytest.New(t, 0, registerLedger, understudytest.EachReplica(func(host string) []replica.Option {
			lis, _ := c.Network().Listen(host)
			creds := namedCreds{insecure.NewCredentials()}
			return []replica.Option{replica.WithStockClients(),
				replica.WithPrincipal(userOf), replica.WithPeerListener(lis, creds, creds)}
		}))
		c.Start(c.AddReplica())
		expect(t, call(c.DialStock("client", []int{0}), "Add", "a"), "1")
	})
}

func TestFirstCallNeedsNoEtcd(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t)
		c.Link(1).Partition()
		expect(t, call(c.DialStock("client", []int{1}), "Add", "a"), "1")
		c.Kill(1)
	})
}

func TestConcurrentCallersReadTheirWritesThroughAFailover(t *testing.T) {
	run(t, func(t *testing.T) {
		const callers, calls = 6, 10
		c := newLedgers(t)
		var wg sync.WaitGroup
		for i := range callers {
			writer := c.DialStock("writer", []int{i % 3, 2}, withRetries)
			reader := c.DialStock("reader", []int{1 + i%2}, withRetries)
			wg.Go(func() {
				for n := range calls {
					id := fmt.Sprint(i, "-", n)
					written := 0
					read := 0
					for attempt := 0; written == 0 && attempt < 3; attempt++ {
						written, _ = strconv.Atoi(call(writer, "Add", id, key, id))
					}
					got := call(reader, "Count", "", [][]string{nil, {"user", "ada"}}[n%2]...)
					_, _ = fmt.Sscanf(got, "%d", &read)
					if written == 0 || read < written {
						t.Errorf("call %s wrote line %d and then read %q", id, written, got)
					}
				}
			})
		}
		time.Sleep(10 * time.Millisecond)
		c.Kill(0)
		wg.Wait()
		expect(t, fmt.Sprint(len(strings.Fields(linesAt(c, 1)))), fmt.Sprint(callers*calls))
	})
}

// Each read orders an entry, which a service that joins by log replay must not retain.
func TestReadsDoNotFillTheReplayLog(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t, understudytest.LogReplay(1<<20))
		conn := c.DialStock("client", []int{1})
		expect(t, call(conn, "Add", "a"), "1")
		before := c.Replica(0).Status().ReplayLogBytes
		for range 10 {
			expect(t, call(conn, "Count", ""), "1//")
		}
		if after := c.Replica(0).Status().ReplayLogBytes; after != before {
			t.Errorf("reads grew the replay log from %d to %d bytes", before, after)
		}
		expect(t, call(conn, "Add", "b"), "2")
		c.Start(c.AddReplica())
		c.AwaitInSync(4)
		c.Kill(0)
		expect(t, call(conn, "Add", "c"), "3")
	})
}

// The primary keeps serving after its registration has expired.
func TestForwardingReachesAPrimaryThatLostEtcd(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t)
		expect(t, call(c.DialStock("client", []int{1}), "Add", "a"), "1")
		c.Link(0).Partition()
		defer c.Link(0).Heal()
		time.Sleep(10 * time.Second)
		for entry := range 3 {
			expect(t, call(c.DialStock("client", []int{entry}), "Add", "a"), fmt.Sprint(entry+2))
		}
	})
}
