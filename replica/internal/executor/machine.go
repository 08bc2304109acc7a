package executor

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Machine is the application in one life of a replica. Its methods may be called concurrently;
// those that say "in a turn" only by who has taken one.
type Machine struct {
	Digests   *Digests     // constant
	Checksums *ChecksumLog // constant
	Verify    func(Result) // called in the turn of each replayed entry; set before the first turn

	app      *App
	secret   []byte // the group's; set before the first turn, and constant then
	outside  *outside
	executed atomic.Uint64
	turnTime atomic.Int64 // of all turns that executed a method
	replies  *replyLog
	streams  *streams
	origin   Past                // set by Import
	reported orderstate.OrderNum // the last entry whose checksum was computed; guarded by the turn
}

// New returns a machine that has executed nothing, and counts in memory what it keeps for clients.
func New(app *App, memory *budget.Budget) *Machine {
	d := new(Digests)
	out := newOutside(app, d, &memory.Timers)
	m := &Machine{Digests: d, Checksums: &out.checksums, app: app, outside: out, replies: newReplyLog(memory),
		streams: newStreams(app, d, out, &memory.Streams)}
	m.streams.beforeRun = m.admitCleanup
	return m
}

// NextTimer is when the next of a machine's timers runs out, in microseconds since 1970.
func (m *Machine) NextTimer() int64 { return m.outside.timers.next.Load() }

// FirstTimer names the next of a machine's timers; 0: there is none. In a turn.
func (m *Machine) FirstTimer() orderstate.SeqNum {
	if ts := &m.outside.timers; len(ts.all) > 0 {
		return orderstate.SeqNum(ts.all[0].GetNumber())
	}
	return 0
}

// SetOutcomes gives a machine what it has outcomes from, before its first turn.
func (m *Machine) SetOutcomes(o Outcomes) { m.outside.outcomes = o }

// AnnouncePrimary lets the groups that this one has called hear this replica, which leads now: else they may
// wait for the former one (R12.2). It waits for a turn.
func (m *Machine) AnnouncePrimary(ctx context.Context) {
	if m.Take(ctx) == nil {
		m.outside.speaks()
		m.End()
	}
}

// Begin gives it its group's secret, for a group that begins with the state as it is.
func (m *Machine) Begin(secret []byte) { m.secret = secret }

// Close ends whatever waits for replies: there will be no more.
func (m *Machine) Close() { m.replies.close() }

// Executed is how far the order is executed: everything up to here is in the state, and what it has
// said in the reply log.
func (m *Machine) Executed() orderstate.OrderNum { return orderstate.OrderNum(m.executed.Load()) }

// TurnTime is how long the turns have taken, all together, that have executed a method.
func (m *Machine) TurnTime() time.Duration { return time.Duration(m.turnTime.Load()) }

// Take waits for a turn; ctx may end the wait, with its cause. Turns are taken in the order of
// reception (¶42).
func (m *Machine) Take(ctx context.Context) error { return m.app.turns.take(ctx) }

// End ends a turn.
func (m *Machine) End() { m.app.turns.end() }

// Own does the turn of an entry of the group's own: a session's opening, or its end. It runs no
// user code; Settle does, afterwards. In a turn.
func (m *Machine) Own(o orderstate.OrderInfo) {
	m.streams.owned = append(m.streams.owned, o)
	m.replies.own(o)
	m.executed.Store(uint64(o.OrderNum))
}

// Invocation is a call of a method's handler, as the server's chain of interceptors hands it on.
type Invocation struct {
	Method  *Method
	Caller  metadata.MD // what the handler may read of the caller's metadata
	Req     any
	Handler grpc.UnaryHandler
}

func (i *Invocation) run(ctx context.Context) (any, error) {
	return i.Method.inTurn(ctx, i.Req, &i.Method.info, i.Handler)
}

// Execute executes a request that was just ordered, and logs what it says, which is said then;
// however the handler ends: one that ends the goroutine does so, and Execute doesn't return. The
// value is what the handler has returned, nil with an error. In a turn.
func (m *Machine) Execute(
	i *Invocation, o orderstate.OrderInfo, answeredUpTo orderstate.SeqNum, said *Reply,
) (value any) {
	defer m.log(i.Method, o, answeredUpTo, said, m.app.clock())
	return m.take(i.Method, i.Caller, o, said, i)
}

