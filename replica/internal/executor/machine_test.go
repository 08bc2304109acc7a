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
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/orderstate"
)

const method = "/a.B/C"

// journal is a state: what was said to it. how is what its method does with each request.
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
	return wrapperspb.String("said " + line), nil
}

// begins returns a machine whose group has begun, with session 1 open.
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
	m.ApplyControl(orderstate.OrderInfo{OrderNum: 1, Session: 1, Kind: orderstate.Open})
	return m
}

// request is session 1's request n, which is ordered behind its opening.
func request(t *testing.T, n int, line string) Entry {
	t.Helper()
	b, err := proto.Marshal(wrapperspb.String(line))
	if err != nil {
		t.Fatal(err)
	}
	o := orderstate.OrderInfo{OrderNum: orderstate.OrderNum(n + 1), Session: 1, SeqNum: orderstate.SeqNum(n)}
	return Entry{Ordered: orderstate.Ordered{OrderInfo: o},
		Logged: orderstate.Message{MessageID: o.Message(), Body: &Body{Method: method, Payload: b}}}
}

// said is what the reply log has of session 1's request n.
func loggedReply(m *Machine, n int) *Reply {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	return m.AwaitReply(ctx, orderstate.MessageID{Session: 1, SeqNum: orderstate.SeqNum(n)}, 0)
}

func text(t *testing.T, r *Reply) string {
	t.Helper()
	var s wrapperspb.StringValue
	if r == nil || proto.Unmarshal(r.Payload, &s) != nil {
		t.Errorf("no reply: %+v", r)
	}
	return s.Value
}

// However a handler ends, its turn's reply is logged, and the next turn goes on.
func TestReplyIsLoggedHoweverHandlerExits(t *testing.T) {
	t.Parallel()
	store := &lineStore{handle: func(ctx context.Context, line string) (any, error) {
		switch line {
		case "fails":
			return wrapperspb.String("and a reply"), status.Error(codes.NotFound, "no such line")
		case "panics":
			panic("no line today")
		case "exits":
			runtime.Goexit()
		case "another type":
			return line, nil
		}
		return wrapperspb.String("said " + line), grpc.SetHeader(ctx, metadata.Pairs("a", line))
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
		if m.AcquireTurn(t.Context()) != nil {
			t.Fatal("no turn")
		}
		var reply Reply
		var value any
		returned, finished := false, make(chan struct{})
		go func() {
			defer close(finished)
			defer m.ReleaseTurn()
			method := m.app.Method(method)
			i := &Invocation{Method: &Method{Name: method.Name,
				interceptor: func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, h grpc.UnaryHandler) (any, error) {
					return h(ctx, req)
				}},
				Req: tt.line, Handler: func(ctx context.Context, req any) (any, error) {
					return store.write(ctx, req.(string))
				}}
			value = m.Execute(i, request(t, n, "").OrderInfo, 0, &reply)
			returned = true
		}()
		<-finished
		if returned == (tt.line == "exits") || status.Code(reply.Err()) != tt.code || loggedReply(m, n) != &reply ||
			m.Executed() != orderstate.OrderNum(n+1) || (value != nil) != (tt.code == codes.OK) {
			t.Errorf("%s: returned %v, %v: %v, executed up to %d", tt.line, returned, value, reply.Err(), m.Executed())
		}
		if tt.code == codes.OK &&
			(text(t, &reply) != "said "+tt.line || !slices.Equal(reply.Header["a"], []string{tt.line})) {
			t.Errorf("%s: %q, %v", tt.line, text(t, &reply), reply.Header)
		}
	}
}

