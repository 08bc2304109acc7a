package executor

import (
	"context"
	"errors"
	"fmt"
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
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/state/replies"
)

const chatMethod = "/a.B/Talk"

// chatState is the service state that the test's streaming handlers share.
type chatState struct {
	lines   []string
	members map[uint64]grpc.ServerStream
	handle  func(r *chatState, stream grpc.ServerStream) error
}

func (r *chatState) Snapshot() (func(io.Writer) error, error) {
	lines := strings.Join(r.lines, "\n")
	return func(w io.Writer) error {
		_, err := io.WriteString(w, lines)
		return err
	}, nil
}

func (r *chatState) Restore(from io.Reader) error {
	b, err := io.ReadAll(from)
	r.lines = nil
	if len(b) > 0 {
		r.lines = strings.Split(string(b), "\n")
	}
	return err
}

// script drives a machine as a primary would.
type script struct {
	*Machine
	t        *testing.T
	state    *chatState
	orderNum orderstate.OrderNum
	seqNum   map[orderstate.Session]orderstate.SeqNum
	number   map[orderstate.MessageID]uint64
	acked    map[orderstate.MessageID]uint64

	ordered []Entry // all entries after the session openings
}

// newScript returns a script with sessions 1 and 2 open and one streaming method.
func newScript(t *testing.T, clientStreams bool, handle func(*chatState, grpc.ServerStream) error) *script {
	t.Helper()
	s := &script{t: t, state: &chatState{members: map[uint64]grpc.ServerStream{}, handle: handle},
		seqNum: map[orderstate.Session]orderstate.SeqNum{}, number: map[orderstate.MessageID]uint64{},
		acked: map[orderstate.MessageID]uint64{}}
	app := NewApp(s.state, logs.New(nil), clock.Monotonic())
	app.Register(NewStreaming(chatMethod, s.state, &grpc.StreamDesc{ClientStreams: clientStreams, ServerStreams: true,
		Handler: func(srv any, stream grpc.ServerStream) error {
			return srv.(*chatState).handle(srv.(*chatState), stream)
		}}, nil))
	s.Machine = New(app, budget.New(256<<20))
	s.Bootstrap([]byte("secret"))
	for n := range orderstate.Session(2) {
		s.orderNum++
		s.runControl(orderstate.OrderInfo{OrderNum: s.orderNum, Session: n + 1, Kind: orderstate.Open})
	}
	t.Cleanup(s.DrainStreams)
	return s
}

// input orders and executes a client message, and returns the ID of its stream.
func (s *script) input(id orderstate.MessageID, part pb.StreamMessageType, text string) orderstate.MessageID {
	s.t.Helper()
	s.seqNum[id.Session]++
	s.orderNum++
	o := orderstate.OrderInfo{OrderNum: s.orderNum, Session: id.Session, SeqNum: s.seqNum[id.Session]}
	if part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN {
		id = o.Message()
	}
	s.number[id]++
	in := wire.Input{Type: part, Number: s.number[id], Accepted: s.acked[id]}
	if part != pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN {
		in.Stream = id.SeqNum
	}
	message, err := proto.Marshal(wrapperspb.String(text))
	if err != nil {
		s.t.Fatal(err)
	}
	body := &wire.Body{Payload: in.Wrap(message)}
	if part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN {
		body.Method = chatMethod
	}
	s.ordered = append(s.ordered, Entry{Ordered: orderstate.Ordered{OrderInfo: o},
		Logged: orderstate.Message{MessageID: o.Message(), Body: body}})
	s.runInput(o, 0, body)
	return id
}

func (s *script) open(session orderstate.Session, text string) orderstate.MessageID {
	s.t.Helper()
	return s.input(orderstate.MessageID{Session: session}, pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, text)
}

func (s *script) send(id orderstate.MessageID, text string) {
	s.t.Helper()
	s.input(id, pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, text)
}

// control orders and executes a control entry.
func (s *script) control(id orderstate.MessageID, kind orderstate.Kind) {
	s.t.Helper()
	s.orderNum++
	o := orderstate.OrderInfo{OrderNum: s.orderNum, Session: id.Session, SeqNum: id.SeqNum, Kind: kind}
	s.ordered = append(s.ordered, Entry{Ordered: orderstate.Ordered{OrderInfo: o}})
	s.runControl(o)
}

