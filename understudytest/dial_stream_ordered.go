package understudytest

import (
	"cmp"
	"context"
	"iter"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
)

// unitScheduler runs the ordered handlers of a unit test as coroutines of the test's own calls, so
// their order does not depend on Go's scheduler. It is guarded by unit.running.
type unitScheduler struct {
	coroutines []*unitCoroutine
	current    *unitCoroutine
	progressed bool // a coroutine has started, or has passed a blocking operation
	position   turn.Position
}

type unitCoroutine struct {
	resume func() (struct{}, bool)
	yield  func(struct{}) bool
	done   bool
}

// runStreams commits what the test has written with its own context, and then runs the ordered
// handlers until all are blocked.
func (u *unit) runStreams() {
	u.running.Lock()
	defer u.running.Unlock()
	u.use(nil)

	s := &u.scheduler
	s.progressed = len(s.coroutines) > 0
	for s.progressed {
		s.progressed = false
		u.orderNum++
		s.position.Reset(orderstate.OrderInfo{OrderNum: u.orderNum, Time: u.nowUs.Load()}, u.secret)
		for _, c := range s.coroutines {
			s.current = c
			_, isBlocked := c.resume()
			c.done = !isBlocked
		}
		s.coroutines = slices.DeleteFunc(s.coroutines, func(c *unitCoroutine) bool { return c.done })
	}
}

// spawn adds a coroutine, which runStreams will start.
func (s *unitScheduler) spawn(f func()) *unitCoroutine {
	c := new(unitCoroutine)
	c.resume, _ = iter.Pull(func(yield func(struct{}) bool) { // f returns once its call is canceled
		c.yield = yield
		s.progressed = true
		f()
	})
	s.coroutines = append(s.coroutines, c)
	return c
}

// await blocks the current coroutine until isReady returns true.
func (s *unitScheduler) await(isReady func() bool) {
	for !isReady() {
		s.current.yield(struct{}{})
	}
	s.progressed = true
}

// unitWriter is the handler's end of an ordered unitStream, and its turn.Streaming and
// turn.Effects. It is guarded by unit.running.
type unitWriter struct {
	client     *unitStream
	unit       *unit
	id         uint64
	ctx        context.Context // its cause is the status with which the call was aborted
	abort      context.CancelCauseFunc
	headerSent bool
}

// startWriter runs an ordered handler until it blocks.
func (s *unitStream) startWriter(keys []string) {
	u := s.conn.unit
	h := &unitWriter{client: s, unit: u}
	s.env = turn.NewStreaming(s.name, &u.scheduler.position, h)
	s.env.Protocol = wire.Protocol
	s.env.Effects = h
	s.env.Tx = u.db.Begin(keys)
	h.ctx, h.abort = context.WithCancelCause(withCallers(s.conn.handlerContext(s.ctx, s.options, s.env), []*unit{u}))

	u.running.Lock()
	u.orderNum++
	h.id = uint64(u.orderNum)
	h.Go(h.serve)
	u.running.Unlock()

	context.AfterFunc(s.ctx, u.runStreams) // another stream may be waiting for the handler's cleanup
	u.t.Cleanup(func() {
		s.cancel()
		u.runStreams()
	})
	u.runStreams()
}

// serve runs the handler and ends the call.
func (h *unitWriter) serve() {
	err := h.client.serve(h)
	if err != nil && !h.isAborted() { // the cleanup of an aborted handler commits
		h.client.env.Tx.TakeWrites()
	}
	h.commit()
	h.end(err)
}

// end sends the call's status, and unblocks its other coroutines.
func (h *unitWriter) end(err error) {
	h.client.responses.end(cmp.Or(context.Cause(h.ctx), err))
	h.abort(status.Error(codes.Unavailable, "understudy: the streaming call has ended"))
}

func (h *unitWriter) isAborted() bool { return h.ctx.Err() != nil }

