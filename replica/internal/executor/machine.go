package executor

import (
	"context"
	"maps"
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

// Machine is the replicated state machine of one incarnation. It is safe for concurrent use, but
// some methods require the caller to hold the turn.
type Machine struct {
	Digests   *Digests     // constant
	Checksums *ChecksumLog // constant
	Verify    func(Result) // called in the turn of each replayed entry; set before the first turn

	app      *App
	secret   []byte // the group secret; set before the first turn
	effects  *effectRunner
	executed atomic.Uint64
	turnTime atomic.Int64 // total execution time in nanoseconds
	replies  *replyLog
	streams  *streams
	origin   ProtocolState       // set by Import
	reported orderstate.OrderNum // the last entry whose checksum was computed; guarded by the turn

	restoreTime atomic.Int64 // nanoseconds
}

// New returns a machine that has executed nothing. It charges its buffers to memory.
func New(app *App, memory *budget.Budget) *Machine {
	d := new(Digests)
	effects := newEffectRunner(app, d, &memory.Timers)
	m := &Machine{Digests: d, Checksums: &effects.checksums, app: app, effects: effects, replies: newReplyLog(memory),
		streams: newStreams(app, d, effects, &memory.Streams)}
	m.streams.beforeRun = m.admitCleanup
	return m
}

// NextTimer returns when the earliest timer is due, in Unix microseconds.
func (m *Machine) NextTimer() int64 { return m.effects.timers.next.Load() }

// FirstTimer returns the number of the earliest timer, or 0. The caller must hold the turn.
func (m *Machine) FirstTimer() orderstate.SeqNum {
	if ts := &m.effects.timers; len(ts.all) > 0 {
		return orderstate.SeqNum(ts.all[0].GetNumber())
	}
	return 0
}

// SetEffectLog sets the log for side effect results. It must be called before the first turn.
func (m *Machine) SetEffectLog(o EffectLog) { m.effects.log = o }

// AnnouncePrimary notifies the groups that this one has called of the new primary, so that their
// own takeovers do not wait for the old one. It acquires the turn.
func (m *Machine) AnnouncePrimary(ctx context.Context) {
	if m.AcquireTurn(ctx) == nil {
		m.effects.announce()
		m.ReleaseTurn()
	}
}

// Bootstrap sets the secret of a new group, which starts from the service's current state.
func (m *Machine) Bootstrap(secret []byte) { m.secret = secret }

// Close unblocks all callers of AwaitReply and AwaitQuota.
func (m *Machine) Close() { m.replies.close() }

// Executed returns the last entry that the state and the reply log include.
func (m *Machine) Executed() orderstate.OrderNum { return orderstate.OrderNum(m.executed.Load()) }

// TurnTime returns the total time spent executing handlers.
func (m *Machine) TurnTime() time.Duration { return time.Duration(m.turnTime.Load()) }

// AcquireTurn waits for exclusive access to the state, or until ctx is done. Turns are granted in
// order of arrival (¶42).
func (m *Machine) AcquireTurn(ctx context.Context) error { return m.app.turns.acquire(ctx) }

// ReleaseTurn ends the current turn.
func (m *Machine) ReleaseTurn() { m.app.turns.release() }

// ApplyControl applies a control entry, such as the opening or expiry of a session. User code that
// the entry triggers runs later, in FinishControl. The caller must hold the turn.
func (m *Machine) ApplyControl(o orderstate.OrderInfo) {
	m.streams.controls = append(m.streams.controls, o)
	m.replies.applyControl(o)
	m.executed.Store(uint64(o.OrderNum))
}

// Invocation is a unary call as it leaves the server's interceptor chain.
type Invocation struct {
	Method  *Method
	Caller  metadata.MD // the incoming metadata that is visible to the handler
	Req     any
	Handler grpc.UnaryHandler
}

func (i *Invocation) run(ctx context.Context) (any, error) {
	return i.Method.interceptor(ctx, i.Req, &i.Method.info, i.Handler)
}

// Execute runs a newly ordered request, fills in reply and logs it. It returns the handler's
// response, or nil on error. If the handler calls runtime.Goexit, the reply is still logged but
// Execute does not return. The caller must hold the turn.
func (m *Machine) Execute(
	i *Invocation, o orderstate.OrderInfo, answeredUpTo orderstate.SeqNum, reply *Reply,
) (value any) {
	defer m.finishRequest(i.Method, o, answeredUpTo, reply, m.app.clock())
	return m.runUnary(i.Method, i.Caller, o, reply, i)
}

// finishRequest records the digest and reply of a newly ordered message and marks it executed.
func (m *Machine) finishRequest(
	method *Method, o orderstate.OrderInfo, answeredUpTo orderstate.SeqNum, reply *Reply, began time.Duration,
) {
	m.turnTime.Add(m.effects.excludeWait(m.app.clock() - began))
	m.Digests.addReply(reply)
	m.endTurn(o.OrderNum, &method.Name)
	m.replies.log(o.Message(), answeredUpTo, reply)
	m.executed.Store(uint64(max(o.OrderNum, m.effects.last)))
}

// runUnary runs a unary handler, its coroutines, and the streaming handlers that it unblocks.
func (m *Machine) runUnary(
	method *Method, caller metadata.MD, o orderstate.OrderInfo, reply *Reply, w handlerCall,
) (value any) {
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
		reply.OrderNum = max(o.OrderNum, m.effects.last) // the reply also depends on the effect results
	}()
	value = m.app.call(WithCaller(t.Context(), caller), t, reply, w)
	if msg, ok := value.(proto.Message); ok {
		reply.canonical = wire.Canonical(msg, reply.Payload)
	}
	return value
}