// What another replica has ordered is executed in its order, with its place, and says the same; a
// method that isn't known here is an error, which its caller may see after a failover.
func TestReplayExecutesEntriesInOrder(t *testing.T) {
	t.Parallel()
	var orderNums []orderstate.OrderNum
	store := &lineStore{}
	store.handle = func(ctx context.Context, line string) (any, error) {
		orderNums = append(orderNums, turn.FromContext(ctx).OrderNum())
		if line == "exits" {
			runtime.Goexit()
		}
		return wrapperspb.String("said " + line), nil
	}
	m := newMachine(store)
	turns := []Entry{request(t, 1, "a"), request(t, 2, "exits"), request(t, 3, "b"), request(t, 4, "c")}
	turns[2].Logged.Body = &Body{Method: "/a.B/Later"}
	executed := 0
	for len(turns) > 0 {
		finished := make(chan struct{})
		go func() { // "exits" ends it
			defer close(finished)
			m.Replay(t.Context(), &turns, func(done []Entry) { executed += len(done) })
		}()
		<-finished
	}
	if executed != 4 || m.Executed() != 5 || !slices.Equal(orderNums, []orderstate.OrderNum{2, 3, 5}) ||
		!slices.Equal(store.lines, []string{"a", "exits", "c"}) {
		t.Errorf("%d turns, up to %d, at %v: %q", executed, m.Executed(), orderNums, store.lines)
	}
	if text(t, loggedReply(m, 1)) != "said a" || status.Code(loggedReply(m, 2).Err()) != codes.Internal ||
		status.Code(loggedReply(m, 3).Err()) != codes.Unimplemented || text(t, loggedReply(m, 4)) != "said c" {
		t.Errorf("%v, %v, %v, %v", loggedReply(m, 1), loggedReply(m, 2).Err(), loggedReply(m, 3).Err(), loggedReply(m, 4))
	}
}

// TestReplayTakesOneTurnForMany: others wait for one handler, or 10 ms, and the batch then goes on
// where it was; when its context ends it stops behind the handler that runs.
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
		if m.Replay(ctx, &turns, nil); replayed != 2 || len(turns) != 1 || m.Executed() != 6 || loggedReply(m, 6) != nil {
			t.Errorf("%d turns, %d entries left, executed up to %d", replayed, len(turns), m.Executed())
		}
	})
}

// A turn's outcomes are executed with it, however long it takes: whoever is between two turns finds
// in the state what they have changed, and takes a snapshot of that.
func TestReplayBatchIncludesEffectResults(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMachine(&lineStore{handle: func(ctx context.Context, _ string) (any, error) {
			time.Sleep(maxBatchTime)
			price, err := understudy.SideEffect(ctx, nil)
			return wrapperspb.String(string(price)), err
		}})
		price := encodeResult(&pendingEffect{number: 1, result: turn.EffectResult{Message: []byte("5")}}, 1)
		outcome := Entry{Logged: orderstate.Message{Body: &Body{Payload: price}}}
		outcome.OrderInfo = orderstate.OrderInfo{OrderNum: 3, Session: 3, Kind: orderstate.EffectResult}
		next := request(t, 2, "two")
		next.OrderNum = 4
		turns := []Entry{request(t, 1, "one"), outcome, next}
		m.Replay(t.Context(), &turns, func([]Entry) {})
		if r := loggedReply(m, 1); m.Executed() != 3 || r.OrderNum != 3 || text(t, r) != "5" || len(turns) != 1 {
			t.Errorf("%d is executed, %q was said at %d, and %d turns are left", m.Executed(), text(t, r), r.OrderNum,
				len(turns))
		}
	})
}

// alone is the order of a group of one: outcomes have their places at once.
type soloEffectLog struct {
	ctx  context.Context
	last orderstate.OrderNum
}

func (*soloEffectLog) AwaitEffect(_ context.Context, turns []Entry, _ bool) ([]Entry, error) {
	return turns, nil
}
func (a *soloEffectLog) OrderEffect(payload []byte) (Entry, error) {
	a.last++
	e := Entry{Logged: orderstate.Message{Body: &Body{Payload: payload}}}
	e.OrderInfo = orderstate.OrderInfo{OrderNum: a.last, Session: orderstate.Session(a.last), Kind: orderstate.EffectResult}
	return e, nil
}
func (*soloEffectLog) AbandonEffect()                            {}
func (*soloEffectLog) EffectQuota() int                          { return 1 << 30 }
func (*soloEffectLog) Group() uint64                             { return 1 }
func (a *soloEffectLog) EpochContext() (context.Context, uint64) { return a.ctx, 1 }

