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
type journal struct {
	lines []string
	how   func(ctx context.Context, line string) (any, error)
}

func (j *journal) Snapshot() (func(io.Writer) error, error) {
	lines := strings.Join(j.lines, "\n")
	return func(w io.Writer) error {
		_, err := io.WriteString(w, lines)
		return err
	}, nil
}

func (j *journal) Restore(r io.Reader) error {
	b, err := io.ReadAll(r)
	j.lines = strings.Split(string(b), "\n")
	return err
}

func (j *journal) write(ctx context.Context, line string) (any, error) {
	j.lines = append(j.lines, line)
	if j.how != nil {
		return j.how(ctx, line)
	}
	return wrapperspb.String("said " + line), nil
}

// begins returns a machine whose group has begun, with session 1 open.
func begins(j *journal) *Machine { return beginsWith(j, budget.New(256<<20)) }

func beginsWith(j *journal, memory *budget.Budget) *Machine {
	app := NewApp(j, logs.New(nil), clock.Monotonic())
	app.Register(NewMethod(method, j,
		func(srv any, ctx context.Context, dec func(any) error, _ grpc.UnaryServerInterceptor) (any, error) {
			var line wrapperspb.StringValue
			if err := dec(&line); err != nil {
				return nil, err
			}
			return srv.(*journal).write(ctx, line.Value)
		}, nil))
	m := New(app, memory)
	m.Begin([]byte("secret"))
	m.Own(orderstate.OrderInfo{OrderNum: 1, Session: 1, Kind: orderstate.Open})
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
func said(m *Machine, n int) *Reply {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	return m.Await(ctx, orderstate.MessageID{Session: 1, SeqNum: orderstate.SeqNum(n)}, 0)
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
func TestEveryTurnSaysSomething(t *testing.T) {
	t.Parallel()
	j := &journal{how: func(ctx context.Context, line string) (any, error) {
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
	m := begins(j)
	for i, tt := range []struct {
		line string
		code codes.Code
	}{
		{"hello", codes.OK}, {"fails", codes.NotFound}, {"panics", codes.Internal}, {"exits", codes.Internal},
		{"another type", codes.Internal}, {"again", codes.OK},
	} {
		n := i + 1
		if m.Take(t.Context()) != nil {
			t.Fatal("no turn")
		}
		var reply Reply
		var value any
		returned, over := false, make(chan struct{})
		go func() {
			defer close(over)
			defer m.End()
			method := m.app.Method(method)
			i := &Invocation{Method: &Method{Name: method.Name,
				inTurn: func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, h grpc.UnaryHandler) (any, error) {
					return h(ctx, req)
				}},
				Req: tt.line, Handler: func(ctx context.Context, req any) (any, error) {
					return j.write(ctx, req.(string))
				}}
			value = m.Execute(i, request(t, n, "").OrderInfo, 0, &reply)
			returned = true
		}()
		<-over
		if returned == (tt.line == "exits") || status.Code(reply.Err()) != tt.code || said(m, n) != &reply ||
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
func TestReplayKeepsTheOrder(t *testing.T) {
	t.Parallel()
	var places []orderstate.OrderNum
	j := &journal{}
	j.how = func(ctx context.Context, line string) (any, error) {
		places = append(places, turn.FromContext(ctx).OrderNum())
		if line == "exits" {
			runtime.Goexit()
		}
		return wrapperspb.String("said " + line), nil
	}
	m := begins(j)
	turns := []Entry{request(t, 1, "a"), request(t, 2, "exits"), request(t, 3, "b"), request(t, 4, "c")}
	turns[2].Logged.Body = &Body{Method: "/a.B/Later"}
	executed := 0
	for len(turns) > 0 {
		over := make(chan struct{})
		go func() { // "exits" ends it
			defer close(over)
			m.Replay(t.Context(), &turns, func(done []Entry) { executed += len(done) })
		}()
		<-over
	}
	if executed != 4 || m.Executed() != 5 || !slices.Equal(places, []orderstate.OrderNum{2, 3, 5}) ||
		!slices.Equal(j.lines, []string{"a", "exits", "c"}) {
		t.Errorf("%d turns, up to %d, at %v: %q", executed, m.Executed(), places, j.lines)
	}
	if text(t, said(m, 1)) != "said a" || status.Code(said(m, 2).Err()) != codes.Internal ||
		status.Code(said(m, 3).Err()) != codes.Unimplemented || text(t, said(m, 4)) != "said c" {
		t.Errorf("%v, %v, %v, %v", said(m, 1), said(m, 2).Err(), said(m, 3).Err(), said(m, 4))
	}
}

// TestReplayTakesOneTurnForMany: others wait for one handler, or 10 ms, and the batch then goes on
// where it was; when its context ends it stops behind the handler that runs.
func TestReplayTakesOneTurnForMany(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		j := &journal{how: func(_ context.Context, line string) (any, error) {
			time.Sleep(4 * time.Millisecond)
			if line == "last" {
				cancel()
			}
			return nil, nil
		}}
		m := begins(j)
		turns := []Entry{request(t, 1, "a"), request(t, 2, "b"), request(t, 3, "c"), request(t, 4, "d"),
			request(t, 5, "last"), request(t, 6, "never")}
		replayed := 0
		for len(turns) > 1 {
			m.Replay(ctx, &turns, func(done []Entry) { replayed++ })
		}
		if m.Replay(ctx, &turns, nil); replayed != 2 || len(turns) != 1 || m.Executed() != 6 || said(m, 6) != nil {
			t.Errorf("%d turns, %d entries left, executed up to %d", replayed, len(turns), m.Executed())
		}
	})
}

// A turn's outcomes are executed with it, however long it takes: whoever is between two turns finds
// in the state what they have changed, and takes a snapshot of that.
func TestOutcomesAreExecutedWithTheirTurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := begins(&journal{how: func(ctx context.Context, _ string) (any, error) {
			time.Sleep(atOnceFor)
			price, err := understudy.Once(ctx, nil)
			return wrapperspb.String(string(price)), err
		}})
		price := encode(&act{number: 1, o: turn.Outcome{Message: []byte("5")}}, 1)
		outcome := Entry{Logged: orderstate.Message{Body: &Body{Payload: price}}}
		outcome.OrderInfo = orderstate.OrderInfo{OrderNum: 3, Session: 3, Kind: orderstate.Outcome}
		next := request(t, 2, "two")
		next.OrderNum = 4
		turns := []Entry{request(t, 1, "one"), outcome, next}
		m.Replay(t.Context(), &turns, func([]Entry) {})
		if r := said(m, 1); m.Executed() != 3 || r.OrderNum != 3 || text(t, r) != "5" || len(turns) != 1 {
			t.Errorf("%d is executed, %q was said at %d, and %d turns are left", m.Executed(), text(t, r), r.OrderNum,
				len(turns))
		}
	})
}

