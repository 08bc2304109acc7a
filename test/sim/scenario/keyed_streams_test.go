package scenario

import (
	"context"
	"fmt"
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

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

const (
	rowsEdit, rowsWatch = "/test.RowStreams/Edit", "/test.RowStreams/Watch"
	rowsQuery           = "/test.RowStreams/Query"
)

var rowStreamsDesc = testservice.Describe("test.RowStreams",
	testservice.Streaming[*rowStreams, *script, *script]("Edit", true, true, (*rowStreams).edit),
	testservice.Streaming[*rowStreams, *script, *script]("Watch", false, true, (*rowStreams).watch),
	testservice.Streaming[*rowStreams, *script, *script]("Query", true, true, (*rowStreams).serve).ReadOnly())

type rowStreams struct {
	rowService
	editors sync.Map // the newest stream of each key
}

// edit is like serve, and appends "." to the row when the call ends.
func (s *rowStreams) edit(stream grpc.ServerStream) error {
	ctx := stream.Context()
	keys := metadata.ValueFromIncomingContext(ctx, "row")
	if keys[0] != "unresumable" {
		understudy.StreamState(ctx, new(script))
	}
	s.editors.Store(keys[0], stream)
	defer func() { _ = s.execute(ctx, "add:.", keys) }()
	return s.serve(stream)
}

// serve executes each message as a script and replies with the row.
func (s *rowStreams) serve(stream grpc.ServerStream) error {
	ctx := stream.Context()
	for {
		ops, err := testservice.Receive(stream)
		if err != nil {
			return err
		}
		if other, ok := s.editors.Load(strings.TrimPrefix(ops, "send:")); ok {
			return testservice.Send(other.(grpc.ServerStream), "foreign")
		}
		out, err := s.run(ctx, &rowScript{Name: ops, Oneofs: metadata.ValueFromIncomingContext(ctx, "row")})
		if err == nil {
			err = stream.SendMsg(out)
		}
		if err != nil {
			return err
		}
	}
}

// watch sends the row whenever it changes.
func (*rowStreams) watch(stream grpc.ServerStream) error {
	ctx := stream.Context()
	sent := new(script)
	understudy.StreamState(ctx, sent)
	key, err := testservice.Receive(stream)
	current := func() string {
		row, _ := rowTable.Get(ctx, understudy.Path(key))
		return row.GetValue()
	}
	for err == nil {
		if err = understudy.Wait(ctx, 0, func() bool { return current() != sent.Value }); err == nil {
			sent.Value = current()
			err = stream.SendMsg(sent)
		}
	}
	return err
}

// rowStream is the client's end of a stream.
type rowStream struct {
	grpc.ClientStream
	t      testing.TB
	cancel func()
}

func (g *rowGroup) open(conn *grpc.ClientConn, method, key string) rowStream {
	g.t.Helper()
	ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(g.t.Context(), "row", key), time.Minute)
	g.t.Cleanup(cancel)
	desc := &grpc.StreamDesc{ClientStreams: method != rowsWatch, ServerStreams: true}
	stream, err := conn.NewStream(ctx, desc, method)
	if err != nil {
		g.t.Fatal(err)
	}
	s := rowStream{stream, g.t, cancel}
	if method == rowsWatch {
		_ = s.send(key).CloseSend()
	}
	return s
}

func (s rowStream) send(ops string) rowStream {
	_ = testservice.Send(s, ops) // Receive returns any error
	return s
}

func (s rowStream) want(want string) rowStream {
	s.t.Helper()
	if got, err := testservice.Receive(s); got != want || err != nil {
		s.t.Fatalf("received %q, %v; want %q", got, err, want)
	}
	return s
}

// skipTo is like want, but the intermediate state may come first.
func (s rowStream) skipTo(want, intermediate string) {
	s.t.Helper()
	if got, err := testservice.Receive(s); got == intermediate {
		s.want(want)
	} else if got != want || err != nil {
		s.t.Fatalf("received %q, %v; want %q or %q", got, err, intermediate, want)
	}
}

func (s rowStream) wantCode(want codes.Code) {
	s.t.Helper()
	if got, err := testservice.Receive(s); status.Code(err) != want {
		s.t.Fatalf("received %q, %v; want %v", got, err, want)
	}
}

