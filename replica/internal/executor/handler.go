package executor

import (
	"context"
	"fmt"
	"hash/fnv"
	"io"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/replay"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// handler is the handler's end of a streaming call: its grpc.ServerStream, and what package
// understudy does for it.
type handler struct{ st *Stream }

func newStream(sg *stage, method *Method, caller metadata.MD, o orderstate.OrderInfo) *Stream {
	st := &Stream{ID: o.Message(), Method: method, stage: sg, openedAt: o.OrderNum, caller: caller}
	st.out.openedAt, st.out.digests = o.OrderNum, sg.digests
	st.turn = turn.NewStreaming(method.Name, &sg.place, handler{st})
	st.turn.Outside = handler{st}
	st.ctx, st.cancel = context.WithCancelCause(WithCaller(st.turn.Context(), caller))
	return st
}

// begins lets the handler run, in this turn first.
func (h handler) begins() {
	st := h.st
	var err error
	st.threads = append(st.threads, st.stage.starts(st, func() {
		st.stage.app.protect(st.turn, &err, func() { err = st.Method.serve(st.Method.service, h) })
	}, func(inTurn bool) {
		if !inTurn {
			st.stage.app.log.Error("a streaming handler has returned outside of its turns", "method", st.Method.Name)
			err = errNoTurn
		}
		h.ends(err)
	}))
}

// ends says how the handler has ended, after all else.
func (h handler) ends(err error) {
	st := h.st
	if st.broken != nil {
		err = st.broken
	}
	st.heads(false)
	o := st.says()
	o.Part, o.End = pb.Part_PART_END, EndOf(st.Method, st.turn, err)
	st.out.say(o)
	st.tells()
	st.breaks(errOver) // for what the handler has begun, and for others that send here
}

// EndOf is how a call has ended whose handler has returned err.
func EndOf(method *Method, t *turn.Turn, err error) *Reply {
	_, trailer := t.Metadata()
	end := &Reply{Trailer: withoutOurs(trailer)}
	if err != nil {
		end.fails(err)
	}
	end.tidies(method.Name)
	return end
}

// runs is the coroutine of a streaming handler that runs now; nil if none does. Whether it is that
// one who asks, only a test wants to know: to look costs more than a turn.
func (h handler) runs() *coroutine {
	c := h.st.stage.running.Load()
	if strays := h.st.stage.app.test.Strays; strays != nil && (c == nil || c.number.Load() != replay.Goroutine()) {
		strays(h.st.Method.Name)
		return nil
	}
	if c != nil {
		if _, ok := c.of.(*Stream); !ok { // a unary handler has begun it
			return nil
		}
	}
	return c
}

// Context implements grpc.ServerStream. It ends when the call is broken, and has no deadline (S9).
func (h handler) Context() context.Context { return h.st.ctx }

// SetHeader implements grpc.ServerStream.
func (h handler) SetHeader(md metadata.MD) error { return h.st.turn.SetHeader(md) }

// SendHeader implements grpc.ServerStream.
func (h handler) SendHeader(md metadata.MD) error {
	if h.runs() == nil {
		return errNoTurn
	}
	if err := h.SetHeader(md); err != nil || h.st.again.enters { // else it was sent before
		return err
	}
	h.st.heads(true)
	h.st.tells()
	return nil
}

// SetTrailer implements grpc.ServerStream.
func (h handler) SetTrailer(md metadata.MD) { _ = h.st.turn.SetTrailer(md) }

// hasRoom says whether a message may be sent now: those who have waited come first.
func (st *Stream) hasRoom(message []byte) bool {
	return len(st.writers) == 0 && st.out.fits(message) || without(ruleWindow)
}

// SendMsg implements grpc.ServerStream. On the handler's own stream it waits while the client
// hasn't taken what was sent; another's call ends when its client doesn't read (S8).
func (h handler) SendMsg(v any) error {
	st, c := h.st, h.runs()
	if c == nil {
		return errNoTurn
	}
	message, err := Marshal(v)
	switch {
	case err != nil:
		return errMarshal(st.Method.Name, err)
	case len(message) > wire.MaxMessage:
		return errReplyTooLarge(st.Method.Name, len(message)).Err()
	}
	canonical := wire.Canonical(v.(proto.Message), message)
	for by := c.of.(*Stream); st.broken == nil; {
		switch {
		case by.again.enters && by != st:
			by.again.strays = true
			return errOver
		case !by.again.enters && st.hasRoom(message):
			st.heads(false)
			o := st.says()
			o.Part, o.Message, o.canonical = pb.Part_PART_MESSAGE, message, canonical
			st.out.say(o)
			st.tells()
			return nil
		}
		if by != st {
			st.breaks(errUnread)
			break
		}
		sum := fnv.New64a()
		_, _ = sum.Write(canonical)
		if !st.stage.park(c, fmt.Sprintf("the client, to take a message (%x)", sum.Sum64()), func() {
			st.stage.waits(c)
			st.writers = append(st.writers, c)
		}) {
			return errNoTurn
		}
		c.since = 0
	}
	return st.broken
}

// RecvMsg implements grpc.ServerStream. The turn ends where it waits.
func (h handler) RecvMsg(v any) error {
	st, c := h.st, h.runs()
	if c == nil {
		return errNoTurn
	}
	for st.broken == nil {
		switch {
		case st.again.enters && st.Method.ClientStreams:
		case len(st.in.queue) > 0:
			q := st.in.take()
			if !st.again.enters {
				st.out.received(q)
				st.tells()
			}
			return Unmarshal(q.message, v)
		case st.in.closed:
			return io.EOF
		}
		if st.in.reader != nil || c.of != caller(st) {
			return status.Errorf(codes.Internal, "understudy: %s receives in two goroutines at once", st.Method.Name)
		}
		if !st.stage.park(c, "a message", func() { st.in.reader = c }) {
			return errNoTurn
		}
	}
	return st.broken
}

// IsHeaded implements turn.Streaming.
func (h handler) IsHeaded() bool { return h.st.out.isHeaded() && !h.st.again.enters }

// ID implements turn.Streaming: an opening's place names its call.
func (h handler) ID() uint64 { return uint64(h.st.openedAt) }

// Wait implements turn.Streaming.
func (h handler) Wait(until func() bool) error {
	c := h.runs()
	if c == nil {
		return errNoTurn
	}
	by := c.of.(*Stream)
	// First all are entered again, unless the handler has passed the condition where it was: then
	// it goes on before those whose calls are younger, if it can.
	entered := !by.again.enters || by.again.passes && c == by.threads[0]
	for ; !entered || !until(); entered = true {
		if by.broken != nil {
			return by.broken
		}
		if !by.stage.await(c, until, false) {
			return errNoTurn
		}
	}
	return nil
}

// Go implements turn.Streaming.
func (h handler) Go(f func()) (wait func()) {
	st := h.st
	if h.runs() == nil {
		st.stage.app.log.Error("understudy.Go was called outside of a turn, and has begun nothing", "method",
			st.Method.Name)
		return func() {}
	}
	var err error
	begun := st.stage.starts(st, func() { st.stage.app.protect(st.turn, &err, f) }, func(bool) {
		if err != nil {
			st.breaks(err)
		}
	})
	if len(st.threads) == cap(st.threads) { // a handler may begin any number, one after the other
		st.threads = slices.DeleteFunc(st.threads, func(c *coroutine) bool { return c.over })
	}
	st.threads = append(st.threads, begun)
	return func() {
		for c := st.stage.running.Load(); c != nil && !begun.over; {
			if !st.stage.await(c, func() bool { return begun.over }, true) {
				return
			}
		}
	}
}

// Local implements turn.Streaming.
func (h handler) Local(m proto.Message) bool {
	again := &h.st.again
	again.local = m
	if again.restored == nil {
		return false
	}
	name := string(m.ProtoReflect().Descriptor().FullName())
	if name != again.of || proto.Unmarshal(again.restored, m) != nil {
		again.another = name
	}
	again.restored = nil
	return true
}

// Runs implements turn.Outside.
func (h handler) Runs() bool { return h.runs() != nil }

// Begin implements turn.Outside.
func (h handler) Begin(_ *turn.Turn, f func()) (wait func()) { return h.Go(f) }

// At implements turn.Outside.
func (h handler) At(t *turn.Turn, at int64, method string, message []byte) error {
	switch c := h.runs(); {
	case c == nil:
		return errNoTurn
	case c.of.(*Stream).again.enters: // it was done before
		c.of.(*Stream).again.strays = true
		return errOver
	}
	return h.st.stage.outside.At(t, at, method, message)
}

// Act implements turn.Outside.
func (h handler) Act(ctx context.Context, t *turn.Turn, a *turn.Act) (turn.Outcome, error) {
	c := h.runs()
	if c == nil {
		return turn.Outcome{}, errNoTurn
	}
	switch by := c.of.(*Stream); {
	case by.stage.unwinds:
		return turn.Outcome{}, errUnwound
	case by.again.enters: // it was done before
		by.again.strays = true
		return turn.Outcome{}, errOver
	}
	return h.st.stage.outside.Act(ctx, t, a)
}

// Last implements turn.Streaming: an ordered call goes on by itself.
func (h handler) Last(proto.Message) bool { return false }