// alone is the order of a group of one: outcomes have their places at once.
type alone struct {
	ctx  context.Context
	last orderstate.OrderNum
}

func (*alone) AwaitEffect(_ context.Context, turns []Entry, _ bool) ([]Entry, error) {
	return turns, nil
}
func (a *alone) OrderEffect(payload []byte) (Entry, error) {
	a.last++
	e := Entry{Logged: orderstate.Message{Body: &Body{Payload: payload}}}
	e.OrderInfo = orderstate.OrderInfo{OrderNum: a.last, Session: orderstate.Session(a.last), Kind: orderstate.Outcome}
	return e, nil
}
func (*alone) AbandonEffect()                     {}
func (*alone) EffectQuota() int                   { return 1 << 30 }
func (*alone) Group() uint64                      { return 1 }
func (a *alone) Reign() (context.Context, uint64) { return a.ctx, 1 }

// What a timer's turn waits for outside isn't taken off the time of the turns that follow.
func TestTimersCountAsTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := begins(&journal{how: func(ctx context.Context, _ string) (any, error) {
			time.Sleep(time.Second)
			_, err := understudy.Once(ctx, func(context.Context) ([]byte, error) {
				time.Sleep(time.Minute)
				return nil, nil
			})
			return new(wrapperspb.StringValue), err
		}})
		m.Settle(false)
		m.SetOutcomes(&alone{t.Context(), 2})
		if err := m.outside.timers.add(1, 2, 1, method, nil); err != nil {
			t.Fatal(err)
		}
		m.Own(orderstate.OrderInfo{OrderNum: 2, SeqNum: m.FirstTimer(), Kind: orderstate.Timer})
		m.Settle(false)
		if m.Executed() != 3 || m.TurnTime() != time.Second || m.outside.waited != 0 {
			t.Errorf("%d is executed, in %v, and %v are to be taken off", m.Executed(), m.TurnTime(), m.outside.waited)
		}
	})
}