// WithCaller attaches caller to ctx as incoming metadata.
func WithCaller(ctx context.Context, caller metadata.MD) context.Context {
	if len(caller) == 0 {
		return ctx
	}
	if md, ok := metadata.FromIncomingContext(ctx); ok { // a read-only handler also sees the RPC's
		maps.Copy(md, caller)
		caller = md
	}
	return metadata.NewIncomingContext(ctx, caller)
}

// AcquireRead waits for shared access to the state, or until ctx is done. The caller must pass slot
// to ReleaseRead.
func (m *Machine) AcquireRead(ctx context.Context, method *Method) (slot int, err error) {
	return m.app.turns.acquireRead(ctx, &method.Name)
}

// ReleaseRead ends the access granted by AcquireRead.
func (m *Machine) ReleaseRead(slot int) { m.app.turns.releaseRead(slot) }

// Read runs a read-only method between AcquireRead and ReleaseRead. seen supplies the last visible
// entry and the time. The handler's context is canceled with rpc. reply is filled in, but not
// logged.
func (m *Machine) Read(rpc context.Context, i *Invocation, seen orderstate.OrderInfo, reply *Reply) (value any) {
	reply.OrderNum = seen.OrderNum
	t := turn.NewRead(i.Method.Name, seen)
	if m.effects.log != nil {
		t.Group = m.effects.log.Group()
	}
	return m.app.call(WithCaller(t.ReadContext(rpc), i.Caller), t, reply, i)
}

// MaxBatch and maxBatchTime limit how many entries a backup replays, and for how long, before it
// releases the turn (the state lock). Others wait at most maxBatchTime plus one handler's run time.
const (
	MaxBatch     = 32
	maxBatchTime = 10 * time.Millisecond
)

// Replay acquires the turn and executes a batch of log entries, on a backup or during a takeover.
// It removes the completed entries from *turns and passes them to executed. It stops early after
// maxBatchTime, at a checkpoint barrier, when ctx is done, or if a handler calls runtime.Goexit.
func (m *Machine) Replay(ctx context.Context, turns *[]Entry, executed func([]Entry)) {
	if m.app.turns.acquire(ctx) != nil {
		return
	}
	r, began := &replayState{turns: turns, onDone: func(done []Entry) { m.finishReplay(done, executed) }}, m.app.clock()
	m.effects.replay = r
	defer func() {
		m.effects.replay = nil
		m.turnTime.Add(m.effects.excludeWait(m.app.clock() - began))
		for r.n < len(*turns) && (*turns)[r.n].consumed { // count the effect results that handlers used as executed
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
		if t.Kind == orderstate.EffectResult { // consumed by an earlier entry's handler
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

// finishReplay logs the replies of replayed entries and marks them executed.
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

// executeControl executes an entry other than a request, and any user code that it triggers.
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
			m.Digests.addEffect(1) // force a digest mismatch
			m.Digests.output.defect = "this replica does not have the timer or its method"
		}
	}
	m.streams.runHandlers()
}

// replayedCall invokes a handler with a request from the log.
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
	defer func() { // also runs after runtime.Goexit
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
	if method == nil { // the primary runs a different version of the service
		m.app.log.Error("log entry calls an unknown method; check the service version", "method",
			body.Method, "order_num", t.OrderNum)
		m.Digests.output.defect = "this release does not have the method"
		t.reply.OrderNum = t.OrderNum
		t.reply.setError(status.Error(codes.Unimplemented, "unknown method "+body.Method))
		return
	}
	caller, message, err := wire.SplitMetadata(body.Payload)
	if err != nil { // the primary rejects such requests
		message = body.Payload
	}
	m.runUnary(method, caller, t.OrderInfo, t.reply, &replayedCall{method, message})
}

// AwaitReply returns the reply to a request that is running or has run. at is its order number, or
// 0 if unknown. AwaitReply returns nil if ctx is done or the machine is closed first.
func (m *Machine) AwaitReply(ctx context.Context, id orderstate.MessageID, at orderstate.OrderNum) *Reply {
	if at > 0 && m.Executed() >= at {
		reply, _ := m.replies.get(id, true)
		return reply
	}
	return m.replies.await(ctx, id)
}

// DiscardReplies drops the replies that the client will not request again: those up to upTo, and
// upTo+1+i for each bit i set in above.
func (m *Machine) DiscardReplies(s orderstate.Session, upTo orderstate.SeqNum, above []byte) {
	m.replies.discard(s, upTo, above)
}

// OverQuota reports whether a session's retained replies exceed budget.ReplyQuota.
func (m *Machine) OverQuota(s orderstate.Session) bool { return m.replies.overQuota(s) }

// AwaitQuota waits until a session is within its quota or the machine is closed. If ctx is done
// first, it returns the session's usage in bytes and false.
func (m *Machine) AwaitQuota(ctx context.Context, s orderstate.Session) (used int, within bool) {
	return m.replies.awaitQuota(ctx, s)
}
