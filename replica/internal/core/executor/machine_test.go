package executor

import (
	"context"
	"errors"
	"io"
	"runtime"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/state/replies"
)

const method = "/a.B/C"

// lineStore is a test service that records each request. handle, if set, computes the reply.
type lineStore struct {
	lines  []string
	handle func(ctx context.Context, line string) (any, error)
}

func (store *lineStore) Snapshot() (func(io.Writer) error, error) {
	lines := strings.Join(store.lines, "\n")
	return func(w io.Writer) error {
		_, err := io.WriteString(w, lines)
		return err
	}, nil
}

func (store *lineStore) Restore(r io.Reader) error {
	b, err := io.ReadAll(r)
	store.lines = strings.Split(string(b), "\n")
	return err
}

func (store *lineStore) write(ctx context.Context, line string) (any, error) {
	store.lines = append(store.lines, line)
	if store.handle != nil {
		return store.handle(ctx, line)
	}
	return wrapperspb.String("echo " + line), nil
}

// newMachine returns a bootstrapped machine with session 1 open.
func newMachine(store *lineStore) *Machine { return newMachineWithBudget(store, budget.New(256<<20)) }

func newMachineWithBudget(store *lineStore, memory *budget.Budget) *Machine {
	app := NewApp(store, logs.New(nil), clock.Monotonic())
	app.Register(NewMethod(method, store,
		func(srv any, ctx context.Context, dec func(any) error, _ grpc.UnaryServerInterceptor) (any, error) {
			var line wrapperspb.StringValue
			if err := dec(&line); err != nil {
				return nil, err
			}
			return srv.(*lineStore).write(ctx, line.Value)
		}, nil))
	m := New(app, memory)
	m.Bootstrap([]byte("secret"))
	m.runControl(orderstate.OrderInfo{OrderNum: 1, Session: 1, Kind: orderstate.Open})
	return m
}

// run executes a turn as the primary does. i and reply are nil unless it is a unary request.
func run(t *Turn, o orderstate.OrderInfo, i *Invocation, reply *replies.Reply) any {
	defer t.Unlock()
	ctx := context.Background()
	if err := errors.Join(t.Lock(ctx, ctx), t.Enter(ctx)); err != nil {
		panic(err)
	}
	t.Begin(o)
	return t.ExecuteEntry(ctx, i, reply)
}

func (m *Machine) runControl(o orderstate.OrderInfo) { run(m.NewControlTurn(o.Kind), o, nil, nil) }

func (m *Machine) runInput(o orderstate.OrderInfo, answeredUpTo orderstate.SeqNum, body *wire.Body) {
	run(m.NewTurn(&orderstate.Message{AnsweredUpTo: answeredUpTo, Body: body}), o, nil, nil)
}

func (m *Machine) runCall(
	i *Invocation, o orderstate.OrderInfo, answeredUpTo orderstate.SeqNum, reply *replies.Reply,
) any {
	m.app.Register(i.Method)
	return run(m.NewTurn(&orderstate.Message{AnsweredUpTo: answeredUpTo, Body: &wire.Body{Method: i.Method.Name}}),
		o, i, reply)
}

// result returns entry k, which is the result of side effect index of the turn at entry of.
func result(k, of orderstate.OrderNum, index uint64, value string) Entry {
	result := &pb.EffectResult{Turn: uint64(of), EffectIndex: index, Message: []byte(value)}
	payload := encodeResult(result, 100, new(turn.Effect))
	e := Entry{Logged: orderstate.Message{Body: &wire.Body{Payload: payload}}}
	e.OrderInfo = orderstate.OrderInfo{OrderNum: k, Session: orderstate.Session(k), Kind: orderstate.Command}
	return e
}