type fakeSender struct{ woken int }

func (r *fakeSender) Wake() { r.woken++ }

// outputs returns a stream's unacknowledged outputs.
func (s *script) outputs(id orderstate.MessageID) (outs []Output) {
	st := s.Stream(id)
	r := new(fakeSender)
	st.Attach(r, 1)
	defer st.Detach(r)
	for after := s.acked[id]; ; {
		o, _ := st.Next(r, after)
		if o.Type == pb.StreamMessageType_STREAM_MESSAGE_TYPE_PROGRESS {
			return outs
		}
		outs = append(outs, o)
		after = o.Number
	}
}

// received formats a stream's unacknowledged messages and its final status code.
func (s *script) received(id orderstate.MessageID) string {
	s.t.Helper()
	if s.Stream(id) == nil {
		return "unknown stream"
	}
	var lines []string
	for _, o := range s.outputs(id) {
		var line wrapperspb.StringValue
		switch {
		case o.End != nil:
			lines = append(lines, status.Code(o.End.Err()).String())
		case proto.Unmarshal(o.Message, &line) != nil:
			s.t.Errorf("stream %v sent a message that is not a StringValue", id)
		default:
			lines = append(lines, line.Value)
		}
	}
	return strings.Join(lines, " ")
}

func send(stream grpc.ServerStream, text string) error {
	return stream.SendMsg(wrapperspb.String(text))
}

func receive(stream grpc.ServerStream) (string, error) {
	var m wrapperspb.StringValue
	err := stream.RecvMsg(&m)
	return m.Value, err
}

// echo replies to each message with its text and an exclamation mark.
func echo(_ *chatState, stream grpc.ServerStream) error {
	for {
		line, err := receive(stream)
		if errors.Is(err, io.EOF) {
			return send(stream, "bye")
		}
		if err != nil {
			return err
		}
		if err := send(stream, line+"!"); err != nil {
			return err
		}
	}
}

func TestStreamHandlerRunsUntilItBlocks(t *testing.T) {
	t.Parallel()
	s := newScript(t, true, echo)
	a := s.open(1, "")
	b := s.open(2, "")
	s.send(a, "one")
	s.send(b, "two")
	s.send(a, "three")
	s.input(a, pb.StreamMessageType_STREAM_MESSAGE_TYPE_CLOSE, "")
	if got := s.received(a); got != "one! three! bye OK" {
		t.Errorf("a received %q, want one! three! bye OK", got)
	}
	if got := s.received(b); got != "two!" {
		t.Errorf("b received %q, want two!", got)
	}
	s.acked[a] = 2
	if got := s.received(a); got != "bye OK" {
		t.Errorf("after acknowledging two outputs, got %q, want bye OK", got)
	}
	if s.Executed() != s.orderNum {
		t.Errorf("Executed = %d, want %d", s.Executed(), s.orderNum)
	}
}

func TestServerStreamReceivesRequestOnOpen(t *testing.T) {
	t.Parallel()
	s := newScript(t, false, func(_ *chatState, stream grpc.ServerStream) error {
		line, err := receive(stream)
		for i := 0; err == nil && i < 3; i++ {
			err = send(stream, fmt.Sprint(line, i))
		}
		return err
	})
	if got := s.received(s.open(1, "a")); got != "a0 a1 a2 OK" {
		t.Errorf("received %q, want a0 a1 a2 OK", got)
	}
}

// A message is ordered when it arrives, even if the handler is not blocked in Recv.
func TestInputsAreQueuedUntilReceived(t *testing.T) {
	t.Parallel()
	s := newScript(t, true, func(r *chatState, stream grpc.ServerStream) error {
		if err := understudy.Wait(stream.Context(), 0, func() bool { return len(r.lines) > 0 }); err != nil {
			return err
		}
		return echo(r, stream)
	})
	a := s.open(1, "")
	s.send(a, "one")
	s.send(a, "two")
	if got := s.received(a); got != "" {
		t.Errorf("received %q while the handler is in Wait, want nothing", got)
	}
	s.state.lines = append(s.state.lines, "now")
	s.send(a, "three")
	if got := s.received(a); got != "one! two! three!" {
		t.Errorf("received %q, want one! two! three!", got)
	}
}