// log ends the turn of a message that was just ordered.
func (m *Machine) log(
	method *Method, o orderstate.OrderInfo, answeredUpTo orderstate.SeqNum, said *Reply, began time.Duration,
) {
	m.turnTime.Add(m.outside.worked(m.app.clock() - began))
	m.Digests.replies(said)
	m.endTurn(o.OrderNum, &method.Name)
	m.replies.log(o.Message(), answeredUpTo, said)
	m.executed.Store(uint64(max(o.OrderNum, m.outside.last)))
}

// take takes a method's turn.
func (m *Machine) take(method *Method, caller metadata.MD, o orderstate.OrderInfo, said *Reply, w work) (value any) {
	said.OrderNum = o.OrderNum
	m.app.turns.running(&method.Name)
	t := turn.New(method.Name, o, m.secret)
	t.Outside = m.outside
	defer m.streams.follow(t)
	defer func() {
		if err := m.outside.joins(t); err != nil {
			said.fails(err)
			value = nil
		}
		t.End()
		said.OrderNum = max(o.OrderNum, m.outside.last) // its source is to know of what it depends on
	}()
	value = m.app.call(WithCaller(t.Context(), caller), t, said, w)
	if reply, ok := value.(proto.Message); ok {
		said.canonical = wire.Canonical(reply, said.Payload)
	}
	return value
}

// WithCaller returns a context in which a handler can read what it may of its caller's metadata.
func WithCaller(ctx context.Context, caller metadata.MD) context.Context {
	if len(caller) == 0 {
		return ctx
	}
	return metadata.NewIncomingContext(ctx, caller)
}

// TakeRead waits until no turn is taken, for a method that is read-only; ctx may end the wait, with
// its cause. EndRead wants the place that is returned.
func (m *Machine) TakeRead(ctx context.Context, method *Method) (place int, err error) {
	return m.app.turns.read(ctx, &method.Name)
}

// EndRead ends a read.
func (m *Machine) EndRead(place int) { m.app.turns.endRead(place) }

// Read executes a read-only method, between TakeRead and EndRead: it sees all up to seen, at that
// time. Its context ends as rpc does. What it says is said then, and isn't logged.
func (m *Machine) Read(rpc context.Context, i *Invocation, seen orderstate.OrderInfo, said *Reply) (value any) {
	said.OrderNum = seen.OrderNum
	t := turn.NewRead(i.Method.Name, seen)
	if m.outside.outcomes != nil {
		t.Group = m.outside.outcomes.Group()
	}
	return m.app.call(WithCaller(t.ReadContext(rpc), i.Caller), t, said, i)
}

// AtOnce and atOnceFor bound the turns that a backup takes together: who wants to be between them
// waits so long, or for one handler.
const (
	AtOnce    = 32
	atOnceFor = 10 * time.Millisecond
)

// Replay executes entries of messageOrder, one after the other, in one turn: a backup's, or those
// that a takeover executes before its gate opens. It takes them off, and hands them to executed, at
// the turn's end: not all when they take long, at least one though; and when ctx, or a handler the
// goroutine, ends.
func (m *Machine) Replay(ctx context.Context, turns *[]Entry, executed func([]Entry)) {
	if m.app.turns.take(ctx) != nil {
		return
	}
	r, began := &replayState{turns: turns, over: func(done []Entry) { m.finishReplay(done, executed) }}, m.app.clock()
	m.outside.replay = r
	defer func() {
		m.outside.replay = nil
		m.turnTime.Add(m.outside.worked(m.app.clock() - began))
		for r.n < len(*turns) && (*turns)[r.n].taken { // a snapshot that is taken next has it in the state
			r.n++
		}
		r.tells(r.n)
		if r.n > 0 && (*turns)[r.n-1].Kind == orderstate.Mark {
			m.streams.marked()
		}
		*turns = slices.Delete(*turns, 0, r.n)
		m.app.turns.end()
	}()
	for r.n < len(*turns) && ctx.Err() == nil {
		t := &(*turns)[r.n]
		r.n++
		if t.Kind == orderstate.Outcome { // the turn before has taken it
			continue
		}
		r.present = r.n - 1
		if t.Kind != orderstate.Request {
			m.executeControl(t.OrderInfo)
			m.endTurn(t.OrderNum, m.app.turns.method.Load())
			if t.Kind == orderstate.Mark {
				break
			}
			continue
		}
		m.replay(t)
		if m.app.clock()-began >= atOnceFor {
			break
		}
	}
}