// request returns the log entry for request n of session 1.
func request(t *testing.T, n int, line string) Entry {
	t.Helper()
	b, err := proto.Marshal(wrapperspb.String(line))
	if err != nil {
		t.Fatal(err)
	}
	o := orderstate.OrderInfo{OrderNum: orderstate.OrderNum(n + 1), Session: 1, SeqNum: orderstate.SeqNum(n)}
	return Entry{Ordered: orderstate.Ordered{OrderInfo: o},
		Logged: orderstate.Message{MessageID: o.Message(), Body: &wire.Body{Method: method, Payload: b}}}
}

// loggedReply returns the logged reply to request n of session 1, or nil.
func loggedReply(m *Machine, n int) *replies.Reply {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	return m.AwaitReply(ctx, orderstate.MessageID{Session: 1, SeqNum: orderstate.SeqNum(n)}, 0)
}

func text(t *testing.T, r *replies.Reply) string {
	t.Helper()
	var s wrapperspb.StringValue
	if r == nil || proto.Unmarshal(r.Payload, &s) != nil {
		t.Errorf("got %+v, want a string reply", r)
	}
	return s.Value
}

func TestReplyIsLoggedHoweverHandlerExits(t *testing.T) {
	t.Parallel()
	store := &lineStore{handle: func(ctx context.Context, line string) (any, error) {
		switch line {
		case "fails":
			return wrapperspb.String("and a reply"), status.Error(codes.NotFound, "no such line")
		case "panics":
			panic("injected panic")
		case "exits":
			runtime.Goexit()
		case "another type":
			return line, nil
		}
		return wrapperspb.String("echo " + line), grpc.SetHeader(ctx, metadata.Pairs("a", line))
	}}
	m := newMachine(store)
	for i, tt := range []struct {
		line string
		code codes.Code
	}{
		{"hello", codes.OK}, {"fails", codes.NotFound}, {"panics", codes.Internal}, {"exits", codes.Internal},
		{"another type", codes.Internal}, {"again", codes.OK},
	} {
		n := i + 1
		var reply replies.Reply
		var value any
		returned := false
		finished := make(chan struct{})
		go func() {
			defer close(finished)
			method := m.app.Method(method)
			i := &Invocation{Method: &Method{Name: method.Name,
				interceptor: func(
					ctx context.Context, req any, _ *grpc.UnaryServerInfo, h grpc.UnaryHandler,
				) (any, error) {
					return h(ctx, req)
				}},
				Req: tt.line, Handler: func(ctx context.Context, req any) (any, error) {
					return store.write(ctx, req.(string))
				}}
			value = m.runCall(i, request(t, n, "").OrderInfo, 0, &reply)
			returned = true
		}()
		<-finished
		if returned == (tt.line == "exits") || status.Code(reply.Err()) != tt.code || loggedReply(m, n) != &reply ||
			m.Executed() != orderstate.OrderNum(n+1) || (value != nil) != (tt.code == codes.OK) {
			t.Errorf("%s: returned=%v value=%v err=%v executed=%d", tt.line, returned, value, reply.Err(), m.Executed())
		}
		if tt.code == codes.OK &&
			(text(t, &reply) != "echo "+tt.line || !slices.Equal(reply.Header["a"], []string{tt.line})) {
			t.Errorf("%s: got reply %q and header %v, want both to echo the request",
				tt.line, text(t, &reply), reply.Header)
		}
	}
}

