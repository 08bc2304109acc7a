package executor

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Stream is a streaming call at this replica, with its handler. Every replica has one, in the same
// state at the same place of the order; at the primary, somebody sends what it says.
//
// All but what is in out belongs to who has the turn.
type Stream struct {
	ID     orderstate.MessageID // of its opening
	Method *Method

	runtime  *streamRuntime
	openedAt orderstate.OrderNum
	caller   metadata.MD // what the handler may read of it
	turn     *turn.Turn
	ctx      context.Context
	cancel   context.CancelCauseFunc

	in         inbox
	request    []queued // of a method without a client's stream: its only message, which is received first
	out        outbox
	dirty      bool         // who sends is to be woken at the turn's end
	abortErr   error        // a status: the handler is to end, or has
	coroutines []*coroutine // of the handler, those that are over among them
	writers    []*coroutine // that wait for the caller to take what was said
	resume     resumeState

	cleaning bool // the guard was consulted about the handler's cleanup
}

// reentry is what lets a replica that joins enter a handler again.
type resumeState struct {
	state          proto.Message // of understudy.Local; nil: the handler can't be entered again
	restored       []byte        // what local is to have
	restoredType   string        // the type that restored is of
	mismatchedType string        // the type of local, which is another one
	active         bool          // the handler goes to where it waited on another replica
	deviated       bool          // it has done more on its way
	pastCondition  bool          // the handler's own goroutine waited for something else than a condition
}

// stage is where the handlers of streaming calls run.
type streamRuntime struct {
	scheduler
	app      *App
	digests  *Digests
	effects  *effectRunner
	position turn.Position // the present turn's
	dirty    []*Stream     // that have something new to send
	draining bool          // the state is of no use any more, so nothing is done outside (S16)

	guard     Guard
	skippedAt int64 // the recorded time of the last turn that skipped a cleanup; 0 if none did
}

func newStreamRuntime(app *App, d *Digests, effects *effectRunner) *streamRuntime {
	rt := &streamRuntime{app: app, digests: d, effects: effects, guard: noGuard{}, scheduler: scheduler{
		turns: &app.turns, trackIDs: app.hooks.OnUnmanagedGoroutine != nil,
	}}
	rt.afterLateExit, effects.scheduler, rt.afterRun = rt.runHandlers, &rt.scheduler, effects.finishPending
	return rt
}

// settles lets the handlers go on, and wakes those who send what was said. It runs user code.
func (rt *streamRuntime) runHandlers() {
	rt.runAll()
	rt.guard.Leave()
	for i, st := range rt.dirty {
		st.dirty, rt.dirty[i] = false, nil
		if s := st.out.currentSender(); s != nil {
			s.Wake()
		}
	}
	rt.dirty = rt.dirty[:0]
}

func (st *Stream) method() *string { return &st.Method.Name }
func (st *Stream) isAborted() bool { return st.abortErr != nil }

// tells notes that there is something new to send.
func (st *Stream) markDirty() {
	if !st.dirty {
		st.dirty, st.runtime.dirty = true, append(st.runtime.dirty, st)
	}
}

// takes takes a message of the caller's, after the opening. What can't be of a source that keeps
// the protocol ends the call, at the same place on every replica.
func (st *Stream) handleInput(in *wire.Input, o orderstate.OrderInfo, message []byte) {
	ok, freed := st.out.recordInput(in, o.OrderNum)
	if freed {
		st.runtime.wake(st.writers...)
		st.writers = nil
	}
	switch {
	case st.abortErr != nil: // nobody receives it
	case !ok:
		st.abort(errBadSequence)
	case in.Type == pb.StreamMessageType_STREAM_MESSAGE_TYPE_CREDIT:
	case st.in.closed:
		st.abort(errSendAfterClose)
	case in.Type == pb.StreamMessageType_STREAM_MESSAGE_TYPE_CLOSE:
		st.in.closed = true
		st.wakeReader()
	case !st.in.fits(message):
		st.abort(errWindowExceeded)
	case disabled(ruleQueue) && st.in.reader == nil: // nobody waits for it
	default:
		st.in.put(in.Number, message)
		st.wakeReader()
	}
}

var (
	errBadSequence = status.Error(codes.InvalidArgument,
		"understudy: the caller has left out a message, or takes what was never sent")
	errSendAfterClose = status.Error(codes.InvalidArgument, "understudy: the caller has sent a message after its last")
	errWindowExceeded = status.Error(codes.ResourceExhausted,
		"understudy: the caller sends more than its window before the handler has received it")
	errSlowReader = status.Error(codes.ResourceExhausted,
		"understudy: the client doesn't take what others have sent it")
	errStreamEnded = status.Error(codes.Unavailable, "understudy: the streaming call has ended")
)

// arrived lets the coroutine go on that receives.
func (st *Stream) wakeReader() {
	if c := st.in.reader; c != nil {
		st.in.reader = nil
		st.runtime.wake(c)
	}
}

// breaks ends the call with an error, which its handler is told by whatever it waits for, or calls
// next, and its caller whatever the handler makes of that.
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
}

// says is an output of the present turn.
func (st *Stream) newOutput() Output {
	pos := &st.runtime.position
	return Output{OrderNum: max(pos.OrderNum(), st.runtime.effects.last), OtherSession: pos.Session() != st.ID.Session}
}

// heads says the header metadata that the handler has set, unless it was said.
func (st *Stream) flushHeader(force bool) {
	if st.out.isHeaderSent() {
		return
	}
	header, _ := st.turn.Metadata()
	st.out.putHeader(header, force, st.newOutput())
}

// Attach makes s the one who sends what the call says, and returns who did before; nil: nobody. It
// says false if one with a higher number has come before.
func (st *Stream) Attach(s Sender, number uint64) (previous Sender, ok bool) {
	return st.out.attach(s, number)
}

// Detach takes that back, unless another one sends by now.
func (st *Stream) Detach(s Sender) { st.out.detach(s) }

// Next is what the call says after an output, to who sends it; if that was all, how far the call
// has come. It says false to who doesn't send it any more.
func (st *Stream) Next(to Sender, after uint64) (o Output, attached bool) {
	return st.out.next(to, after)
}
