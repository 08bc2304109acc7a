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
	effects  *effectRunner
	executed atomic.Uint64
	turnTime atomic.Int64 // of all turns that executed a method
	replies  *replyLog
	streams  *streams
	origin   ProtocolState       // set by Import
	reported orderstate.OrderNum // the last entry whose checksum was computed; guarded by the turn
}

// New returns a machine that has executed nothing, and counts in memory what it keeps for clients.
func New(app *App, memory *budget.Budget) *Machine {
	d := new(Digests)
	effects := newEffectRunner(app, d, &memory.Timers)
	m := &Machine{Digests: d, Checksums: &effects.checksums, app: app, effects: effects, replies: newReplyLog(memory),
		streams: newStreams(app, d, effects, &memory.Streams)}
	m.streams.beforeRun = m.admitCleanup
	return m
}

// NextTimer is when the next of a machine's timers runs out, in microseconds since 1970.
func (m *Machine) NextTimer() int64 { return m.effects.timers.next.Load() }

// FirstTimer names the next of a machine's timers; 0: there is none. In a turn.
func (m *Machine) FirstTimer() orderstate.SeqNum {
	if ts := &m.effects.timers; len(ts.all) > 0 {
		return orderstate.SeqNum(ts.all[0].GetNumber())
	}
	return 0
}

// SetOutcomes gives a machine what it has outcomes from, before its first turn.
func (m *Machine) SetEffectLog(o EffectLog) { m.effects.log = o }

// AnnouncePrimary lets the groups that this one has called hear this replica, which leads now: else they may
// wait for the former one (R12.2). It waits for a turn.
func (m *Machine) AnnouncePrimary(ctx context.Context) {
	if m.AcquireTurn(ctx) == nil {
		m.effects.announce()
		m.ReleaseTurn()
	}
}

// Begin gives it its group's secret, for a group that begins with the state as it is.
func (m *Machine) Bootstrap(secret []byte) { m.secret = secret }

// Close ends whatever waits for replies: there will be no more.
func (m *Machine) Close() { m.replies.close() }

// Executed is how far the order is executed: everything up to here is in the state, and what it has
// said in the reply log.
func (m *Machine) Executed() orderstate.OrderNum { return orderstate.OrderNum(m.executed.Load()) }

// TurnTime is how long the turns have taken, all together, that have executed a method.
func (m *Machine) TurnTime() time.Duration { return time.Duration(m.turnTime.Load()) }

// Take waits for a turn; ctx may end the wait, with its cause. Turns are taken in the order of
// reception (¶42).
func (m *Machine) AcquireTurn(ctx context.Context) error { return m.app.turns.acquire(ctx) }

// End ends a turn.
func (m *Machine) ReleaseTurn() { m.app.turns.release() }

// Own does the turn of an entry of the group's own: a session's opening, or its end. It runs no
// user code; Settle does, afterwards. In a turn.
func (m *Machine) ApplyControl(o orderstate.OrderInfo) {
	m.streams.controls = append(m.streams.controls, o)
	m.replies.applyControl(o)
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
	return i.Method.interceptor(ctx, i.Req, &i.Method.info, i.Handler)
}

// Execute executes a request that was just ordered, and logs what it says, which is said then;
// however the handler ends: one that ends the goroutine does so, and Execute doesn't return. The
// value is what the handler has returned, nil with an error. In a turn.
func (m *Machine) Execute(
	i *Invocation, o orderstate.OrderInfo, answeredUpTo orderstate.SeqNum, reply *Reply,
) (value any) {
	defer m.finishRequest(i.Method, o, answeredUpTo, reply, m.app.clock())
	return m.runUnary(i.Method, i.Caller, o, reply, i)
}

// log ends the turn of a message that was just ordered.
func (m *Machine) finishRequest(
	method *Method, o orderstate.OrderInfo, answeredUpTo orderstate.SeqNum, reply *Reply, began time.Duration,
) {
	m.turnTime.Add(m.effects.excludeWait(m.app.clock() - began))
	m.Digests.addReply(reply)
	m.endTurn(o.OrderNum, &method.Name)
	m.replies.log(o.Message(), answeredUpTo, reply)
	m.executed.Store(uint64(max(o.OrderNum, m.effects.last)))
}