// An entry for an unknown method logs an Unimplemented reply, and the replay continues.
func TestReplayExecutesEntriesInOrder(t *testing.T) {
	t.Parallel()
	var orderNums []orderstate.OrderNum
	store := &lineStore{}
	store.handle = func(ctx context.Context, line string) (any, error) {
		orderNums = append(orderNums, turn.FromContext(ctx).OrderNum())
		if line == "exits" {
			runtime.Goexit()
		}
		return wrapperspb.String("echo " + line), nil
	}
	m := newMachine(store)
	turns := []Entry{request(t, 1, "a"), request(t, 2, "exits"), request(t, 3, "b"), request(t, 4, "c")}
	turns[2].Logged.Body = &wire.Body{Method: "/a.B/Later"}
	executed := 0
	for len(turns) > 0 {
		finished := make(chan struct{})
		go func() { // one request calls runtime.Goexit
			defer close(finished)
			m.Replay(t.Context(), &turns, func(done []Entry) { executed += len(done) })
		}()
		<-finished
	}
	if executed != 4 || m.Executed() != 5 || !slices.Equal(orderNums, []orderstate.OrderNum{2, 3, 5}) ||
		!slices.Equal(store.lines, []string{"a", "exits", "c"}) {
		t.Errorf("got %d entries, Executed %d, order numbers %v, state %q; want 4, 5, [2 3 5], [a exits c]",
			executed, m.Executed(), orderNums, store.lines)
	}
	if text(t, loggedReply(m, 1)) != "echo a" || status.Code(loggedReply(m, 2).Err()) != codes.Internal ||
		status.Code(loggedReply(m, 3).Err()) != codes.Unimplemented || text(t, loggedReply(m, 4)) != "echo c" {
		t.Errorf("replies = %v, %v, %v, %v; want OK, Internal, Unimplemented, OK",
			loggedReply(m, 1), loggedReply(m, 2).Err(), loggedReply(m, 3).Err(), loggedReply(m, 4))
	}
}

// Replay reports progress after maxBatchTime. If canceled, it stops after the running handler.
func TestReplayBatchesEntries(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		store := &lineStore{handle: func(_ context.Context, line string) (any, error) {
			time.Sleep(4 * time.Millisecond)
			if line == "last" {
				cancel()
			}
			return nil, nil
		}}
		m := newMachine(store)
		turns := []Entry{request(t, 1, "a"), request(t, 2, "b"), request(t, 3, "c"), request(t, 4, "d"),
			request(t, 5, "last"), request(t, 6, "never")}
		replayed := 0
		for len(turns) > 1 {
			m.Replay(ctx, &turns, func(done []Entry) { replayed++ })
		}
		m.Replay(ctx, &turns, nil)
		if replayed != 2 || len(turns) != 1 || m.Executed() != 6 ||
			loggedReply(m, 6) != nil {
			t.Errorf("got %d batches, %d entries left, Executed %d; want 2, 1, 6", replayed, len(turns), m.Executed())
		}
	})
}

// Without tables, a snapshot between an entry and its effect results would contain half a turn.
func TestParkedTurnBlocksSnapshotOfOwnState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMachine(&lineStore{handle: func(ctx context.Context, _ string) (any, error) {
			price, err := understudy.SideEffect(ctx, "effect", nil)
			return wrapperspb.String(string(price)), err
		}})
		_ = m.Step(t.Context(), request(t, 1, "one"))
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		if m.LockState(ctx) == nil {
			t.Fatal("LockState succeeded while a turn was parked")
		}
		_ = m.Step(t.Context(), result(3, 2, 1, "5"))
		if r := loggedReply(m, 1); m.Executed() != 3 || r.OrderNum != 3 || text(t, r) != "5" {
			t.Errorf("got Executed %d, reply %q at entry %d; want 3, 5, 3", m.Executed(), text(t, r), r.OrderNum)
		}
	})
}

// soloEffectLog is the EffectLog of a single-replica group. It orders results immediately.
type soloEffectLog struct{ last orderstate.OrderNum }

func (*soloEffectLog) Now() int64 { return 0 }

func (*soloEffectLog) AwaitEffect(context.Context, orderstate.OrderNum) error { return nil }
func (*soloEffectLog) AwaitLogSpace(context.Context)                          {}

func (l *soloEffectLog) OrderCommand(
	_ context.Context, _ orderstate.Session, _ []byte, apply func(orderstate.OrderNum),
) error {
	l.last++
	apply(l.last)
	return nil
}
func (*soloEffectLog) EffectQuota() int { return 1 << 30 }
func (*soloEffectLog) Group() uint64    { return 1 }