func TestKeyedStreamsWakeAfterEveryKindOfTurn(t *testing.T) {
	withRows(t, func(_ *testing.T, g *rowGroup) {
		a := g.open(g.conn, rowsWatch, "a")
		b := g.open(g.Dial("other"), rowsWatch, "b")
		row := ""
		for _, method := range []string{rowsRun, rowsRun, rowsAll, rowsPrimary} {
			_, _ = g.call(time.Second, method, "a,b", "add:rolledback effect fail")
			row += "x"
			g.want(method, "a,b", "add:x effect", row+row)
			a.want(row)
			b.want(row)
		}
		g.open(g.conn, rowsEdit, "a").send("add:1 timer:add:2")
		a.want(row + "1").want(row + "12")
		g.wantNoMismatch()
	})
}

func TestKeyedStreamsRollBackToTheLastStreamOperation(t *testing.T) {
	withRows(t, func(_ *testing.T, g *rowGroup) {
		for op, code := range map[string]codes.Code{"fail": codes.NotFound, "panic": codes.Internal,
			"exit": codes.Internal, "undeclared": codes.FailedPrecondition, "effect": codes.FailedPrecondition} {
			g.open(g.conn, rowsEdit, op[:2]).send("add:1").send("add:2 timer:add:3 " + op).want("1").wantCode(code)
		}
		for _, method := range []string{rowsEdit, rowsWatch, rowsQuery} {
			g.open(g.conn, method, "").wantCode(codes.InvalidArgument)
		}
		g.wantNoMismatch()
		g.want(rowsGet, "fa,pa,ex,un,ef", "", "11111")
		g.wantEffects(0)
	})
}

func TestKeyedStreamsCannotSendToAnotherKey(t *testing.T) {
	withRows(t, func(_ *testing.T, g *rowGroup) {
		a := g.open(g.conn, rowsEdit, "a").send("").want("")
		time.Sleep(100 * time.Millisecond)
		g.open(g.conn, rowsEdit, "b").send("send:a").wantCode(codes.FailedPrecondition)
		a.send("block add:1") // now the recipient's handler is running too
		time.Sleep(20 * time.Millisecond)
		g.open(g.conn, rowsEdit, "b").send("send:a").wantCode(codes.FailedPrecondition)
		g.release()
		a.want("1")
		g.wantNoMismatch()
	})
}

func TestKeyedStreamsParkedTurnDelaysOnlyItsKey(t *testing.T) {
	withRows(t, func(_ *testing.T, g *rowGroup) {
		open := func(key string) rowStream { return g.open(g.conn, rowsEdit, key).send("").want("") }
		a := open("a")
		b := open("b")
		canceled := []rowStream{open("c"), open("c"), open("d"), open("d")}
		wait := g.start(rowsRun, "a,c", "hold add:1", "11")
		a.send("add:2")
		late := g.open(g.conn, rowsWatch, "c")
		for _, s := range append(canceled, late) {
			s.cancel()
		}
		time.Sleep(time.Second)
		for i := range 40 {
			b.send("add:x").want(strings.Repeat("x", i+1))
		}
		g.want(rowsGet, "a,c,d", "", "..")
		g.release()
		wait()
		a.want("12")
		g.wantNoMismatch()
		g.want(rowsGet, "c", "", "1..")
	})
}

func TestKeyedStreamsEndBeforeTheirSessionExpires(t *testing.T) {
	withRows(t, func(_ *testing.T, g *rowGroup) {
		blocked := g.Dial("blocked")
		free := g.Dial("free")
		for key, conn := range map[string]*grpc.ClientConn{"a": blocked, "b": blocked, "c": free} {
			g.open(conn, rowsEdit, key).send("").want("")
		}
		wait := g.start(rowsRun, "a", "hold add:1", "1")
		blocked.Close()
		free.Close()
		time.Sleep(35 * time.Second) // longer than the session timeout
		g.want(rowsRun, "b,c", "", "..")
		g.release()
		wait()
		g.wantNoMismatch()
		g.Kill(0)
		g.want(rowsRun, "a,b,c", "", "1...")
	})
}