// take takes a method's turn.
func (m *Machine) runUnary(method *Method, caller metadata.MD, o orderstate.OrderInfo, reply *Reply, w handlerCall) (value any) {
	reply.OrderNum = o.OrderNum
	m.app.turns.setExecuting(&method.Name)
	t := turn.New(method.Name, o, m.secret)
	t.Effects = m.effects
	defer m.streams.runWaiters(t)
	defer func() {
		if err := m.effects.awaitSpawned(t); err != nil {
			reply.setError(err)
			value = nil
		}
		t.End()
		reply.OrderNum = max(o.OrderNum, m.effects.last) // its source is to know of what it depends on
	}()
	value = m.app.call(WithCaller(t.Context(), caller), t, reply, w)
	if msg, ok := value.(proto.Message); ok {
		reply.canonical = wire.Canonical(msg, reply.Payload)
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
func (m *Machine) AcquireRead(ctx context.Context, method *Method) (slot int, err error) {
	return m.app.turns.acquireRead(ctx, &method.Name)
}

// EndRead ends a read.
func (m *Machine) ReleaseRead(slot int) { m.app.turns.releaseRead(slot) }

// Read executes a read-only method, between TakeRead and EndRead: it sees all up to seen, at that
// time. Its context ends as rpc does. What it says is said then, and isn't logged.
func (m *Machine) Read(rpc context.Context, i *Invocation, seen orderstate.OrderInfo, reply *Reply) (value any) {
	reply.OrderNum = seen.OrderNum
	t := turn.NewRead(i.Method.Name, seen)
	if m.effects.log != nil {
		t.Group = m.effects.log.Group()
	}
	return m.app.call(WithCaller(t.ReadContext(rpc), i.Caller), t, reply, i)
}

// AtOnce and atOnceFor bound the turns that a backup takes together: who wants to be between them
// waits so long, or for one handler.
const (
	MaxBatch     = 32
	maxBatchTime = 10 * time.Millisecond
)

// Replay executes entries of messageOrder, one after the other, in one turn: a backup's, or those
// that a takeover executes before its gate opens. It takes them off, and hands them to executed, at
// the turn's end: not all when they take long, at least one though; and when ctx, or a handler the
// goroutine, ends.
func (m *Machine) Replay(ctx context.Context, turns *[]Entry, executed func([]Entry)) {
	if m.app.turns.acquire(ctx) != nil {
		return
	}
	r, began := &replayState{turns: turns, onDone: func(done []Entry) { m.finishReplay(done, executed) }}, m.app.clock()
	m.effects.replay = r
	defer func() {
		m.effects.replay = nil
		m.turnTime.Add(m.effects.excludeWait(m.app.clock() - began))
		for r.n < len(*turns) && (*turns)[r.n].consumed { // a snapshot that is taken next has it in the state
			r.n++
		}
		r.reportDone(r.n)
		if r.n > 0 && (*turns)[r.n-1].Kind == orderstate.Barrier {
			m.streams.notifyBarrier()
		}
		*turns = slices.Delete(*turns, 0, r.n)
		m.app.turns.release()
	}()
	for r.n < len(*turns) && ctx.Err() == nil {
		t := &(*turns)[r.n]
		r.n++
		if t.Kind == orderstate.EffectResult { // the turn before has taken it
			continue
		}
		r.current = r.n - 1
		if t.Kind != orderstate.Request {
			m.executeControl(t.OrderInfo)
			m.endTurn(t.OrderNum, m.app.turns.method.Load())
			if t.Kind == orderstate.Barrier {
				break
			}
			continue
		}
		m.replay(t)
		if m.app.clock()-began >= maxBatchTime {
			break
		}
	}
}

// finishReplay ends turns of a replay, whose replies are logged then.
func (m *Machine) finishReplay(done []Entry, executed func([]Entry)) {
	m.replies.apply(done)
	m.executed.Store(uint64(done[len(done)-1].OrderNum))
	executed(done)
	if onTurn := m.app.hooks.OnTurn; onTurn != nil {
		for _, t := range done {
			if t.Kind != orderstate.EffectResult {
				onTurn(recordedTurn{append([]Entry{{Ordered: t.Ordered, Logged: t.Logged}}, t.results...), m.secret})
			}
		}
	}
}

// executeControl does what an entry does that is no request.
func (m *Machine) executeControl(o orderstate.OrderInfo) {
	m.effects.timers.firingSession = 0
	m.Digests.output.aborted = o.Kind != orderstate.Timer
	m.streams.applyControl(o, m.secret)
	if o.Kind == orderstate.Timer {
		ok := m.effects.timers.fire(o, func(method *Method, timer *pb.Timer) error {
			if !m.admitTimer(timer) {
				return nil
			}
			reply := new(Reply)
			defer m.Digests.addReply(reply)
			m.runUnary(method, nil, o, reply, &replayedCall{method, timer.GetMessage()})
			return reply.Err()
		})
		if !ok {
			m.Digests.addEffect(1) // this replica differs, and is told so
			m.Digests.output.defect = "this replica does not have the timer or its method"
		}
	}
	m.streams.runHandlers()
}

// replaying is a call of a method's handler with a message of the log.
type replayedCall struct {
	method  *Method
	payload []byte
}

func (r *replayedCall) run(ctx context.Context) (any, error) {
	return r.method.Invoke(ctx, r.payload, r.method.interceptor)
}

func (m *Machine) replay(t *Entry) {
	body := t.Logged.Body.(*Body)
	name := &body.Method
	defer func() { // however a handler ends
		m.streams.guard.Leave()
		m.Digests.addReply(t.reply)
		m.endTurn(t.OrderNum, name)
	}()
	var method *Method
	if *name != "" {
		method = m.app.methods[*name]
	}
	if *name == "" || method != nil && method.IsStreaming() {
		t.reply = body.streamReply(t.OrderNum)
		m.streams.position.Reset(t.OrderInfo, m.secret)
		if st := m.replayInput(method, t.OrderInfo, body.Payload); st != nil {
			name = st.method()
		}
		m.streams.runHandlers()
		return
	}
	t.reply = new(Reply)
	if !m.admitCall(t.OrderInfo, body.Method) {
		t.reply.OrderNum = t.OrderNum
		t.reply.setError(errSkipped)
		m.Digests.output.aborted = true
		return
	}
	if method == nil { // the primary has executed it, so this replica runs another version of the service
		m.app.log.Error("an ordered message of an unknown method: is this another version of the service?", "method",
			body.Method, "orderNum", t.OrderNum)
		m.Digests.output.defect = "this release does not have the method"
		t.reply.OrderNum = t.OrderNum
		t.reply.setError(status.Error(codes.Unimplemented, "unknown method "+body.Method))
		return
	}
	caller, message, err := wire.SplitMetadata(body.Payload)
	if err != nil { // the primary had refused it
		message = body.Payload
	}
	m.runUnary(method, caller, t.OrderInfo, t.reply, &replayedCall{method, message})
}

// Await returns the reply to a request that is executed, or being executed; at is its place, 0 if
// that isn't known. It returns nil if ctx ends before, or the machine is closed.
func (m *Machine) AwaitReply(ctx context.Context, id orderstate.MessageID, at orderstate.OrderNum) *Reply {
	if at > 0 && m.Executed() >= at {
		reply, _ := m.replies.get(id, true)
		return reply
	}
	return m.replies.await(ctx, id)
}

// Declared drops the replies that a session's source doesn't ask for again: those up to upTo, and
// those whose bits are set in above, of which the first is of upTo+1.
func (m *Machine) DiscardReplies(s orderstate.Session, upTo orderstate.SeqNum, above []byte) {
	m.replies.discard(s, upTo, above)
}

// Beyond says whether more bytes of a session's replies are kept than its share (budget.Share).
func (m *Machine) OverQuota(s orderstate.Session) bool { return m.replies.overQuota(s) }

// AwaitShare waits until a session isn't Beyond, or the machine is closed. If ctx ends before, it
// says false, and how many bytes of replies are kept for the session.
func (m *Machine) AwaitQuota(ctx context.Context, s orderstate.Session) (used int, within bool) {
	return m.replies.awaitQuota(ctx, s)
}