// A timer's wait for a side effect is deducted from its own execution time, not from later turns.
func TestTimerExecutionTimeExcludesSideEffects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMachine(new(lineStore))
		_ = m.app.catalog.AddTimer("slow", func(ctx context.Context, _ string) error {
			time.Sleep(time.Second)
			_, err := understudy.SideEffect(ctx, "effect", func(context.Context) ([]byte, error) {
				time.Sleep(time.Minute)
				return nil, nil
			})
			return err
		})
		defer m.Close()
		m.SetEffectLog(&soloEffectLog{2})
		m.Lead(t.Context(), 1)
		_ = m.rows.Apply(tables.Row{Table: tables.GroupTimers, Key: "slow", Value: []byte{}}.Writes())
		run(m.NewTimerTurn(&pb.Wake{Table: tables.GroupTimers, Key: []byte("slow")}),
			orderstate.OrderInfo{OrderNum: 2, Session: 2, Kind: orderstate.Command}, nil, nil)
		if m.Executed() != 3 || m.TurnTime() != time.Second {
			t.Errorf("got Executed %d, TurnTime %v; want 3, 1s", m.Executed(), m.TurnTime())
		}
	})
}

// A restored machine has the state and the replies as of the snapshot, and no later changes.
func TestSnapshotIsRestored(t *testing.T) {
	t.Parallel()
	m := newMachine(&lineStore{})
	turns := []Entry{request(t, 1, "a"), request(t, 2, "b"), request(t, 3, "c")}
	turns[2].Logged.AnsweredUpTo = 1
	replayAll(t, m, turns...)
	m.DiscardReplies(1, 2, nil)
	protocol := ProtocolState{Executed: m.Executed(), LastTime: 9, Sessions: []orderstate.SessionState{
		{Session: 1, AnsweredUpTo: 1, Ordered: map[orderstate.SeqNum]orderstate.OrderNum{2: 3, 3: 4}}},
		Absent: map[orderstate.Session]time.Duration{1: time.Second}}
	s, err := m.Snapshot(protocol)
	if err != nil {
		t.Fatal(err)
	}
	turns = []Entry{request(t, 4, "later")}
	m.Replay(t.Context(), &turns, func([]Entry) {})
	ckpt := toCheckpoint(t, s)

	store := &lineStore{}
	restored := New(NewApp(store, logs.New(nil), clock.Monotonic()), budget.New(256<<20))
	got, saved, err := restored.ReadHeader(ckpt.Header)
	if err != nil || got.Executed != 4 || got.LastTime != 9 || got.Absent[1] != time.Second {
		t.Fatalf("ReadHeader = %+v, %v; want the saved protocol state", got, err)
	}
	if err := restored.Restore([]byte("secret"), saved, ckpt.State()); err != nil {
		t.Fatal(err)
	}
	if !slices.Equal(store.lines, []string{"a", "b", "c"}) || restored.Executed() != 4 {
		t.Errorf("restored %q at entry %d, want [a b c] at 4", store.lines, restored.Executed())
	}
	if loggedReply(restored, 1) != nil || !loggedReply(restored, 2).Discarded ||
		loggedReply(restored, 2).OrderNum != 3 ||
		text(t, loggedReply(restored, 3)) != "echo c" || loggedReply(restored, 4) != nil {
		t.Errorf("replies = %v, %+v, %+v, %v; want nil, a tombstone, a reply, nil",
			loggedReply(restored, 1), loggedReply(restored, 2), loggedReply(restored, 3), loggedReply(restored, 4))
	}
	want := restored.Ledger.Memory.Replies.Bytes()
	if want != loggedReply(restored, 2).Size()+loggedReply(restored, 3).Size() {
		t.Errorf("reply account = %d bytes, want the size of the restored replies", want)
	}

	protocol.Sessions[0].Ordered[7] = 4
	if _, err := m.Snapshot(protocol); status.Code(err) != codes.Internal {
		t.Errorf("Snapshot with a missing reply = %v, want Internal", err)
	}
}

