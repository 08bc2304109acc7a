package executor

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// join restores a checkpoint of s into a new machine that uses the given handler.
func (s *script) join(handle func(*chatState, grpc.ServerStream) error) (*script, error) {
	s.t.Helper()
	snapshot, err := s.Machine.Snapshot(ProtocolState{Executed: s.orderNum})
	if err != nil {
		return nil, err
	}
	joiner := newScript(s.t, s.app.Method(chatMethod).ClientStreams, handle)
	return joiner, joiner.restoreFrom(s, snapshot)
}

// restoreFrom restores a snapshot of another script into s, and copies that script's counters.
func (s *script) restoreFrom(donor *script, snapshot *Snapshot) error {
	s.t.Helper()
	ckpt := toCheckpoint(s.t, snapshot)
	_, saved, err := s.ReadHeader(ckpt.Header)
	if err != nil {
		s.t.Fatal(err)
	}
	s.orderNum = donor.orderNum
	s.seqNum = maps.Clone(donor.seqNum)
	s.number = maps.Clone(donor.number)
	s.acked = maps.Clone(donor.acked)
	return s.Restore([]byte("secret"), saved, ckpt.State())
}

// toCheckpoint encodes and decodes a snapshot, as a state transfer does.
func toCheckpoint(t *testing.T, s *Snapshot) *checkpoint.Checkpoint {
	t.Helper()
	spool := checkpoint.NewSpool("", 1<<20, nil)
	if err := s.Write(spool); err != nil {
		t.Fatal(err)
	}
	ckpt, err := spool.Checkpoint()
	if err != nil {
		t.Fatal(err)
	}
	return ckpt
}

// broadcast sends each line to all streams, followed by the number of lines that its stream has
// received. Its StreamState holds that number and the position in the shared lines.
func broadcast(r *chatState, stream grpc.ServerStream) error {
	state := new(wrapperspb.StringValue)
	if !understudy.StreamState(stream.Context(), state) {
		r.lines = append(r.lines, "opened")
		state.Value = fmt.Sprint(0, len(r.lines))
	}
	var received, sent int
	_, _ = fmt.Sscan(state.Value, &received, &sent)
	understudy.Go(stream.Context(), func(ctx context.Context) {
		for understudy.Wait(ctx, 0, func() bool { return len(r.lines) > sent }) == nil {
			if line := r.lines[sent]; line != "opened" && send(stream, line) != nil {
				return
			}
			sent++
			state.Value = fmt.Sprint(received, sent)
		}
	})
	for {
		line, err := receive(stream)
		if err != nil {
			return err
		}
		received++
		state.Value = fmt.Sprint(received, sent)
		r.lines = append(r.lines, fmt.Sprint(line, received))
	}
}

// The output is the same regardless of the entry at which the replica joins.
func TestRestoreResumesStreamHandlers(t *testing.T) {
	t.Parallel()
	for join := range 6 {
		s := newScript(t, true, broadcast)
		a := s.open(1, "")
		b := s.open(2, "")
		joiner := s
		for i := range 5 {
			if i == join {
				var err error
				if joiner, err = s.join(broadcast); err != nil {
					t.Fatalf("joining after %d: %v", join, err)
				}
				*s = *joiner
			}
			s.send([]orderstate.MessageID{a, b}[i%2], "x")
		}
		if got := s.received(a); got != "x1 x1 x2 x2 x3" {
			t.Errorf("join after %d messages: unexpected output %q", join, got)
		}
		if got := strings.Join(s.state.lines, " "); got != "opened opened x1 x1 x2 x2 x3" {
			t.Errorf("join after %d messages: state = %q, want each stream initialized once", join, got)
		}
	}
}