// Each new sender must get all unacknowledged outputs, even if they have been sent before.
func TestOutputsAreRetainedUntilAcknowledged(t *testing.T) {
	t.Parallel()
	s := newScript(t, true, echo)
	a := s.open(1, "")
	for _, line := range []string{"one", "two", "three"} {
		s.send(a, line)
	}
	for range 3 {
		if got := s.received(a); got != "one! two! three!" {
			t.Errorf("received %q, want one! two! three!", got)
		}
	}
	s.acked[a] = 2
	s.input(a, pb.StreamMessageType_STREAM_MESSAGE_TYPE_CREDIT, "")
	if got := s.received(a); got != "three!" {
		t.Errorf("after acknowledging two outputs, got %q, want three!", got)
	}
}

func TestDrainStreamsCancelsBlockedHandlers(t *testing.T) {
	t.Parallel()
	for name, waits := range map[string]func(grpc.ServerStream) error{
		"Recv": func(stream grpc.ServerStream) error {
			_, err := receive(stream)
			return err
		},
		"Wait": func(stream grpc.ServerStream) error {
			return understudy.Wait(stream.Context(), 0, func() bool { return false })
		},
		"Send": func(stream grpc.ServerStream) (err error) {
			for err == nil {
				err = send(stream, strings.Repeat("x", wire.WindowSize))
			}
			return err
		},
	} {
		var handlerErr error
		s := newScript(t, true, func(_ *chatState, stream grpc.ServerStream) error {
			handlerErr = waits(stream)
			return handlerErr
		})
		s.open(1, "")
		if handlerErr != nil {
			t.Fatalf("%s returned %v before DrainStreams, want it to block", name, handlerErr)
		}
		s.DrainStreams()
		if status.Code(handlerErr) != codes.Canceled {
			t.Errorf("%s returned %v after DrainStreams, want Canceled", name, handlerErr)
		}
	}
}

// A client's list of open streams travels on a separate RPC, so it can arrive after newer streams
// have opened.
func TestPruneStreamsIgnoresNewerStreams(t *testing.T) {
	t.Parallel()
	s := newScript(t, true, echo)
	a := s.open(1, "")
	b := s.open(1, "")
	c := s.open(1, "")
	first := s.PruneStreams(1, b.SeqNum, []uint64{uint64(a.SeqNum)})
	if !slices.Equal(first, []orderstate.SeqNum{b.SeqNum}) {
		t.Errorf("streams to abort = %v, want [%v]", first, b.SeqNum)
	}
	s.control(b, orderstate.Abort)
	s.control(c, orderstate.Abort)
	abort := s.PruneStreams(1, b.SeqNum, []uint64{uint64(a.SeqNum)})
	if len(abort) > 0 || s.Stream(b) != nil || s.Stream(c) == nil {
		t.Errorf("streams to abort = %v, b = %v, c = %v; want none to abort and only c retained",
			abort, s.Stream(b), s.Stream(c))
	}
}

// Conditions are evaluated in FIFO order, starting over after each handler that resumes.
func TestWaitersResumeInFIFOOrder(t *testing.T) {
	t.Parallel()
	s := newScript(t, true, func(r *chatState, stream grpc.ServerStream) error {
		me := understudy.StreamID(stream.Context())
		for {
			line, err := receive(stream)
			if err != nil {
				return err
			}
			if line == "wait" {
				want := len(r.lines) + 1
				err := understudy.Wait(stream.Context(), 0, func() bool { return len(r.lines) >= want })
				if err != nil {
					return err
				}
			}
			r.lines = append(r.lines, fmt.Sprint(line, me))
		}
	})
	a := s.open(1, "")
	b := s.open(2, "")
	c := s.open(1, "")
	s.send(b, "wait")
	s.send(a, "wait")
	s.send(c, "go")
	if got := strings.Join(s.state.lines, " "); got != "go5 wait4 wait3" {
		t.Errorf("execution order = %q, want go5 wait4 wait3", got)
	}
}

