package executor

import (
	"context"
	"math"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

// Stream is a replicated streaming call. Every replica runs its handler and has the same stream
// state at the same log entry. Only the primary attaches a Sender to transmit the output.
//
// All mutable fields except out and abandoned are guarded by the turn.
type Stream struct {
	ID     orderstate.MessageID // of the message that opened the stream
	Method *Method

	runtime  *streamRuntime
	openedAt orderstate.OrderNum
	caller   metadata.MD // the incoming metadata that is visible to the handler
	turn     *turn.Turn
	ctx      context.Context
	cancel   context.CancelCauseFunc

	memory    *admission.Holding // constant after streams.put
	abandoned bool               // its client no longer lists it as open; guarded by streams.mu

	in         inbox
	request    []queued // the single request of a server-streaming call, retained for checkpoints
	out        sendQueue
	dirty      bool         // the Sender must be woken at the end of the turn
	refused    bool         // the state quota has dropped writes of the handler
	abortErr   error        // a status error, set once the call is aborted or has ended
	coroutines []*coroutine // may include finished ones
	writers    []*coroutine // blocked in Send
	resume     resumeState
	unresumed  *unresumed // nil unless the stream was restored without its handler; constant

	cleaning bool // Guard.Enter has already decided whether the aborted handler may resume to clean up

	resumes   uint64              // the number of Resume entries in which the handler has run
	resumedAt orderstate.OrderNum // the last of them on this replica
}

// resumeState is used to resume a handler from a checkpoint.
type resumeState struct {
	state          proto.Message // passed to understudy.StreamState; nil if the handler is not resumable
	restored       []byte        // the checkpoint's value for state
	restoredType   string        // the message type of restored
	mismatchedType string        // the type of state, if restored cannot be decoded into it
	active         bool          // the handler is returning to the point where it was blocked
	deviated       bool          // while active, it wrote, set a timer or tried an effect
	size           int           // of state, as charged
	untilMeasured  int           // the bytes of input after which chargeState measures state again
	pastCondition  bool          // its main coroutine was blocked on something other than a condition
}

// streamRuntime is the environment that the streaming handlers of one key share, or all of those
// without a key.
type streamRuntime struct {
	scheduler
	hasTables bool                 // constant
	key       string               // constant; empty for the streams without a key
	owned     *slot.Share          // see limitToSlots
	handlers  map[*Stream]struct{} // that have not returned
	m         *Machine
	app       *App
	current   *Turn         // the turn that runs the handlers, or idle
	idle      *Turn         // stands in while handlers run without a log entry, as during a restore
	out       stepOutput    // of the current step, in a service without tables
	position  turn.Position // of the current turn
	dirty     []*Stream     // streams with new output or progress
	draining  bool          // the state is being discarded, so side effects are rejected

	unresumed []*Stream // restored without their handlers; some may have ended

	alarm    *time.Timer  // calls handleAlarm; runs only at the primary
	timeout  atomic.Int64 // the deadline for which alarm is set, or 0; see NextTimeout
	polling  atomic.Bool  // runHandlers is running, and will notice any change
	resuming atomic.Bool  // handleAlarm is waiting for the turn
}

// newStreamRuntime returns an idle runtime for a service without tables. streams.runtimeFor adapts
// it to a key of the tables.
func newStreamRuntime(m *Machine) *streamRuntime {
	rt := &streamRuntime{m: m, app: m.app, idle: m.newTurn(scopeNone), scheduler: scheduler{
		turns: &m.app.turns, trackIDs: m.app.hooks.OnUnmanagedGoroutine != nil,
	}}
	rt.handlers = map[*Stream]struct{}{}
	rt.idle.out = &rt.out
	rt.current = rt.idle
	rt.afterLateExit = rt.runHandlers

	// The alarm stays stopped until a handler needs a Resume entry.
	rt.alarm = time.AfterFunc(math.MaxInt64, rt.handleAlarm)
	rt.alarm.Stop()

	// Let the Guard skip a handler that has crashed the replicas, and note for the step's checksum
	// that a streaming handler has run.
	rt.beforeRun = func(c *coroutine) {
		rt.current.admitResume(c)
		rt.current.admitCleanup(c)
		if st, ok := c.owner.(*Stream); ok && st.unresumed == nil {
			rt.current.out.ranStream = true
		}
	}
	rt.afterRun = func(c *coroutine) {
		chargeState(c)
		rt.current.finishPending()
	}
	return rt
}

func (rt *streamRuntime) isIdle() bool { return rt.current == rt.idle }

// keys returns the keys that the turns of rt lock, or nil for all.
func (rt *streamRuntime) keys() []string {
	if rt.key == "" {
		return nil
	}
	return []string{rt.key}
}

// runHandlers runs all runnable handlers, then wakes the Sender of each stream that has changed.
func (rt *streamRuntime) runHandlers() {
	returned := false
	defer func() {
		if !returned { // a condition called runtime.Goexit, which fails only its own call
			rt.runHandlers()
		}
	}()

	rt.polling.Store(true)
	rt.runAll()
	returned = true
	rt.polling.Store(false)

	// A handler in understudy.Wait can continue only in a turn, which the primary provides with a
	// Resume entry. If the state quota has limited this turn to the handlers of one method, the
	// others may need that entry at once. Otherwise only the next timeout needs one.
	if rt.runsOneMethod() && len(rt.waiting) > 0 {
		rt.resumeAfter(0)
	} else {
		rt.setAlarm(func() int64 { return rt.m.log.Now() })
	}

	// Tell the crash guard that the handlers have stopped. A turn does that when it ends, but in an
	// idle runtime they have run without one.
	if rt.isIdle() {
		rt.current.leaveExecutions()
	}

	for i, st := range rt.dirty {
		st.dirty = false
		rt.dirty[i] = nil
		if s := st.out.currentSender(); s != nil {
			s.Wake()
		}
	}
	rt.dirty = rt.dirty[:0]
}

// Caller returns the metadata that was embedded in the opening message. It is constant.
func (st *Stream) Caller() metadata.MD { return st.caller }

// Request returns the encoded request of a server-streaming call. It is constant.
func (st *Stream) Request() []byte {
	if len(st.request) == 0 {
		return nil
	}
	return st.request[0].message
}

func (st *Stream) method() *string { return &st.Method.Name }
func (st *Stream) isAborted() bool { return st.abortErr != nil }

// isRunning reports whether st exists and its handler has not returned. It needs no turn.
func (st *Stream) isRunning() bool { return st != nil && !st.out.hasEnded() }

// HasEnded reports whether st exists and its handler has returned. It needs no turn.
func (st *Stream) HasEnded() bool { return st != nil && st.out.hasEnded() }

// markDirty schedules a wake-up of the stream's Sender.
func (st *Stream) markDirty() {
	if !st.dirty {
		st.dirty = true
		st.runtime.dirty = append(st.runtime.dirty, st)
	}
}

// handleInput applies a logged input to an open stream, on every replica. It queues the message and
// wakes the handler. A protocol violation aborts the call.
func (st *Stream) handleInput(in *wire.Input, o orderstate.OrderInfo, message []byte) {
	// Every input also acknowledges outputs, which frees space in the flow control window. Once the
	// handler has returned, nothing else may change, because the turn may no longer lock the
	// stream's key.
	wasOverfull := st.out.isOverfull()
	inSequence, freed := st.out.recordInput(in, o.OrderNum)
	if !st.isRunning() {
		return
	}

	// The new space unblocks Send. The answer to a received message may overfill the window, and
	// the handler's next Recv then blocks in place of that Send, so unblock it too.
	if freed {
		st.runtime.wake(st.writers...)
		st.writers = nil
	}
	if freed && wasOverfull {
		st.wakeReader()
	}

	switch {
	case st.abortErr != nil || st.unresumed != nil:
		// The call was aborted, or its handler could not be restored from a checkpoint. Nobody will
		// receive the input, so discard it.
	case !inSequence:
		st.abort(errBadSequence)
	case in.Type == pb.StreamMessageType_STREAM_MESSAGE_TYPE_CREDIT:
		// A credit only acknowledges outputs, so it is valid even after CloseSend.
	case st.in.closed:
		st.abort(errSendAfterClose)
	case in.Type == pb.StreamMessageType_STREAM_MESSAGE_TYPE_CLOSE:
		st.in.closed = true
		st.wakeReader()
	case st.in.window.IsFull():
		// A client that ignores flow control could otherwise fill the memory of every replica.
		st.abort(ErrWindowExceeded)
	case disabled(ruleQueue) && st.in.reader == nil: // only in mutation tests: drop the message
	default:
		st.in.put(in.Number, message)
		st.wakeReader()
	}
}

// ErrWindowExceeded ends a call whose client has sent a message although its window was full.
var ErrWindowExceeded = status.Error(codes.ResourceExhausted,
	"understudy: client exceeded the stream's flow control window")

var (
	errBadSequence = status.Error(codes.InvalidArgument,
		"understudy: client skipped a stream message or acknowledged one that was never sent")
	errSendAfterClose = status.Error(codes.InvalidArgument, "understudy: client sent a message after CloseSend")
	errStreamEnded    = status.Error(codes.Unavailable, "understudy: the streaming call has ended")
)

// wakeReader wakes the coroutine that is blocked in Recv, if any.
func (st *Stream) wakeReader() {
	if c := st.in.reader; c != nil {
		st.in.reader = nil
		st.runtime.wake(c)
	}
}

// abort fails the call. The handler's blocked and future stream operations return cause, and the
// client receives cause regardless of the handler's return value. Only the first cause counts. An
// unresumed stream is one that was restored from a checkpoint without its handler.
func (st *Stream) abort(cause error) {
	if st.abortErr != nil {
		return
	}
	st.abortErr = cause
	st.cancel(cause)
	st.wakeReader()
	st.runtime.wake(st.writers...)
	st.writers = nil
	st.in.close()

	if st.unresumed != nil && len(st.coroutines) == 0 { // no handler would return and end the call
		end := func(bool) { handler{st}.finish(cause) }
		st.coroutines = append(st.coroutines, st.runtime.spawn(st, func() {}, end))
	}
}

// newOutput returns an empty Output attributed to the current entry.
//
// The output is marked as OtherSession unless the stream's own client has sent that entry. Only the
// sender receives the backups' acknowledgements (the cross-session output rule).
func (st *Stream) newOutput() Output {
	pos := &st.runtime.position
	t := st.runtime.current
	return Output{OrderNum: max(pos.OrderNum(), t.step.orderNum),
		OtherSession: pos.Session() != st.ID.Session || t.entry.Kind == orderstate.Resume}
}

// flushHeader emits the header, at most once. An empty header is omitted unless force is set.
func (st *Stream) flushHeader(force bool) {
	if st.out.isHeaderSent() {
		return
	}
	header, _ := st.turn.Metadata()
	st.out.putHeader(header, force, st.newOutput())
}

// Attach makes s the stream's sender and returns the previous one, if any. It returns false if a
// sender with a higher number has already attached.
func (st *Stream) Attach(s Sender, number uint64) (previous Sender, ok bool) {
	return st.out.attach(s, number)
}

// Detach removes s if it is still the stream's sender.
func (st *Stream) Detach(s Sender) { st.out.detach(s) }

// Next returns the output that follows number after, or a progress report if there is none. It
// returns false if to is no longer the stream's sender.
func (st *Stream) Next(to Sender, after uint64) (o Output, attached bool) {
	return st.out.next(to, after)
}

// HasInput reports whether the client's message with this number has been ordered and executed.
func (st *Stream) HasInput(number uint64) bool {
	st.out.mu.Lock()
	defer st.out.mu.Unlock()
	return number <= st.out.Inputs
}
