package scenario

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// These tests check that a scan of a part of a sharded service never passes for the whole.

const scanService = "/test.Scan/"

// scanner has one method of each kind that can scan. Only Put has a key.
type scanner struct{ self *grpc.ClientConn }

var scanDesc = testservice.Describe("test.Scan",
	testservice.Unary("Put", func(_ *scanner, ctx context.Context, key *script) (*script, error) {
		rowTable.Put(ctx, understudy.Path(key.GetValue()), new(script))
		return key, nil
	}),
	testservice.Unary("Read", (*scanner).read).ReadOnly(),
	testservice.Unary("Write", (*scanner).write), testservice.Unary("Primary", (*scanner).write),
	testservice.Unary("Post", func(s *scanner, ctx context.Context, in *script) (*emptypb.Empty, error) {
		_, err := s.write(ctx, in)
		return new(emptypb.Empty), err
	}).OneWay(),
	testservice.Unary("Later", func(_ *scanner, ctx context.Context, in *script) (*script, error) {
		later.Set(ctx, "", understudy.Now(ctx).Add(time.Minute))
		return in, nil
	}),
	testservice.Streaming[*scanner, *script, *script]("Stream", false, true,
		func(s *scanner, stream grpc.ServerStream) error {
			if err := stream.RecvMsg(new(script)); err != nil {
				return err
			}
			keys, _ := s.read(stream.Context(), nil)
			return stream.SendMsg(keys)
		}).ReadOnly(),
	// Relay calls the method in the request, which a space may separate from a group.
	testservice.Unary("Relay", func(s *scanner, ctx context.Context, in *script) (*script, error) {
		method, group, _ := strings.Cut(in.GetValue(), " ")
		md, _ := metadata.FromIncomingContext(ctx)
		out := new(script)
		return out, s.self.Invoke(metadata.NewOutgoingContext(ctx, md), scanService+method, new(script), out,
			transport.CallGroup(group))
	}))

// read returns the keys of the rows.
func (*scanner) read(ctx context.Context, _ *script) (*script, error) {
	keys := new(script)
	for key := range rowTable.Scan(ctx, "") {
		keys.Value += string(key)
	}
	return keys, nil
}

// write appends to every row, and returns the keys. The request "effect" adds a side effect.
func (s *scanner) write(ctx context.Context, in *script) (*script, error) {
	if in.GetValue() == "effect" {
		_, _ = understudy.SideEffect(ctx, "effect", noEffect)
	}
	for key, row := range rowTable.Scan(ctx, "") {
		rowTable.Put(ctx, key, wrapperspb.String(row.GetValue()+"x"))
	}
	return s.read(ctx, in)
}

// scanGroup is a group with the rows "a" and "b", and a shard without slots.
type scanGroup struct {
	shard
	other shard
	front *understudytest.Cluster // calls the service
}

// withScans runs test against an unsharded service. The handlers of front never learn of shards.
func withScans(t *testing.T, test func(t *testing.T, g scanGroup)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		addValue := func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			return next(srv, streamWithValue{s})
		}
		start := func(dial func() *grpc.ClientConn, name string) *understudytest.Cluster {
			callee, conn := withCallee(dial)
			return newReflected(t, 2, func(r grpc.ServiceRegistrar) replica.Snapshotter {
				s := &scanner{conn()}
				r.RegisterService(&scanDesc, s)
				testservice.AddTimers(r, later.Handle(func(ctx context.Context, _ understudy.Path) error {
					_, err := s.write(ctx, new(script))
					return err
				}))
				return nil
			}, understudytest.Name(name), understudytest.Tables(rowTable), understudytest.Logger(verbose), withDisks,
				understudytest.ServerOptions(grpc.ChainStreamInterceptor(addValue)), callee,
				understudytest.ReplicaOptions(replica.WithKey(scanService+"Put", "value..."),
					replica.WithPrimaryOnly(scanService+"Primary"), replica.WithStockClients(),
					replica.WithPrincipal(replica.Anonymous)))
		}
		rows := &rowGroup{t: t, Cluster: start(func() *grpc.ClientConn { return nil }, "test")}
		rows.conn = rows.Dial("client")
		g := scanGroup{shard: shard{rows, "test"}, other: rows.addShard("other")}
		hosts := 0
		g.front = start(func() *grpc.ClientConn {
			hosts++
			return g.dialStale(fmt.Sprint("front", hosts))
		}, "front")
		for _, key := range []string{"a", "b"} {
			mustSucceed(t, g.conn.Invoke(t.Context(), scanService+"Put", wrapperspb.String(key), new(script)))
		}
		test(t, g)
	})
}

// streamWithValue makes a shard run the interceptors of a stock client's read again.
type streamWithValue struct{ grpc.ServerStream }

func (s streamWithValue) Context() context.Context {
	return context.WithValue(s.ServerStream.Context(), relay{}, true)
}