// A goroutine started with understudy.Go can send while the handler receives, and can be awaited.
func TestGoroutineStartedWithGoCanSendOnStream(t *testing.T) {
	t.Parallel()
	s := newScript(t, true, func(r *chatState, stream grpc.ServerStream) error {
		ctx := stream.Context()
		queue := []string{}
		done := false
		wait := understudy.Go(ctx, func(ctx context.Context) {
			for !done || len(queue) > 0 {
				if err := understudy.Wait(ctx, 0, func() bool { return done || len(queue) > 0 }); err != nil {
					return
				}
				for ; len(queue) > 0; queue = queue[1:] {
					_ = send(stream, "sent "+queue[0])
				}
			}
		})
		for {
			line, err := receive(stream)
			if err != nil {
				done = true
				wait()
				return send(stream, "all")
			}
			queue = append(queue, line)
		}
	})
	a := s.open(1, "")
	s.send(a, "one")
	s.send(a, "two")
	s.input(a, pb.StreamMessageType_STREAM_MESSAGE_TYPE_CLOSE, "")
	if got := s.received(a); got != "sent one sent two all OK" {
		t.Errorf("received %q, want sent one sent two all OK", got)
	}
}

func TestSlowReaderBlocksOnlyItsOwnStream(t *testing.T) {
	t.Parallel()
	full := strings.Repeat("x", wire.WindowSize)
	s := newScript(t, true, func(r *chatState, stream grpc.ServerStream) error {
		for {
			line, err := receive(stream)
			if err != nil {
				return err
			}
			for i := range 3 {
				if err := send(stream, full); err != nil {
					return err
				}
				r.lines = append(r.lines, fmt.Sprint(line, i))
			}
		}
	})
	a := s.open(1, "")
	b := s.open(2, "")
	s.send(a, "a")
	if got := strings.Join(s.state.lines, " "); got != "a0" {
		t.Fatalf("completed sends with a full window = %q, want a0", got)
	}
	s.send(b, "b")
	s.acked[a] = 1
	s.input(a, pb.StreamMessageType_STREAM_MESSAGE_TYPE_CREDIT, "")
	if got := strings.Join(s.state.lines, " "); got != "a0 b0 a1" {
		t.Errorf("completed sends = %q, want a0 b0 a1", got)
	}
	if got := s.received(b); len(got) != len(full) {
		t.Errorf("the slow reader received %d bytes, want one window", len(got))
	}
}

// An aborted handler gets an error in the same turn, and cannot hide the status from the client.
func TestStreamTerminationStatus(t *testing.T) {
	t.Parallel()
	var handlerErr []error
	s := newScript(t, true, func(r *chatState, stream grpc.ServerStream) error {
		for {
			line, err := receive(stream)
			if err != nil {
				handlerErr = append(handlerErr, err, stream.Context().Err())
				return nil // swallow the error
			}
			if line == "panic" {
				panic("injected panic")
			}
		}
	})
	for _, tt := range []struct {
		name string
		end  func(orderstate.MessageID)
		want string
	}{
		{"a panic", func(id orderstate.MessageID) { s.send(id, "panic") }, "Internal"},
		{"an abort", func(id orderstate.MessageID) { s.control(id, orderstate.Abort) }, "Canceled"},
		{"a message after CloseSend", func(id orderstate.MessageID) {
			s.input(id, pb.StreamMessageType_STREAM_MESSAGE_TYPE_CLOSE, "")
			s.send(id, "more")
		}, "OK"},
		{"a sequence gap", func(id orderstate.MessageID) { s.number[id]++; s.send(id, "") },
			"InvalidArgument"},
		{"an invalid ack", func(id orderstate.MessageID) { s.acked[id] = 7; s.send(id, ""); s.acked[id] = 0 },
			"InvalidArgument"},
		{"session expiry", func(id orderstate.MessageID) {
			s.control(orderstate.MessageID{Session: 1}, orderstate.Expire)
		}, "unknown stream"},
	} {
		handlerErr = nil
		id := s.open(1, "")
		tt.end(id)
		if got := s.received(id); got != tt.want {
			t.Errorf("%s: client received %q, want %q", tt.name, got, tt.want)
		}
		if tt.name != "a panic" && tt.want != "OK" && (len(handlerErr) != 2 || handlerErr[0] == nil ||
			handlerErr[1] == nil) {
			t.Errorf("%s: Recv and context errors = %v, want both set", tt.name, handlerErr)
		}
	}
}