func TestRepeatedRestoreStopsPreviousHandlers(t *testing.T) {
	t.Parallel()
	s := newScript(t, true, broadcast)
	a := s.open(1, "")
	b := s.open(2, "")
	ended := 0
	joiner, err := s.join(func(r *chatState, stream grpc.ServerStream) error {
		defer func() { ended++ }()
		return broadcast(r, stream)
	})
	for n := range 3 {
		if err != nil || ended != 2*n {
			t.Fatalf("restore %d: err = %v, %d handlers stopped; want two per earlier restore", n, err, ended)
		}
		s.send(a, "x")
		s.send(b, "x")
		snapshot, err := s.Machine.Snapshot(ProtocolState{Executed: s.orderNum})
		if err != nil {
			t.Fatal(err)
		}
		if err := joiner.restoreFrom(s, snapshot); err != nil {
			t.Fatal(err)
		}
	}
	s.send(a, "x")
	joiner.send(a, "x")
	if got, want := joiner.received(a), s.received(a); got != want || want != "x1 x1 x2 x2 x3 x3 x4" {
		t.Errorf("original sent %q, restored machine sent %q; want both complete", want, got)
	}
}

// countdown sends one half-window message per byte of its request. It keeps the remaining count in
// StreamState.
func countdown(_ *chatState, stream grpc.ServerStream) error {
	request, err := receive(stream)
	rest := new(wrapperspb.Int64Value)
	if !understudy.StreamState(stream.Context(), rest) {
		rest.Value = int64(len(request))
	}
	for ; err == nil && rest.Value > 0; rest.Value-- {
		err = send(stream, fmt.Sprint(request, rest.Value, strings.Repeat(" ", wire.WindowSize)))
	}
	return err
}

func TestResumedHandlerReceivesOriginalRequest(t *testing.T) {
	t.Parallel()
	for join := range 3 {
		s := newScript(t, false, countdown)
		a := s.open(1, "abc")
		received := ""
		for i := range 3 {
			if i == join {
				joiner, err := s.join(countdown)
				if err != nil {
					t.Fatalf("joining after %d: %v", join, err)
				}
				*s = *joiner
			}
			received += s.received(a)
			s.acked[a]++
			s.input(a, pb.StreamMessageType_STREAM_MESSAGE_TYPE_CREDIT, "")
		}
		if got := strings.Join(strings.Fields(received), " "); got != "abc3 abc2 abc1 OK" {
			t.Errorf("join after %d messages: got %q, want abc3 abc2 abc1 OK", join, got)
		}
	}
}

// watch streams the lines of the shared state. It keeps the number sent in StreamState.
func watch(r *chatState, stream grpc.ServerStream) error {
	ctx := stream.Context()
	sent := new(wrapperspb.Int64Value)
	understudy.StreamState(ctx, sent)
	for {
		if err := understudy.Wait(ctx, 0, func() bool { return len(r.lines) > int(sent.Value) }); err != nil {
			return err
		}
		if err := send(stream, r.lines[sent.Value]); err != nil {
			return err
		}
		sent.Value++
	}
}

// A handler that was blocked in Send after a Wait must pass that Wait again when it resumes.
func TestResumedHandlerPassesSatisfiedWait(t *testing.T) {
	t.Parallel()
	s := newScript(t, true, watch)
	a := s.open(1, "")
	for i := range 3 {
		s.state.lines = append(s.state.lines, fmt.Sprint(i, strings.Repeat("x", wire.WindowSize)))
	}
	s.input(a, pb.StreamMessageType_STREAM_MESSAGE_TYPE_CREDIT, "")
	joiner, err := s.join(watch)
	if err != nil {
		t.Fatal(err)
	}
	for range 2 {
		joiner.acked[a]++
		joiner.input(a, pb.StreamMessageType_STREAM_MESSAGE_TYPE_CREDIT, "")
	}
	if got := joiner.received(a); !strings.HasPrefix(got, "2x") {
		t.Errorf("last message = %.10q, want prefix 2x", got)
	}
}