// dialStale returns a connection that never receives another shard map.
func (g scanGroup) dialStale(host string) *grpc.ClientConn {
	link := g.Store().Client(g.Group())
	conn, err := grpc.NewClient("replicated:///"+g.Group(), append(
		interceptor.DialOptions(transport.WithStore(link), transport.WithClock(clock.Monotonic())),
		grpc.WithContextDialer(g.Network().Dialer(host)),
		grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	mustSucceed(g.t, err)
	g.t.Cleanup(func() { _ = conn.Close() })

	_, err = transport.Groups(g.t.Context(), conn)
	mustSucceed(g.t, err)
	link.Partition()
	return conn
}

// A scanCall scans in one way, and returns the keys that it has seen. group may be empty.
type scanCall func(group string) (string, error)

// scans returns every way in which a caller can wait for a scan.
func (g scanGroup) scans() map[string]scanCall {
	stock := g.DialStock("stock", []int{1})
	front := g.front.Dial("client")
	all := map[string]scanCall{}
	for _, method := range []string{"Read", "Write", "Primary", "Stream"} {
		conn := g.dialStale("client" + method)
		all[method] = func(group string) (string, error) {
			return scan(g.t.Context(), conn, method, "", transport.CallGroup(group))
		}
		all["stock "+method] = func(group string) (string, error) {
			return scan(metadata.AppendToOutgoingContext(g.t.Context(), "understudy-group", group), stock, method, "")
		}
		if method != "Stream" {
			all["nested "+method] = func(group string) (string, error) { // the handler passes its metadata on
				return scan(g.t.Context(), front, "Relay", method+" "+group, transport.CallGroup("front"))
			}
		}
	}
	return all
}

func scan(ctx context.Context, conn *grpc.ClientConn, method, arg string, opts ...grpc.CallOption) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	out := new(script)
	if method != "Stream" {
		err := conn.Invoke(ctx, scanService+method, wrapperspb.String(arg), out, opts...)
		return out.GetValue(), err
	}
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, scanService+method, opts...)
	if err != nil {
		return "", err
	}
	if err := stream.SendMsg(new(script)); err != nil && !errors.Is(err, io.EOF) {
		return "", err
	}
	err = stream.RecvMsg(out)
	return out.GetValue(), err
}

func wantScans(t *testing.T, scans map[string]scanCall, group string, code codes.Code, keys int) {
	t.Helper()
	for name, call := range scans {
		if got, err := call(group); status.Code(err) != code || len(got) != keys {
			t.Errorf("%s in group %q = %q, %v; want %v and %d keys", name, group, got, err, code, keys)
		}
	}
}

// wantRow checks row "a", which always stays in the first group.
func (g scanGroup) wantRow(want string) {
	g.t.Helper()
	for i := range 2 {
		if row, _ := rowTable.Get(g.Replica(i).ReadContext(g.t.Context()), "a"); row.GetValue() != want {
			g.t.Errorf("replica %d has the row %q, want %q", i, row.GetValue(), want)
		}
	}
}

func TestShardsRejectAScanWithAnOldMap(t *testing.T) {
	withScans(t, func(t *testing.T, g scanGroup) {
		scans := g.scans()
		stale := g.dialStale("stale")
		g.InitShards()
		listed, err := transport.Groups(t.Context(), stale)
		mustSucceed(t, err)
		wantScans(t, scans, "", codes.OK, 2)
		wantScans(t, scans, listed[0], codes.OK, 2)

		g.other.TakeKeys("b")
		time.Sleep(time.Second)
		wantScans(t, scans, "", codes.FailedPrecondition, 0)
		wantScans(t, scans, listed[0], codes.FailedPrecondition, 0)
		g.wantRow(strings.Repeat("x", 12))
		wantScans(t, scans, g.name, codes.OK, 1)
		if groups, err := transport.Groups(t.Context(), stale); status.Code(err) != codes.Unavailable {
			t.Errorf("Groups with an old map = %q, %v; want Unavailable", groups, err)
		}

		// A list also becomes outdated if the connection has the new map.
		_, err = scan(t.Context(), g.conn, "Read", "", transport.CallGroup(listed[0]))
		wantStatus(t, err, codes.FailedPrecondition)
		listed, err = transport.Groups(t.Context(), g.conn)
		mustSucceed(t, err)
		seen := ""
		for _, group := range listed {
			keys, err := scan(t.Context(), g.conn, "Read", "", transport.CallGroup(group))
			mustSucceed(t, err)
			seen += keys
		}
		if seen != "ab" {
			t.Errorf("the calls to %q saw the keys %q, want ab", listed, seen)
		}
	})
}

func TestShardsRejectAScanThatWouldSkipSlots(t *testing.T) {
	for name, disturb := range map[string]func(scanGroup){
		"ceded":     func(g scanGroup) { g.cedeKey("b", g.other) },
		"suspended": func(g scanGroup) { g.save()() },
	} {
		t.Run(name, func(t *testing.T) {
			withScans(t, func(t *testing.T, g scanGroup) {
				g.InitShards()
				disturb(g)
				time.Sleep(time.Second)
				conn := g.Dial("late")
				for _, method := range []string{"Read", "Write", "Primary", "Stream"} {
					for _, group := range []string{"", g.name} {
						_, err := scan(t.Context(), conn, method, "", transport.CallGroup(group))
						wantStatus(t, err, codes.Unavailable)
					}
				}
			})
		})
	}
}