// What timers keep has a bound, of which each session has a share, however greedy the others are,
// and whoever's timers ask for more. It is the same on who has them from a snapshot.
func TestTimersAreBounded(t *testing.T) {
	t.Parallel()
	for name, message := range map[string][]byte{"many": nil, "large": make([]byte, timerMessage)} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			memory := budget.Unbounded()
			m, joiner := beginsWith(new(journal), memory), begins(new(journal))
			fills := func(m *Machine, session orderstate.Session) (taken int) {
				for status.Code(m.outside.timers.add(session, 2, 1, method, message)) == codes.OK {
					taken++
				}
				return taken
			}
			all := min(mostTimers, timerMessages/max(1, len(message)))
			greedy, second := fills(m, 1), fills(m, 2)
			if greedy != all/3 || second < all/5 || fills(m, 1) > 0 {
				t.Errorf("of %d timers one session has %d, and the next one %d", all, greedy, second)
			}
			if kept := (greedy + second) * (timerSize + len(message)); memory.Taken() != kept {
				t.Errorf("%d bytes are counted, want %d", memory.Taken(), kept)
			}
			joiner.outside.timers.begin(slices.Clone(m.outside.timers.all))
			for _, m := range []*Machine{m, joiner} {
				if n := fills(m, 1); n > 0 {
					t.Errorf("a session has %d more", n)
				}
				m.Own(orderstate.OrderInfo{OrderNum: 2, SeqNum: m.FirstTimer(), Kind: orderstate.Timer})
				m.Settle(false)
				if n := fills(m, 0); n > 0 { // in the turn of one that the first session has asked for
					t.Errorf("a session's timer has %d more", n)
				}
				if fills(m, 3) == 0 {
					t.Error("another session has none")
				}
			}
		})
	}
}

// A group's name may be another's with an @ and more behind it.
func TestEpochsForgetTheSessionsOfOneGroup(t *testing.T) {
	t.Parallel()
	out := begins(new(journal)).outside
	for _, group := range []string{"bank", "bank@eu"} {
		out.at[out.inEpoch(group, 5)] = turn.Session{Number: 1}
		out.at[out.inEpoch(group, 5)+"#1"] = turn.Session{Number: 2}
	}
	if out.inEpoch("bank", 5); len(out.at) != 4 {
		t.Errorf("in the same epoch: %v", out.at)
	}
	if out.inEpoch("bank", 6); len(out.at) != 2 {
		t.Errorf("in the next one: %v", out.at)
	}
}

// A machine that is restored from another's snapshot goes on where that was: with its state, its
// replies, and nothing of what came later.
func TestSnapshotIsRestored(t *testing.T) {
	t.Parallel()
	m := begins(&journal{})
	turns := []Entry{request(t, 1, "a"), request(t, 2, "b"), request(t, 3, "c")}
	turns[2].Logged.AnsweredUpTo = 1
	replays(t, m, turns...)
	m.Declared(1, 2, nil)
	past := Past{Executed: m.Executed(), LastTime: 9, Sessions: []orderstate.SessionState{
		{Session: 1, AnsweredUpTo: 1, Ordered: map[orderstate.SeqNum]orderstate.OrderNum{2: 3, 3: 4}}},
		Absent: map[orderstate.Session]time.Duration{1: time.Second}}
	s, err := m.Snapshot(past)
	if err != nil {
		t.Fatal(err)
	}
	turns = []Entry{request(t, 4, "later")}
	m.Replay(t.Context(), &turns, func([]Entry) {})
	given := written(t, s)

	j := &journal{}
	restored := New(NewApp(j, logs.New(nil), clock.Monotonic()), budget.New(256<<20))
	got, replies, err := ReadHistory(given.History)
	if err != nil || got.Executed != 4 || got.LastTime != 9 || got.Absent[1] != time.Second {
		t.Fatalf("%+v, %v", got, err)
	}
	if err := restored.Restore([]byte("secret"), got.Executed, replies, given.State()); err != nil {
		t.Fatal(err)
	}
	if !slices.Equal(j.lines, []string{"a", "b", "c"}) || restored.Executed() != 4 {
		t.Errorf("%q up to %d", j.lines, restored.Executed())
	}
	if said(restored, 1) != nil || !said(restored, 2).Ended || said(restored, 2).OrderNum != 3 ||
		text(t, said(restored, 3)) != "said c" || said(restored, 4) != nil {
		t.Errorf("%v, %+v, %+v, %v", said(restored, 1), said(restored, 2), said(restored, 3), said(restored, 4))
	}
	if want := restored.replies.memory.Replies.Bytes(); want != said(restored, 2).size+said(restored, 3).size {
		t.Errorf("%d bytes of replies", want)
	}

	past.Sessions[0].Ordered[7] = 4
	if _, err := m.Snapshot(past); status.Code(err) != codes.Internal {
		t.Errorf("without a reply that it should have: %v", err)
	}
}