// When two handlers wait for one item, the same handler must get it on a restored replica.
func TestRestorePreservesOrderOfWaiters(t *testing.T) {
	t.Parallel()
	consume := func(r *chatState, stream grpc.ServerStream) error {
		ctx := stream.Context()
		begun := new(wrapperspb.BoolValue)
		understudy.StreamState(ctx, begun)
		if !begun.Value {
			if _, err := receive(stream); err != nil {
				return err
			}
			begun.Value = true
		}
		if err := understudy.Wait(ctx, 0, func() bool { return len(r.lines) > 0 }); err != nil {
			return err
		}
		line := r.lines[0]
		r.lines = r.lines[1:]
		return send(stream, line)
	}
	s := newScript(t, true, consume)
	a := s.open(1, "")
	b := s.open(2, "")
	s.send(b, "first waiter")
	s.send(a, "second waiter")
	joiner, err := s.join(consume)
	if err != nil {
		t.Fatal(err)
	}
	for name, s := range map[string]*script{"original": s, "joiner": joiner} {
		s.state.lines = []string{"it"}
		s.control(orderstate.MessageID{Session: 2, SeqNum: 99}, orderstate.Abort) // runs an empty turn
		if got := s.received(b); got != "it OK" {
			t.Errorf("%s: a received %q, b received %q; want b to get the item", name, s.received(a), got)
		}
	}
}

// The join fails, naming the method, if a handler has no StreamState or resumes at another point.
func TestNonResumableHandlerFailsJoin(t *testing.T) {
	t.Parallel()
	s := newScript(t, true, echo)
	s.open(1, "")
	if _, err := s.join(echo); err == nil || !strings.Contains(err.Error(), chatMethod) {
		t.Errorf("without StreamState: got %v, want an error that names the method", err)
	}
	local := func(then func(*chatState, grpc.ServerStream) error) func(*chatState, grpc.ServerStream) error {
		return func(r *chatState, stream grpc.ServerStream) error {
			if understudy.StreamState(stream.Context(), new(wrapperspb.Int64Value)) {
				return then(r, stream)
			}
			return echo(r, stream)
		}
	}
	for name, then := range map[string]func(*chatState, grpc.ServerStream) error{
		"returns": func(*chatState, grpc.ServerStream) error { return nil },
		"sends":   func(_ *chatState, stream grpc.ServerStream) error { return send(stream, "again") },
		"waits": func(_ *chatState, stream grpc.ServerStream) error {
			return understudy.Wait(stream.Context(), 0, func() bool { return false })
		},
	} {
		s := newScript(t, true, local(then))
		s.open(1, "")
		if _, err := s.join(local(then)); err == nil || !strings.Contains(err.Error(), chatMethod) {
			t.Errorf("handler that %s on resume: got %v, want an error that names the method", name, err)
		}
	}
}

// A StreamState of another type fails the join. One that is too large or cannot be marshaled must
// count as non-resumable; otherwise the join would be retried indefinitely.
func TestInvalidStreamStateFailsJoin(t *testing.T) {
	t.Parallel()
	withState := func(m proto.Message) func(*chatState, grpc.ServerStream) error {
		return func(r *chatState, stream grpc.ServerStream) error {
			understudy.StreamState(stream.Context(), m)
			return echo(r, stream)
		}
	}
	s := newScript(t, true, withState(wrapperspb.String("text")))
	s.open(1, "")
	if _, calls := s.NonResumableStreams(); len(calls) > 0 {
		t.Errorf("non-resumable streams = %v, want none", calls)
	}
	if _, err := s.join(withState(wrapperspb.Bytes(nil))); err == nil ||
		!strings.Contains(err.Error(), "google.protobuf.BytesValue") {
		t.Errorf("got %v, want an error that names the mismatched type", err)
	}
	for name, m := range map[string]proto.Message{
		"too large": wrapperspb.String(strings.Repeat("x", 1<<20)), "invalid UTF-8": wrapperspb.String("\xff"),
	} {
		s := newScript(t, true, withState(m))
		id := s.open(1, "")
		if method, calls := s.NonResumableStreams(); method != chatMethod ||
			!slices.Equal(calls, []orderstate.MessageID{id}) {
			t.Errorf("%s: non-resumable streams = %v of %s, want the open stream", name, calls, method)
		}
		if _, err := s.join(withState(m)); err == nil || !strings.Contains(err.Error(), chatMethod) {
			t.Errorf("%s: got %v, want an error that names the method", name, err)
		}
	}
}