func TestShardsOutboxScansOnlyWhatItNames(t *testing.T) {
	withScans(t, func(t *testing.T, g scanGroup) {
		g.InitShards()
		g.other.TakeKeys("b")
		for _, step := range []struct{ request, row string }{{"Post", ""}, {"Post test", "x"}} {
			_, err := scan(t.Context(), g.front.Dial("client"), "Relay", step.request)
			mustSucceed(t, err)
			time.Sleep(5 * time.Second)
			g.wantRow(step.row)
		}
	})
}

func TestShardsTimerScansWhatItsCallNamed(t *testing.T) {
	withScans(t, func(t *testing.T, g scanGroup) {
		g.InitShards()
		_, err := scan(t.Context(), g.conn, "Later", "", transport.CallGroup(g.name))
		mustSucceed(t, err)
		g.cedeKey("b", g.other)
		time.Sleep(2 * time.Minute)
		g.wantRow("") // the timer waits for the move
		g.other.TakeKeys("b")
		time.Sleep(time.Second)
		g.wantRow("x")
	})
}

func TestShardsFirstMoveWaitsForATimerOfTheWholeService(t *testing.T) {
	withScans(t, func(t *testing.T, g scanGroup) {
		_, err := scan(t.Context(), g.conn, "Later", "")
		mustSucceed(t, err)
		g.InitShards()
		wantStatus(t, g.cedeTo(g.other, slotsOf("b", g.get().GetSlots()[0].GetGeneration()+1)),
			codes.FailedPrecondition)
		time.Sleep(2 * time.Minute)
		g.other.TakeKeys("b")
		g.wantRow("x")
	})
}

func withIdempotencyKey(ctx context.Context, key string) context.Context {
	return metadata.AppendToOutgoingContext(ctx, "idempotency-key", key)
}

func TestShardsRetryOfAKeylessCallExecutesOnceAfterADrain(t *testing.T) {
	withScans(t, func(t *testing.T, g scanGroup) {
		ctx := withIdempotencyKey(t.Context(), "1")
		stale := g.dialStale("stale")
		_, err := scan(ctx, g.conn, "Write", "")
		mustSucceed(t, err)
		g.InitShards()
		g.Balance(g.other.Cluster)
		g.Drain()
		time.Sleep(time.Second)
		for _, conn := range []*grpc.ClientConn{g.conn, g.other.DialStock("stock", []int{1})} {
			if got, err := scan(ctx, conn, "Write", ""); len(got) != 2 || err != nil {
				t.Errorf("the retry returned %q, %v", got, err)
			}
		}
		if got, err := scan(ctx, stale, "Write", ""); err == nil && len(got) != 2 {
			t.Errorf("the retry with an old map returned %q", got)
		}
		g.shard = g.other
		g.wantRow("x")
	})
}

// Otherwise the first group would return its stored reply, and no call would cover the row "b".
func TestShardsStoredReplyDoesNotPassForAScanOfOtherSlots(t *testing.T) {
	withScans(t, func(t *testing.T, g scanGroup) {
		g.InitShards()
		g.other.TakeKeys("b")
		write := func() error {
			time.Sleep(time.Second)
			listed, err := transport.Groups(t.Context(), g.conn)
			mustSucceed(t, err)
			_, err = scan(withIdempotencyKey(t.Context(), "1"), g.conn, "Write", "", transport.CallGroup(listed[0]))
			return err
		}
		mustSucceed(t, write())
		mustSucceed(t, write())
		g.TakeKeys("b")
		wantStatus(t, write(), codes.InvalidArgument)
		g.wantRow("x")
	})
}

// Unavailable and FailedPrecondition would tell the caller that it is safe to call again.
func TestShardsScanThatFailsAfterASideEffectHasAnUnknownOutcome(t *testing.T) {
	withScans(t, func(t *testing.T, g scanGroup) {
		g.InitShards()
		listed, err := transport.Groups(t.Context(), g.conn)
		mustSucceed(t, err)
		want := func(ctx context.Context, code codes.Code) {
			for _, method := range []string{"Write", "Primary"} {
				_, err := scan(ctx, g.conn, method, "effect")
				wantCode(t, method, err, code)
			}
		}
		g.cedeKey("b", g.other)
		want(t.Context(), codes.Unknown)
		want(withIdempotencyKey(t.Context(), "1"), codes.Unavailable) // the side effect keeps its key
		g.other.TakeKeys("b")
		_, err = scan(withIdempotencyKey(t.Context(), "2"), g.conn, "Write", "effect", transport.CallGroup(listed[0]))
		wantStatus(t, err, codes.Unknown)
	})
}