// Each handler must see the order number of its own abort entry, as it would on a backup.
func TestBatchedAbortsHaveSeparateOrderNumbers(t *testing.T) {
	t.Parallel()
	s := newScript(t, true, func(r *chatState, stream grpc.ServerStream) error {
		_, err := receive(stream)
		r.lines = append(r.lines, fmt.Sprint(turn.FromContext(stream.Context()).OrderNum()))
		return err
	})
	a := s.open(1, "")
	b := s.open(2, "")
	for _, id := range []orderstate.MessageID{a, b} {
		s.orderNum++
		s.runControl(orderstate.OrderInfo{OrderNum: s.orderNum, Session: id.Session, SeqNum: id.SeqNum,
			Kind: orderstate.Abort})
	}
	if got := strings.Join(s.state.lines, " "); got != "5 6" {
		t.Errorf("handlers saw order numbers %s, want 5 6", got)
	}
}

// A burst causes many rounds of Reclaim before the primary aborts the streams, each in a goroutine.
func TestStreamOverShareIsListedOnce(t *testing.T) {
	s := newScript(t, true, echo)
	id := s.open(1, "")
	s.leading.Store(&leader{ctx: t.Context()})
	s.Stream(id).memory.Add(s.Ledger.Memory.Limit())
	for range 3 {
		s.Ledger.Reclaim()
	}
	if got := s.TakeOverShare(); !slices.Equal(got, []orderstate.MessageID{id}) {
		t.Errorf("got %v, want only %v", got, id)
	}
	if got := s.TakeOverShare(); len(got) != 0 {
		t.Errorf("the second call returned %v, want nothing", got)
	}
}

// A waiting handler resumes in the turn of the unary call that satisfies its condition, and
// continues that call's random sequence.
func TestUnaryCallsWakeWaiters(t *testing.T) {
	t.Parallel()
	draw := func(ctx context.Context) string {
		of := turn.FromContext(ctx)
		return fmt.Sprint(of.OrderNum(), " ", of.Rand().Uint64())
	}
	s := newScript(t, true, func(r *chatState, stream grpc.ServerStream) error {
		err := understudy.Wait(stream.Context(), 0, func() bool { return len(r.lines) > 0 })
		r.lines = append(r.lines, draw(stream.Context()))
		return err
	})
	s.open(1, "")
	s.orderNum++
	s.runCall(&Invocation{Method: &Method{Name: "/a.B/Say",
		interceptor: func(ctx context.Context, _ any, _ *grpc.UnaryServerInfo, _ grpc.UnaryHandler) (any, error) {
			s.state.lines = append(s.state.lines, draw(ctx))
			return nil, nil
		}}}, orderstate.OrderInfo{OrderNum: s.orderNum, Session: 2, SeqNum: 1}, 0, new(replies.Reply))
	if got := s.state.lines; len(got) != 2 || got[0][:2] != "4 " || got[1][:2] != "4 " || got[0] == got[1] {
		t.Errorf("got %q, want two different random numbers at entry 4", got)
	}
}

func TestHandlerCannotUseAnotherStream(t *testing.T) {
	t.Parallel()
	var errs []error
	s := newScript(t, true, func(r *chatState, stream grpc.ServerStream) error {
		if other := r.members[0]; other != nil {
			_, err := receive(other)
			errs = append(errs, err, send(other, "x"), other.SendHeader(nil))
			return nil
		}
		r.members[0] = stream
		return understudy.Wait(stream.Context(), 0, func() bool { return false })
	})
	a := s.open(1, "")
	s.send(a, "queued")
	s.open(2, "")
	if len(errs) != 3 || slices.ContainsFunc(errs, func(err error) bool { return !errors.Is(err, errNoTurn) }) {
		t.Errorf("Recv, Send and SendHeader returned %v, want %v", errs, errNoTurn)
	}
	if got := s.outputs(a); len(got) > 0 {
		t.Errorf("the other stream has the outputs %v, want none", got)
	}
}