// Coroutines blocked in Send resume in the order in which they blocked, not in start order.
func TestRestorePreservesOrderOfBlockedSenders(t *testing.T) {
	t.Parallel()
	half := strings.Repeat(" ", wire.WindowSize+100)
	twoWriters := func(r *chatState, stream grpc.ServerStream) error {
		// lines sent per writer
		ctx := stream.Context()
		state := new(wrapperspb.StringValue)
		understudy.StreamState(ctx, state)
		var counts [2]int
		_, _ = fmt.Sscan(state.Value, &counts[0], &counts[1])
		write := func(writer, late int) error {
			for {
				err := understudy.Wait(ctx, 0, func() bool { return len(r.lines) > counts[writer]+late })
				if err != nil {
					return err
				}
				if err := send(stream, fmt.Sprint(writer, ":", counts[writer], half)); err != nil {
					return err
				}
				counts[writer]++
				state.Value = fmt.Sprint(counts[0], counts[1])
			}
		}
		understudy.Go(ctx, func(context.Context) { _ = write(1, 0) })
		return write(0, 2)
	}
	s := newScript(t, true, twoWriters)
	a := s.open(1, "")
	for range 3 { // writer 1 sends a line and blocks on the next; then writer 0 blocks
		s.state.lines = append(s.state.lines, "x")
		s.control(orderstate.MessageID{Session: 2, SeqNum: 99}, orderstate.Abort) // runs an empty turn
	}
	joiner, err := s.join(twoWriters)
	if err != nil {
		t.Fatal(err)
	}
	var received [2]string
	for i, s := range []*script{s, joiner} {
		for range 4 {
			received[i] += s.received(a) + " "
			s.acked[a]++
			s.input(a, pb.StreamMessageType_STREAM_MESSAGE_TYPE_CREDIT, "")
		}
		received[i] = strings.Join(strings.Fields(received[i]), " ")
	}
	if received[0] != received[1] || received[0] != "1:0 1:1 1:2 0:0" {
		t.Errorf("original sent %q, joiner sent %q; want writer 1 first on both", received[0], received[1])
	}
}

func TestResumedHandlerDoesNotDuplicateMetadata(t *testing.T) {
	t.Parallel()
	for _, sent := range []bool{false, true} {
		setMetadata := func(r *chatState, stream grpc.ServerStream) error {
			understudy.StreamState(stream.Context(), new(wrapperspb.Int64Value))
			stream.SetTrailer(metadata.Pairs("b", "2"))
			err := stream.SetHeader(metadata.Pairs("a", "1"))
			if sent && err == nil {
				err = stream.SendHeader(metadata.Pairs("c", "3"))
			}
			if err != nil {
				return err
			}
			return echo(r, stream)
		}
		s := newScript(t, true, setMetadata)
		a := s.open(1, "")
		joiner, err := s.join(setMetadata)
		if err != nil {
			t.Fatalf("header sent = %v: join: %v", sent, err)
		}
		var outputs [2]string
		for i, s := range []*script{s, joiner} {
			s.send(a, "x")
			s.input(a, pb.StreamMessageType_STREAM_MESSAGE_TYPE_CLOSE, "")
			for _, o := range s.outputs(a) {
				if o.End != nil {
					outputs[i] += fmt.Sprint(o.End.Err(), map[string][]string(o.End.Trailer))
				}
				outputs[i] += fmt.Sprintf("%v %q, ", o.Type, o.Message)
			}
		}
		if outputs[0] != outputs[1] || !strings.Contains(outputs[0], "<nil> map[b:[2]]") {
			t.Errorf("header sent = %v: original sent %s, joiner sent %s; want the same", sent, outputs[0], outputs[1])
		}
	}
}