// finishReplay ends turns of a replay, whose replies are logged then.
func (m *Machine) finishReplay(done []Entry, executed func([]Entry)) {
	m.replies.do(done)
	m.executed.Store(uint64(done[len(done)-1].OrderNum))
	executed(done)
	if test := m.app.test.Heard; test != nil {
		for _, t := range done {
			if t.Kind != orderstate.Outcome {
				test(rehearsed{append([]Entry{{Ordered: t.Ordered, Logged: t.Logged}}, t.learnt...), m.secret})
			}
		}
	}
}

// executeControl does what an entry does that is no request.
func (m *Machine) executeControl(o orderstate.OrderInfo) {
	m.outside.timers.by = 0
	m.Digests.output.aborted = o.Kind != orderstate.Timer
	m.streams.own(o, m.secret)
	if o.Kind == orderstate.Timer {
		ok := m.outside.timers.fires(o, func(method *Method, timer *pb.Timer) error {
			if !m.admitTimer(timer) {
				return nil
			}
			said := new(Reply)
			defer m.Digests.replies(said)
			m.take(method, nil, o, said, &replaying{method, timer.GetMessage()})
			return said.Err()
		})
		if !ok {
			m.Digests.asks(1) // this replica differs, and is told so
			m.Digests.output.defect = "this replica does not have the timer or its method"
		}
	}
	m.streams.settles()
}

// replaying is a call of a method's handler with a message of the log.
type replaying struct {
	method  *Method
	payload []byte
}

func (r *replaying) run(ctx context.Context) (any, error) {
	return r.method.Through(ctx, r.payload, r.method.inTurn)
}

func (m *Machine) replay(t *Entry) {
	body := t.Logged.Body.(*Body)
	name := &body.Method
	defer func() { // however a handler ends
		m.streams.guard.Leave()
		m.Digests.replies(t.said)
		m.endTurn(t.OrderNum, name)
	}()
	var method *Method
	if *name != "" {
		method = m.app.methods[*name]
	}
	if *name == "" || method != nil && method.IsStreaming() {
		t.said = body.said(t.OrderNum)
		m.streams.place.Take(t.OrderInfo, m.secret)
		if st := m.replayInput(method, t.OrderInfo, body.Payload); st != nil {
			name = st.method()
		}
		m.streams.settles()
		return
	}
	t.said = new(Reply)
	if !m.admitCall(t.OrderInfo, body.Method) {
		t.said.OrderNum = t.OrderNum
		t.said.fails(errSkipped)
		m.Digests.output.aborted = true
		return
	}
	if method == nil { // the primary has executed it, so this replica runs another version of the service
		m.app.log.Error("an ordered message of an unknown method: is this another version of the service?", "method",
			body.Method, "orderNum", t.OrderNum)
		m.Digests.output.defect = "this release does not have the method"
		t.said.OrderNum = t.OrderNum
		t.said.fails(status.Error(codes.Unimplemented, "unknown method "+body.Method))
		return
	}
	caller, message, err := wire.CutMetadata(body.Payload)
	if err != nil { // the primary had refused it
		message = body.Payload
	}
	m.take(method, caller, t.OrderInfo, t.said, &replaying{method, message})
}

// Await returns the reply to a request that is executed, or being executed; at is its place, 0 if
// that isn't known. It returns nil if ctx ends before, or the machine is closed.
func (m *Machine) Await(ctx context.Context, id orderstate.MessageID, at orderstate.OrderNum) *Reply {
	if at > 0 && m.Executed() >= at {
		said, _ := m.replies.get(id, true)
		return said
	}
	return m.replies.await(ctx, id)
}

// Declared drops the replies that a session's source doesn't ask for again: those up to upTo, and
// those whose bits are set in above, of which the first is of upTo+1.
func (m *Machine) Declared(s orderstate.Session, upTo orderstate.SeqNum, above []byte) {
	m.replies.declared(s, upTo, above)
}

// Beyond says whether more bytes of a session's replies are kept than its share (budget.Share).
func (m *Machine) Beyond(s orderstate.Session) bool { return m.replies.beyond(s) }

// AwaitShare waits until a session isn't Beyond, or the machine is closed. If ctx ends before, it
// says false, and how many bytes of replies are kept for the session.
func (m *Machine) AwaitShare(ctx context.Context, s orderstate.Session) (own int, within bool) {
	return m.replies.awaitShare(ctx, s)
}