// What a timer's turn waits for outside isn't taken off the time of the turns that follow.
func TestTimerExecutionTimeExcludesSideEffects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMachine(&lineStore{handle: func(ctx context.Context, _ string) (any, error) {
			time.Sleep(time.Second)
			_, err := understudy.SideEffect(ctx, func(context.Context) ([]byte, error) {
				time.Sleep(time.Minute)
				return nil, nil
			})
			return new(wrapperspb.StringValue), err
		}})
		m.FinishControl(false)
		m.SetEffectLog(&soloEffectLog{t.Context(), 2})
		if err := m.effects.timers.add(1, 2, 1, method, nil); err != nil {
			t.Fatal(err)
		}
		m.ApplyControl(orderstate.OrderInfo{OrderNum: 2, SeqNum: m.FirstTimer(), Kind: orderstate.Timer})
		m.FinishControl(false)
		if m.Executed() != 3 || m.TurnTime() != time.Second || m.effects.waited != 0 {
			t.Errorf("%d is executed, in %v, and %v are to be taken off", m.Executed(), m.TurnTime(), m.effects.waited)
		}
	})
}

// What timers keep has a bound, of which each session has a share, however greedy the others are,
// and whoever's timers ask for more. It is the same on who has them from a snapshot.
func TestTimerQuotaPerSession(t *testing.T) {
	t.Parallel()
	for name, message := range map[string][]byte{"many": nil, "large": make([]byte, maxTimerMessage)} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			memory := budget.Unbounded()
			m, joiner := newMachineWithBudget(new(lineStore), memory), newMachine(new(lineStore))
			fill := func(m *Machine, session orderstate.Session) (taken int) {
				for status.Code(m.effects.timers.add(session, 2, 1, method, message)) == codes.OK {
					taken++
				}
				return taken
			}
			all := min(maxTimers, maxTimerBytes/max(1, len(message)))
			greedy, second := fill(m, 1), fill(m, 2)
			if greedy != all/3 || second < all/5 || fill(m, 1) > 0 {
				t.Errorf("of %d timers one session has %d, and the next one %d", all, greedy, second)
			}
			if kept := (greedy + second) * (timerOverhead + len(message)); memory.Used() != kept {
				t.Errorf("%d bytes are counted, want %d", memory.Used(), kept)
			}
			joiner.effects.timers.restore(slices.Clone(m.effects.timers.all))
			for _, m := range []*Machine{m, joiner} {
				if n := fill(m, 1); n > 0 {
					t.Errorf("a session has %d more", n)
				}
				m.ApplyControl(orderstate.OrderInfo{OrderNum: 2, SeqNum: m.FirstTimer(), Kind: orderstate.Timer})
				m.FinishControl(false)
				if n := fill(m, 0); n > 0 { // in the turn of one that the first session has asked for
					t.Errorf("a session's timer has %d more", n)
				}
				if fill(m, 3) == 0 {
					t.Error("another session has none")
				}
			}
		})
	}
}

// A group's name may be another's with an @ and more behind it.
func TestNewEpochDropsOnlyTargetGroupSessions(t *testing.T) {
	t.Parallel()
	out := newMachine(new(lineStore)).effects
	for _, group := range []string{"bank", "bank@eu"} {
		out.sessions[out.epochSessionName(group, 5)] = turn.Session{Number: 1}
		out.sessions[out.epochSessionName(group, 5)+"#1"] = turn.Session{Number: 2}
	}
	if out.epochSessionName("bank", 5); len(out.sessions) != 4 {
		t.Errorf("in the same epoch: %v", out.sessions)
	}
	if out.epochSessionName("bank", 6); len(out.sessions) != 2 {
		t.Errorf("in the next one: %v", out.sessions)
	}
}

// A machine that is restored from another's snapshot goes on where that was: with its state, its
// replies, and nothing of what came later.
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
	got, replies, err := ReadHistory(ckpt.History)
	if err != nil || got.Executed != 4 || got.LastTime != 9 || got.Absent[1] != time.Second {
		t.Fatalf("%+v, %v", got, err)
	}
	if err := restored.Restore([]byte("secret"), got.Executed, replies, ckpt.State()); err != nil {
		t.Fatal(err)
	}
	if !slices.Equal(store.lines, []string{"a", "b", "c"}) || restored.Executed() != 4 {
		t.Errorf("%q up to %d", store.lines, restored.Executed())
	}
	if loggedReply(restored, 1) != nil || !loggedReply(restored, 2).Discarded || loggedReply(restored, 2).OrderNum != 3 ||
		text(t, loggedReply(restored, 3)) != "said c" || loggedReply(restored, 4) != nil {
		t.Errorf("%v, %+v, %+v, %v", loggedReply(restored, 1), loggedReply(restored, 2), loggedReply(restored, 3), loggedReply(restored, 4))
	}
	if want := restored.replies.memory.Replies.Bytes(); want != loggedReply(restored, 2).size+loggedReply(restored, 3).size {
		t.Errorf("%d bytes of replies", want)
	}

	protocol.Sessions[0].Ordered[7] = 4
	if _, err := m.Snapshot(protocol); status.Code(err) != codes.Internal {
		t.Errorf("without a reply that it should have: %v", err)
	}
}