// A condition may depend on state that other handlers rebuild when they resume.
func TestRestoreResumesAllHandlersBeforeEvaluatingConditions(t *testing.T) {
	t.Parallel()
	handle := func(r *chatState, stream grpc.ServerStream) error {
		ctx := stream.Context()
		understudy.StreamState(ctx, new(wrapperspb.BoolValue))
		id := understudy.StreamID(ctx)
		r.members[id] = stream
		defer delete(r.members, id)
		if id != 3 { // every stream but the first just waits for one message
			_, err := receive(stream)
			return err
		}
		err := understudy.Wait(ctx, 0, func() bool { return len(r.lines) > 0 }) // wait for the start signal
		if err == nil {
			err = understudy.Wait(ctx, 0, func() bool { return len(r.members) == 1 })
		}
		if err != nil {
			return err
		}
		return send(stream, "all have left")
	}
	s := newScript(t, true, handle)
	host := s.open(1, "")
	guest := s.open(2, "")
	s.state.lines = []string{"start"}
	s.control(orderstate.MessageID{Session: 2, SeqNum: 99}, orderstate.Abort) // runs an empty turn
	joiner, err := s.join(handle)
	if err != nil {
		t.Fatal(err)
	}
	for name, s := range map[string]*script{"original": s, "joiner": joiner} {
		before := s.received(host)
		s.send(guest, "goodbye")
		if after := s.received(host); before != "" || after != "all have left OK" {
			t.Errorf("%s: host received %q, then %q; want output only after the guest left", name, before, after)
		}
	}
}

// Without tables, a handler that writes while it resumes can wake the correct handlers of other
// streams. Those must keep their handlers, or a recovery would lose their writes too.
func TestWrongResumeIsNotBlamedOnWaitingHandlers(t *testing.T) {
	t.Parallel()
	const wrongStream = 4 // the StreamID of the second stream
	handle := func(r *chatState, stream grpc.ServerStream) error {
		ctx := stream.Context()
		if understudy.StreamID(ctx) != wrongStream {
			return broadcast(r, stream)
		}

		if understudy.StreamState(ctx, new(wrapperspb.BoolValue)) {
			r.lines = append(r.lines, "written while resuming")
			return nil
		}
		return echo(r, stream)
	}
	s := newScript(t, true, handle)
	s.open(1, "")
	s.open(2, "")
	s.open(3, "")

	_, err := s.join(handle)
	failed, ok := errors.AsType[*ResumeError](err)
	if !ok {
		t.Fatalf("got %v, want a ResumeError", err)
	}
	if len(failed.Failures) != 1 || failed.Failures[0].openedAt != wrongStream {
		t.Errorf("got the failures %v, want only that of stream %d", failed.Failures, wrongStream)
	}
}

// Handlers must resume oldest stream first, even if the older one calls Wait while it resumes.
func TestRestoreResumesHandlersInOpeningOrder(t *testing.T) {
	t.Parallel()
	handle := func(r *chatState, stream grpc.ServerStream) error {
		ctx := stream.Context()
		waited := new(wrapperspb.BoolValue)
		if !understudy.StreamState(ctx, waited) {
			waited.Value = len(r.lines) == 0
			r.lines = append(r.lines, "came")
		}
		if waited.Value {
			if err := understudy.Wait(ctx, 0, func() bool { return len(r.lines) > 0 }); err != nil {
				return err
			}
		}
		if len(r.members) == 0 {
			r.members[0] = stream // only the first handler to get here replies
		}
		for {
			line, err := receive(stream)
			if err == nil && r.members[0] == stream {
				err = send(stream, line)
			}
			if err != nil {
				return err
			}
		}
	}
	s := newScript(t, true, handle)
	host := s.open(1, "")
	s.open(2, "")
	joiner, err := s.join(handle)
	if err != nil {
		t.Fatal(err)
	}
	for name, s := range map[string]*script{"original": s, "joiner": joiner} {
		s.send(host, "hello")
		if s.received(host) != "hello" {
			t.Errorf("%s: host received %q, want hello", name, s.received(host))
		}
	}
}