// A state that can't be given, or taken, changes nothing.
func TestStateThatFailsChangesNothing(t *testing.T) {
	t.Parallel()
	for name, state := range map[string]broken{
		"fails":  {func() error { return errors.New("no state today") }},
		"panics": {func() error { panic("no state today") }},
		"exits":  {func() error { runtime.Goexit(); return nil }},
		"is nil": {func() error { return nil }},
	} {
		m := New(NewApp(state, logs.New(nil), clock.Monotonic()), budget.New(256<<20))
		if _, err := m.Snapshot(Past{}); status.Code(err) != codes.Internal ||
			!strings.Contains(err.Error(), "Snapshot: ") {
			t.Errorf("a Snapshot that %s: %v", name, err)
		}
		err := m.Restore(nil, 7, Replies{log: newReplyLog(budget.New(256 << 20))}, nil)
		if (err == nil) != (name == "is nil") || Broke(err) != (name == "panics" || name == "exits") ||
			(m.Executed() == 7) != (err == nil) {
			t.Errorf("a Restore that %s: %v, executed up to %d", name, err, m.Executed())
		}
	}
}

type broken struct{ how func() error }

func (b broken) Snapshot() (func(io.Writer) error, error) { return nil, b.how() }
func (b broken) Restore(io.Reader) error                  { return b.how() }

// Who waits for a reply, or for its session's share of replies, is woken by it, by what the source
// declares, and by the machine's end.
func TestWhoWaitsForAReplyIsWoken(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		large := make([]byte, 16<<20)
		m := begins(&journal{how: func(context.Context, string) (any, error) { return wrapperspb.Bytes(large), nil }})
		id := orderstate.MessageID{Session: 1, SeqNum: 1}
		waits := func() (got <-chan *Reply) {
			c := make(chan *Reply, 1)
			go func() { c <- m.Await(t.Context(), id, 0) }()
			synctest.Wait()
			return c
		}
		got := waits()
		turns := []Entry{request(t, 1, "")}
		m.Replay(t.Context(), &turns, func([]Entry) {})
		if r := <-got; r == nil || len(r.Payload) < len(large) {
			t.Errorf("%+v", r)
		}
		if !m.Beyond(1) || m.Beyond(2) {
			t.Error("a sixteenth of all is a session's share, of its own replies")
		}
		share := func(ctx context.Context) <-chan bool {
			c := make(chan bool, 1)
			go func() {
				_, within := m.AwaitShare(ctx, 1)
				c <- within
			}()
			synctest.Wait()
			return c
		}
		impatient, cancel := context.WithCancel(t.Context())
		one, other := share(impatient), share(t.Context())
		if cancel(); <-one {
			t.Error("who gave up is within its share")
		}
		if m.Declared(1, 1, nil); !<-other || m.Beyond(1) {
			t.Error("who has declared is beyond its share")
		}

		turns = []Entry{request(t, 2, "")}
		m.Replay(t.Context(), &turns, func([]Entry) {})
		id.SeqNum = 3
		got, other = waits(), share(t.Context())
		if m.Close(); <-got != nil || !<-other {
			t.Error("who waits at the end gets a reply")
		}
		if r := m.Await(t.Context(), orderstate.MessageID{Session: 1, SeqNum: 2}, 0); r != nil {
			t.Errorf("after the end: %+v", r)
		}
	})
}