// A state that can't be given, or taken, changes nothing.
func TestSnapshotAndRestoreFailuresAreReported(t *testing.T) {
	t.Parallel()
	for name, state := range map[string]faultyState{
		"fails":  {func() error { return errors.New("no state today") }},
		"panics": {func() error { panic("no state today") }},
		"exits":  {func() error { runtime.Goexit(); return nil }},
		"is nil": {func() error { return nil }},
	} {
		m := New(NewApp(state, logs.New(nil), clock.Monotonic()), budget.New(256<<20))
		if _, err := m.Snapshot(ProtocolState{}); status.Code(err) != codes.Internal ||
			!strings.Contains(err.Error(), "Snapshot: ") {
			t.Errorf("a Snapshot that %s: %v", name, err)
		}
		err := m.Restore(nil, 7, SavedState{log: newReplyLog(budget.New(256 << 20))}, nil)
		if (err == nil) != (name == "is nil") || IsAbnormalExit(err) != (name == "panics" || name == "exits") ||
			(m.Executed() == 7) != (err == nil) {
			t.Errorf("a Restore that %s: %v, executed up to %d", name, err, m.Executed())
		}
	}
}

type faultyState struct{ fail func() error }

func (b faultyState) Snapshot() (func(io.Writer) error, error) { return nil, b.fail() }
func (b faultyState) Restore(io.Reader) error                  { return b.fail() }

// Who waits for a reply, or for its session's share of replies, is woken by it, by what the source
// declares, and by the machine's end.
func TestReplyAndQuotaWaitersAreWoken(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		large := make([]byte, 16<<20)
		m := newMachine(&lineStore{handle: func(context.Context, string) (any, error) { return wrapperspb.Bytes(large), nil }})
		id := orderstate.MessageID{Session: 1, SeqNum: 1}
		awaitReply := func() (got <-chan *Reply) {
			c := make(chan *Reply, 1)
			go func() { c <- m.AwaitReply(t.Context(), id, 0) }()
			synctest.Wait()
			return c
		}
		got := awaitReply()
		turns := []Entry{request(t, 1, "")}
		m.Replay(t.Context(), &turns, func([]Entry) {})
		if r := <-got; r == nil || len(r.Payload) < len(large) {
			t.Errorf("%+v", r)
		}
		if !m.OverQuota(1) || m.OverQuota(2) {
			t.Error("a sixteenth of all is a session's share, of its own replies")
		}
		awaitQuota := func(ctx context.Context) <-chan bool {
			c := make(chan bool, 1)
			go func() {
				_, within := m.AwaitQuota(ctx, 1)
				c <- within
			}()
			synctest.Wait()
			return c
		}
		cancelable, cancel := context.WithCancel(t.Context())
		one, other := awaitQuota(cancelable), awaitQuota(t.Context())
		if cancel(); <-one {
			t.Error("who gave up is within its share")
		}
		if m.DiscardReplies(1, 1, nil); !<-other || m.OverQuota(1) {
			t.Error("who has declared is beyond its share")
		}

		turns = []Entry{request(t, 2, "")}
		m.Replay(t.Context(), &turns, func([]Entry) {})
		id.SeqNum = 3
		got, other = awaitReply(), awaitQuota(t.Context())
		if m.Close(); <-got != nil || !<-other {
			t.Error("who waits at the end gets a reply")
		}
		if r := m.AwaitReply(t.Context(), orderstate.MessageID{Session: 1, SeqNum: 2}, 0); r != nil {
			t.Errorf("after the end: %+v", r)
		}
	})
}