// The header is the first output, and the trailer accompanies the final status.
func TestStreamSendsHeaderFirstAndTrailerLast(t *testing.T) {
	t.Parallel()
	s := newScript(t, true, func(_ *chatState, stream grpc.ServerStream) error {
		if err := stream.SetHeader(metadata.Pairs("a", "1", "b", "2")); err != nil {
			return err
		}
		stream.SetTrailer(metadata.Pairs("c", "3"))
		if err := send(stream, "x"); err != nil {
			return err
		}
		if stream.SetHeader(metadata.Pairs("d", "4")) == nil {
			return errors.New("SetHeader succeeded after Send")
		}
		return nil
	})
	outs := s.outputs(s.open(1, ""))
	if len(outs) != 3 || outs[0].Type != pb.StreamMessageType_STREAM_MESSAGE_TYPE_HEADER || outs[2].End == nil ||
		outs[2].End.Err() != nil ||
		outs[2].End.Trailer.Get("c")[0] != "3" {
		t.Fatalf("outputs = %+v, want header, message, and OK with trailer", outs)
	}
	var md pb.Metadata
	if err := proto.Unmarshal(outs[0].Message, &md); err != nil || len(md.Entries) != 2 || md.Entries[0].Key != "a" {
		t.Errorf("header = %v, %v; want keys a and b", &md, err)
	}
}

// Send fails with FailedPrecondition, also in a goroutine started with understudy.Go.
func TestUnaryHandlerCannotSendOnStream(t *testing.T) {
	t.Parallel()
	s := newScript(t, true, func(r *chatState, stream grpc.ServerStream) error {
		r.members[1] = stream
		return understudy.Wait(stream.Context(), 0, func() bool { return false })
	})
	a := s.open(1, "")
	for _, useGo := range []bool{false, true} {
		var err error
		trySend := func(context.Context) { err = send(s.state.members[1], "x") }
		reply := new(replies.Reply)
		s.orderNum++
		s.seqNum[2]++
		s.runCall(&Invocation{Method: &Method{Name: "/a.B/Say",
			interceptor: func(ctx context.Context, _ any, _ *grpc.UnaryServerInfo, _ grpc.UnaryHandler) (any, error) {
				if useGo {
					understudy.Go(ctx, trySend)()
				} else {
					trySend(ctx)
				}
				return wrapperspb.String(""), nil
			}}}, orderstate.OrderInfo{OrderNum: s.orderNum, Session: 2, SeqNum: s.seqNum[2]}, 0, reply)
		if status.Code(err) != codes.FailedPrecondition || reply.Err() != nil {
			t.Errorf("useGo = %v: Send = %v, call status = %v; want FailedPrecondition, OK", useGo, err, reply.Err())
		}
	}
	if got := s.received(a); got != "" {
		t.Errorf("received %q, want nothing", got)
	}
}

func TestFinishedCoroutinesAreFreed(t *testing.T) {
	t.Parallel()
	s := newScript(t, true, func(_ *chatState, stream grpc.ServerStream) error {
		for {
			if _, err := receive(stream); err != nil {
				return err
			}
			understudy.Go(stream.Context(), func(context.Context) {})
		}
	})
	a := s.open(1, "")
	for range 1000 {
		s.send(a, "x")
	}
	if n := len(s.Stream(a).coroutines); n > 10 {
		t.Errorf("stream retains %d coroutines, want at most 10", n)
	}
}

// A condition may call runtime.Goexit, as t.FailNow does. Later waiters resume in the next turn.
func TestGoexitInConditionFailsOnlyItsCall(t *testing.T) {
	t.Parallel()
	s := newScript(t, true, func(r *chatState, stream grpc.ServerStream) error {
		exits := understudy.StreamID(stream.Context()) == 3
		if err := understudy.Wait(stream.Context(), 0, func() bool {
			if exits && len(r.lines) > 0 {
				runtime.Goexit()
			}
			return len(r.lines) > 0
		}); err != nil {
			return err
		}
		return send(stream, "woken")
	})
	a := s.open(1, "")
	b := s.open(2, "")
	s.state.lines = []string{"x"}
	for range 2 {
		done := make(chan struct{})
		go func() {
			defer close(done)
			s.control(orderstate.MessageID{Session: 2, SeqNum: 99}, orderstate.Abort) // runs an empty turn
		}()
		<-done
	}
	if got, other := s.received(a), s.received(b); !strings.HasPrefix(got, "Internal") || other != "woken OK" {
		t.Errorf("streams received %q and %q, want Internal and woken OK", got, other)
	}
}