// A failed Restore also leaves Executed unchanged.
func TestSnapshotAndRestoreFailuresAreReported(t *testing.T) {
	t.Parallel()
	for name, state := range map[string]faultyState{
		"fails":  {func() error { return errors.New("injected error") }},
		"panics": {func() error { panic("injected panic") }},
		"exits":  {func() error { runtime.Goexit(); return nil }},
		"is nil": {func() error { return nil }},
	} {
		m := New(NewApp(state, logs.New(nil), clock.Monotonic()), budget.New(256<<20))
		if _, err := m.Snapshot(ProtocolState{}); status.Code(err) != codes.Internal ||
			!strings.Contains(err.Error(), "Snapshot: ") {
			t.Errorf("Snapshot that %s: got %v, want Internal", name, err)
		}
		err := m.Restore(nil, SavedState{header: &pb.CheckpointHeader{Executed: 7}}, nil)
		if (err == nil) != (name == "is nil") || IsAbnormalExit(err) != (name == "panics" || name == "exits") ||
			(m.Executed() == 7) != (err == nil) {
			t.Errorf("Restore that %s: unexpected err = %v or Executed = %d", name, err, m.Executed())
		}
	}
}

type faultyState struct{ fail func() error }

func (s faultyState) Snapshot() (func(io.Writer) error, error) { return nil, s.fail() }
func (s faultyState) Restore(io.Reader) error                  { return s.fail() }

// AwaitReply returns when the reply is logged, AwaitQuota when replies are discarded, and both when
// the machine is closed.
func TestReplyAndQuotaWaitersAreWoken(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		large := make([]byte, 16<<20)
		m := newMachineWithBudget(&lineStore{handle: func(context.Context, string) (any, error) {
			return wrapperspb.Bytes(large), nil
		}}, budget.New(64<<20))
		id := orderstate.MessageID{Session: 1, SeqNum: 1}
		awaitReply := func() (got <-chan *replies.Reply) {
			c := make(chan *replies.Reply, 1)
			go func() { c <- m.AwaitReply(t.Context(), id, 0) }()
			synctest.Wait()
			return c
		}
		got := awaitReply()
		turns := []Entry{request(t, 1, "")}
		m.Replay(t.Context(), &turns, func([]Entry) {})
		if r := <-got; r == nil || len(r.Payload) < len(large) {
			t.Errorf("AwaitReply = %+v, want the large reply", r)
		}
		user := m.Ledger.AccountOf("", 1, nil)
		if !m.OverQuota(1, user) || m.OverQuota(2, m.Ledger.AccountOf("", 2, nil)) {
			t.Error("want only session 1 over its quota")
		}
		awaitQuota := func(ctx context.Context) <-chan bool {
			c := make(chan bool, 1)
			go func() { c <- m.AwaitQuota(ctx, 1, user) }()
			synctest.Wait()
			return c
		}
		cancelable, cancel := context.WithCancel(t.Context())
		one := awaitQuota(cancelable)
		other := awaitQuota(t.Context())
		cancel()
		if <-one {
			t.Error("canceled AwaitQuota = true, want false")
		}
		m.DiscardReplies(1, 1, nil)
		if !<-other || m.OverQuota(1, user) {
			t.Error("session is still over its quota after DiscardReplies")
		}

		turns = []Entry{request(t, 2, "")}
		m.Replay(t.Context(), &turns, func([]Entry) {})
		id.SeqNum = 3
		got, other = awaitReply(), awaitQuota(t.Context())
		m.Close()
		if <-got != nil || !<-other {
			t.Error("after Close, want AwaitReply = nil and AwaitQuota = true")
		}
		if r := m.AwaitReply(t.Context(), orderstate.MessageID{Session: 1, SeqNum: 2}, 0); r != nil {
			t.Errorf("AwaitReply after Close = %+v, want nil", r)
		}
	})
}