func TestKeyedStreamsSurvive(t *testing.T) {
	join := func(g *rowGroup) {
		g.Kill(0)
		g.Primary()
		g.Start(0) // restores the streams from a checkpoint
		g.AwaitInSync(2)
		if err := g.Replica(1).Handover(g.t.Context(), ""); err != nil {
			g.t.Error(err)
		}
	}
	passive := func(s replica.Standby) []understudytest.Option {
		return []understudytest.Option{understudytest.EachReplica(func(string) []replica.Option {
			return []replica.Option{replica.WithPassive(s)}
		})}
	}
	for name, tc := range map[string]struct {
		event func(*rowGroup)
		opts  []understudytest.Option
	}{
		"join": {join, nil},
		"warm": {join, passive(replica.Warm)},
		"cold": {join, passive(replica.Cold)},
		"power cut": {func(g *rowGroup) {
			g.PowerCut(0, 1)
			g.Start(0)
			g.Start(1)
			g.AwaitInSync(2)
		}, []understudytest.Option{understudytest.Journals(disks.Sync), understudytest.Level(understudy.Stable)}},
	} {
		t.Run(name, func(t *testing.T) {
			withRows(t, func(_ *testing.T, g *rowGroup) {
				a := g.open(g.conn, rowsEdit, "a").send("add:1").want("1")
				b := g.open(g.conn, rowsEdit, "b")
				watch := g.open(g.conn, rowsWatch, "a").want("1")
				wait := g.start(rowsRun, "a", "add:2 hold", "12")
				a.send("add:3")
				for i := range 3 {
					b.send(fmt.Sprint("add:", i))
				}
				b.want("0")
				tc.event(g)
				b.send("add:3").want("01").want("012").want("0123")
				g.release()
				wait()
				a.want("123")
				watch.skipTo("123", "12")
				g.wantNoMismatch()
			}, tc.opts...)
		})
	}
}

func TestKeyedStreamsWithoutStateAreAbortedForAJoin(t *testing.T) {
	withRows(t, func(_ *testing.T, g *rowGroup) {
		open := func(key string) rowStream { return g.open(g.conn, rowsEdit, key).send("").want("") }
		first := open("unresumable")
		second := open("unresumable")
		kept := open("a")
		g.AwaitExecuted() // otherwise the backup could provide a checkpoint from before the streams
		g.Start(g.AddReplica())
		first.wantCode(codes.Aborted)
		second.wantCode(codes.Aborted)
		g.AwaitInSync(3)
		kept.send("add:1").want("1")
		g.want(rowsGet, "unresumable", "", "..")
		g.wantNoMismatch()
	})
}

// Without tables, a cleanup can park. A backup needs its result before the next abort in the log.
func TestStreamAbortsAreOrderedOneByOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var cleanups atomic.Int32
		handle := func(_ any, stream grpc.ServerStream) error {
			_ = testservice.Send(stream, "")
			_, _ = testservice.Receive(stream)
			_, err := understudy.SideEffect(stream.Context(), "effect", noEffect)
			if err == nil {
				cleanups.Add(1)
			}
			return err
		}
		const method = "/test.Cleanup/Run"
		g := &rowGroup{t: t, Cluster: newReflected(t, 2, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			r.RegisterService(&grpc.ServiceDesc{ServiceName: "test.Cleanup", Streams: []grpc.StreamDesc{
				{StreamName: "Run", ClientStreams: true, ServerStreams: true, Handler: handle}}}, nil)
			return testservice.NewRoom()
		}, understudytest.ReplicaOptions(replica.WithOrdered(method)), understudytest.Logger(verbose))}
		conn := g.Dial("client0")
		for range 3 {
			g.open(conn, method, "").want("")
		}
		defer disconnectClient(g.Cluster, "replica0", "replica1")()
		time.Sleep(5 * time.Second)
		g.wantNoMismatch()
		if cleanups.Load() != 6 {
			t.Errorf("%d cleanups succeeded, want 3 on each replica", cleanups.Load())
		}
	})
}

func TestKeyedStreamsReadOnlySeeCommittedRows(t *testing.T) {
	withRows(t, func(_ *testing.T, g *rowGroup) {
		wait := g.start(rowsRun, "a", "add:1 hold", "1")
		query := g.open(g.conn, rowsQuery, "a").send("").want("")
		g.release()
		wait()
		query.send("").want("1").send("add:2").wantCode(codes.FailedPrecondition)
	})
}