// Ordinary gRPC handlers often use the go statement. That may fail the handler's own call, but must
// not block a turn or let another handler run outside one.
func TestUnmanagedGoroutineAffectsOnlyItsCall(t *testing.T) {
	t.Parallel()
	lines := func(stream grpc.ServerStream) (<-chan string, <-chan error) {
		lines := make(chan string)
		errs := make(chan error, 1)
		go func() {
			for {
				line, err := receive(stream)
				if err != nil {
					errs <- err
					return
				}
				select {
				case lines <- line:
				case <-stream.Context().Done():
				}
			}
		}()
		return lines, errs
	}
	for name, ordinary := range map[string]func(grpc.ServerStream) error{
		"selects": func(stream grpc.ServerStream) error {
			lines, errs := lines(stream)
			for {
				select {
				case line := <-lines:
					time.Sleep(time.Millisecond) // in fake time, lets the goroutine block in Recv
					if err := send(stream, line); err != nil {
						return err
					}
				case err := <-errs:
					return err
				case <-stream.Context().Done():
					return stream.Context().Err()
				}
			}
		},
		"waits": func(stream grpc.ServerStream) error {
			lines(stream)
			return understudy.Wait(stream.Context(), 0, func() bool {
				time.Sleep(time.Millisecond)
				return false
			})
		},
		"waits with a timeout": func(stream grpc.ServerStream) error {
			lines(stream)
			return understudy.Wait(stream.Context(), time.Hour, func() bool {
				time.Sleep(time.Millisecond)
				return false
			})
		},
		"returns": func(stream grpc.ServerStream) error {
			lines(stream)
			time.Sleep(time.Millisecond)
			return errors.New("enough")
		},
	} {
		for _, end := range []orderstate.Kind{orderstate.Request, orderstate.Abort, orderstate.Expire} {
			synctest.Test(t, func(t *testing.T) {
				s := newScript(t, true, func(r *chatState, stream grpc.ServerStream) error {
					if understudy.StreamID(stream.Context()) == 3 {
						return ordinary(stream)
					}
					return echo(r, stream)
				})
				a := s.open(1, "")
				b := s.open(2, "")
				time.Sleep(time.Second)
				for i := range 5 {
					s.send(b, "y")
					time.Sleep(time.Second)
					s.send(a, "x")
					if i == 2 && end != orderstate.Request {
						s.control(a, end)
					}
				}
				if got := s.received(b); got != "y! y! y! y! y!" {
					t.Errorf("handler that %s: the other stream received %q, want five echoes", name, got)
				}
				if got := s.received(a); end == orderstate.Abort && got == "" {
					t.Errorf("handler that %s: no final status after the abort", name)
				}
			})
		}
	}
}

// BenchmarkStreamTurn measures the delivery of one stream message and its response.
func BenchmarkStreamTurn(b *testing.B) {
	s := &script{state: &chatState{handle: echo}}
	app := NewApp(s.state, logs.New(nil), clock.Monotonic())
	app.Register(NewStreaming(chatMethod, s.state, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true,
		Handler: func(srv any, stream grpc.ServerStream) error {
			return srv.(*chatState).handle(srv.(*chatState), stream)
		}}, nil))
	m := New(app, budget.New(256<<20))
	m.runControl(orderstate.OrderInfo{OrderNum: 1, Session: 1, Kind: orderstate.Open})
	message, _ := proto.Marshal(wrapperspb.String(strings.Repeat("x", 100)))
	open := wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, Number: 1}
	m.runInput(orderstate.OrderInfo{OrderNum: 2, Session: 1, SeqNum: 1}, 0,
		&wire.Body{Method: chatMethod, Payload: open.Wrap(nil)})
	b.ReportAllocs()
	var buf []byte
	for i := range uint64(b.N) {
		in := wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, Stream: 1, Number: i + 2, Accepted: i}
		buf = in.Wrap(message)
		m.runInput(orderstate.OrderInfo{OrderNum: orderstate.OrderNum(i + 3), Session: 1,
			SeqNum: orderstate.SeqNum(i + 2)}, orderstate.SeqNum(i+1), &wire.Body{Payload: buf})
	}
	b.StopTimer()
	m.DrainStreams()
}