// commit applies the handler's writes. It aborts the call after an invalid table operation, or if
// the client has canceled it.
func (h *unitWriter) commit() {
	tx := h.client.env.Tx
	if err := cmp.Or(tx.Err(), h.unit.db.Apply(tx.TakeWrites()), h.client.ctx.Err()); err != nil {
		h.abort(toStatus(err))
	}
}

// await commits, and blocks until isReady returns true. It fails if the call is aborted.
func (h *unitWriter) await(isReady func() bool) error {
	h.commit()
	h.unit.scheduler.await(func() bool {
		ready := isReady()
		h.commit()
		return ready || h.isAborted()
	})
	return context.Cause(h.ctx)
}

// Context implements grpc.ServerStream.
func (h *unitWriter) Context() context.Context { return h.ctx }

// SetHeader implements grpc.ServerStream.
func (h *unitWriter) SetHeader(md metadata.MD) error { return h.client.env.SetHeader(md) }

// SendHeader implements grpc.ServerStream.
func (h *unitWriter) SendHeader(md metadata.MD) error {
	h.commit()
	err := h.SetHeader(md)
	h.headerSent = true
	return err
}

// SetTrailer implements grpc.ServerStream.
func (h *unitWriter) SetTrailer(md metadata.MD) {
	_ = h.client.env.SetTrailer(md) // as in a group, invalid metadata is dropped
}

// RecvMsg implements grpc.ServerStream.
func (h *unitWriter) RecvMsg(req any) error {
	if err := h.await(h.client.requests.isReadable); err != nil {
		return err
	}
	return h.client.requests.take(h.ctx, req)
}

// SendMsg implements grpc.ServerStream.
func (h *unitWriter) SendMsg(reply any) error {
	message, err := marshal(reply)
	if err != nil {
		h.abort(err)
	}
	if err := h.await(h.client.responses.hasRoom); err != nil {
		return err
	}

	h.headerSent = true
	h.client.responses.put(message)
	return nil
}

// Wait implements turn.Streaming.
func (h *unitWriter) Wait(timeout time.Duration, cond func() bool) error {
	deadlineUs := h.unit.nowUs.Load() + timeout.Microseconds()
	met := false
	err := h.await(func() bool {
		met = cond()
		timedOut := timeout != 0 && h.unit.nowUs.Load() >= deadlineUs
		return met || timedOut
	})
	if met {
		return nil
	}
	return cmp.Or(err, turn.ErrTimeout)
}

// Go implements turn.Streaming.
func (h *unitWriter) Go(f func()) (wait func()) {
	c := h.unit.scheduler.spawn(func() {
		defer func() {
			if p := recover(); p != nil {
				h.client.env.Tx.TakeWrites()
				h.end(h.client.reportPanic(p))
			}
		}()
		f()
		h.commit()
	})
	return func() {
		h.commit()
		h.unit.scheduler.await(func() bool { return c.done })
	}
}

// ID implements turn.Streaming.
func (h *unitWriter) ID() uint64 { return h.id }

// HeaderSent implements turn.Streaming.
func (h *unitWriter) HeaderSent() bool { return h.headerSent }

// StreamState implements turn.Streaming. Without checkpoints, no handler resumes.
func (*unitWriter) StreamState(proto.Message) bool { return false }

// LastDelivered implements turn.Streaming. It applies only to read-only streams.
func (*unitWriter) LastDelivered(proto.Message) bool { return false }

// Perform implements turn.Effects.
func (*unitWriter) Perform(context.Context, *turn.Turn, *turn.Effect) (turn.EffectResult, error) {
	return turn.EffectResult{}, turn.ErrStreamEffect
}

// Spawn implements turn.Effects.
func (h *unitWriter) Spawn(_ *turn.Turn, f func()) (wait func()) { return h.Go(f) }

// InCoroutine implements turn.Effects.
func (*unitWriter) InCoroutine() bool { return true }

// Transact implements turn.Effects.
func (h *unitWriter) Transact(f func(*tables.Tx)) { f(h.client.env.Tx) }
