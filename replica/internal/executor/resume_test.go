package executor

import (
	"context"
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

// joins restores a snapshot of s on another replica.
func (s *script) join(handle func(*chatState, grpc.ServerStream) error) (*script, error) {
	s.t.Helper()
	snapshot, err := s.Machine.Snapshot(ProtocolState{Executed: s.orderNum})
	if err != nil {
		return nil, err
	}
	joiner := newScript(s.t, s.app.Method(chatMethod).ClientStreams, handle)
	return joiner, joiner.restoreFrom(s, snapshot)
}

// restores makes s go on with another one's snapshot.
func (s *script) restoreFrom(joiner *script, snapshot *Snapshot) error {
	s.t.Helper()
	ckpt := toCheckpoint(s.t, snapshot)
	_, replies, err := ReadHistory(ckpt.History)
	if err != nil {
		s.t.Fatal(err)
	}
	s.orderNum = joiner.orderNum
	s.seqNum, s.number, s.acked = maps.Clone(joiner.seqNum), maps.Clone(joiner.number), maps.Clone(joiner.acked)
	return s.Restore([]byte("secret"), joiner.orderNum, replies, ckpt.State())
}

// written is a snapshot as another replica receives it.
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

// counts sends back how many lines it has had, and which is kept in Local.
func broadcast(r *chatState, stream grpc.ServerStream) error {
	at := new(wrapperspb.Int64Value)
	if !understudy.StreamState(stream.Context(), at) {
		r.lines = append(r.lines, "came")
	}
	r.members[understudy.StreamID(stream.Context())] = stream
	for {
		line, err := receive(stream)
		if err != nil {
			return err
		}
		at.Value++
		for _, id := range slices.Sorted(func(yield func(uint64) bool) {
			for id := range r.members {
				if !yield(id) {
					return
				}
			}
		}) {
			if err := send(r.members[id], fmt.Sprint(line, at.Value)); err != nil {
				return err
			}
		}
	}
}

// A replica that joins after any turn has the same calls, and goes on as the others do (S15).
func TestRestoreResumesStreamHandlers(t *testing.T) {
	t.Parallel()
	for join := range 6 {
		s := newScript(t, true, broadcast)
		a, b := s.open(1, ""), s.open(2, "")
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
			t.Errorf("joined after %d, a hears %q", join, got)
		}
		if got := strings.Join(s.state.lines, " "); got != "came came" {
			t.Errorf("joined after %d, the room has %q", join, got)
		}
	}
}

// A machine takes one state after the other. The handlers that knew the one before have ended by
// then (S16), and the calls go on as on the other replica.
func TestRepeatedRestoreStopsPreviousHandlers(t *testing.T) {
	t.Parallel()
	s := newScript(t, true, broadcast)
	a, b := s.open(1, ""), s.open(2, "")
	ended := 0
	joiner, err := s.join(func(r *chatState, stream grpc.ServerStream) error {
		defer func() { ended++ }()
		return broadcast(r, stream)
	})
	for n := range 3 {
		if err != nil || ended != 2*n {
			t.Fatalf("the state %d: %v; %d handlers have ended", n, err, ended)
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
		t.Errorf("a hears %q, and of the other replica %q", want, got)
	}
}

// statement sends as many messages of half a window as its request is long; Local has how many are
// still to come.
func countdown(_ *chatState, stream grpc.ServerStream) error {
	request, err := receive(stream)
	rest := new(wrapperspb.Int64Value)
	if !understudy.StreamState(stream.Context(), rest) {
		rest.Value = int64(len(request))
	}
	for ; err == nil && rest.Value > 0; rest.Value-- {
		err = send(stream, fmt.Sprint(request, rest.Value, strings.Repeat(" ", wire.Window/2)))
	}
	return err
}

// A handler that has only a request receives it again on a replica that joins.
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
			t.Errorf("joined after %d, it hears %q", join, got)
		}
	}
}

// watch sends the room's lines as they come; Local has how many it has sent.
func watch(r *chatState, stream grpc.ServerStream) error {
	ctx, sent := stream.Context(), new(wrapperspb.Int64Value)
	understudy.StreamState(ctx, sent)
	for {
		if err := understudy.Wait(ctx, func() bool { return len(r.lines) > int(sent.Value) }); err != nil {
			return err
		}
		if err := send(stream, r.lines[sent.Value]); err != nil {
			return err
		}
		sent.Value++
	}
}

// A handler that waits for its client, behind a condition that has come true, gets there again.
func TestResumedHandlerPassesSatisfiedWait(t *testing.T) {
	t.Parallel()
	s := newScript(t, true, watch)
	a := s.open(1, "")
	for i := range 3 {
		s.state.lines = append(s.state.lines, fmt.Sprint(i, strings.Repeat("x", wire.Window/2)))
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
		t.Errorf("at last it hears %.10q", got)
	}
}

// Who waits for what only one can have, goes on in the same order on a replica that joins.
func TestRestorePreservesOrderOfWaiters(t *testing.T) {
	t.Parallel()
	consume := func(r *chatState, stream grpc.ServerStream) error {
		ctx, begun := stream.Context(), new(wrapperspb.BoolValue)
		understudy.StreamState(ctx, begun)
		if !begun.Value {
			if _, err := receive(stream); err != nil {
				return err
			}
			begun.Value = true
		}
		if err := understudy.Wait(ctx, func() bool { return len(r.lines) > 0 }); err != nil {
			return err
		}
		line := r.lines[0]
		r.lines = r.lines[1:]
		return send(stream, line)
	}
	s := newScript(t, true, consume)
	a, b := s.open(1, ""), s.open(2, "")
	s.send(b, "I want it")
	s.send(a, "so do I")
	joiner, err := s.join(consume)
	if err != nil {
		t.Fatal(err)
	}
	for name, s := range map[string]*script{"the others": s, "the one that joins": joiner} {
		s.state.lines = []string{"it"}
		s.control(orderstate.MessageID{Session: 2, SeqNum: 99}, orderstate.Abort) // of nobody
		if got := s.received(b); got != "it OK" {
			t.Errorf("%s: a hears %q, b %q", name, s.received(a), got)
		}
	}
}

// A handler that does more than to go where it waited, or that can't be entered again, fails the
// join by name.
func TestNonResumableHandlerFailsJoin(t *testing.T) {
	t.Parallel()
	s := newScript(t, true, echo)
	s.open(1, "")
	if _, err := s.join(echo); err == nil || !strings.Contains(err.Error(), chatMethod) {
		t.Errorf("without Local: %v", err)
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
			return understudy.Wait(stream.Context(), func() bool { return false })
		},
	} {
		s := newScript(t, true, local(then))
		s.open(1, "")
		if _, err := s.join(local(then)); err == nil || !strings.Contains(err.Error(), chatMethod) {
			t.Errorf("one that %s: %v", name, err)
		}
	}
}

// A message in Local that is of another type on the replica that joins fails the join. One that is
// too large, or can't be marshalled, is as good as none: the join would wait for ever.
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
		t.Errorf("%v can't move", calls)
	}
	if _, err := s.join(withState(wrapperspb.Bytes(nil))); err == nil ||
		!strings.Contains(err.Error(), "google.protobuf.BytesValue") {
		t.Errorf("of another type: %v", err)
	}
	for name, m := range map[string]proto.Message{
		"too large": wrapperspb.String(strings.Repeat("x", 1<<20)), "no UTF-8": wrapperspb.String("\xff"),
	} {
		s := newScript(t, true, withState(m))
		id := s.open(1, "")
		if method, calls := s.NonResumableStreams(); method != chatMethod || !slices.Equal(calls, []orderstate.MessageID{id}) {
			t.Errorf("%s: %v of %s can't move", name, calls, method)
		}
		if _, err := s.join(withState(m)); err == nil || !strings.Contains(err.Error(), chatMethod) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// Two goroutines of one handler wait for its client to read. They go on in the same order on a
// replica that joins, whichever was begun first.
func TestRestorePreservesOrderOfBlockedSenders(t *testing.T) {
	t.Parallel()
	half := strings.Repeat(" ", wire.Window/2+100)
	twoWriters := func(r *chatState, stream grpc.ServerStream) error {
		ctx, state := stream.Context(), new(wrapperspb.StringValue) // how many lines each has told
		understudy.StreamState(ctx, state)
		var counts [2]int
		_, _ = fmt.Sscan(state.Value, &counts[0], &counts[1])
		write := func(writer, late int) error {
			for {
				if err := understudy.Wait(ctx, func() bool { return len(r.lines) > counts[writer]+late }); err != nil {
					return err
				}
				if err := send(stream, fmt.Sprint(writer, "tells", counts[writer], half)); err != nil {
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
	for range 3 { // the second one says a line, waits with the next; the first one waits behind that
		s.state.lines = append(s.state.lines, "x")
		s.control(orderstate.MessageID{Session: 2, SeqNum: 99}, orderstate.Abort) // of nobody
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
	if received[0] != received[1] || received[0] != "1tells0 1tells1 1tells2 0tells0" {
		t.Errorf("the others say %q, the one that joins %q", received[0], received[1])
	}
}

// What a handler has set of metadata before it waited, it sets again when it is entered again. It
// is there once.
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
			t.Fatalf("sent: %v: %v", sent, err)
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
			t.Errorf("sent: %v: the others say %s, the one that joins %s", sent, outputs[0], outputs[1])
		}
	}
}

// What a handler waits for may be up to who else is there, which each says when it is entered: so
// all are, before any condition is looked at.
func TestRestoreResumesAllHandlersBeforeEvaluatingConditions(t *testing.T) {
	t.Parallel()
	handle := func(r *chatState, stream grpc.ServerStream) error {
		ctx := stream.Context()
		understudy.StreamState(ctx, new(wrapperspb.BoolValue))
		id := understudy.StreamID(ctx)
		r.members[id] = stream
		defer delete(r.members, id)
		if id != 3 { // a guest
			_, err := receive(stream)
			return err
		}
		err := understudy.Wait(ctx, func() bool { return len(r.lines) > 0 }) // until the party has begun
		if err == nil {
			err = understudy.Wait(ctx, func() bool { return len(r.members) == 1 })
		}
		if err != nil {
			return err
		}
		return send(stream, "all have left")
	}
	s := newScript(t, true, handle)
	host, guest := s.open(1, ""), s.open(2, "")
	s.state.lines = []string{"it has begun"}
	s.control(orderstate.MessageID{Session: 2, SeqNum: 99}, orderstate.Abort) // of nobody
	joiner, err := s.join(handle)
	if err != nil {
		t.Fatal(err)
	}
	for name, s := range map[string]*script{"the others": s, "the one that joins": joiner} {
		before := s.received(host)
		s.send(guest, "goodbye")
		if after := s.received(host); before != "" || after != "all have left OK" {
			t.Errorf("%s: the host hears %q, and then %q", name, before, after)
		}
	}
}

// Handlers that wait for their callers are entered in the order of their calls, whatever conditions
// they have passed.
func TestRestoreResumesHandlersInOpeningOrder(t *testing.T) {
	t.Parallel()
	handle := func(r *chatState, stream grpc.ServerStream) error {
		ctx, waited := stream.Context(), new(wrapperspb.BoolValue)
		if !understudy.StreamState(ctx, waited) {
			waited.Value = len(r.lines) == 0
			r.lines = append(r.lines, "came")
		}
		if waited.Value {
			if err := understudy.Wait(ctx, func() bool { return len(r.lines) > 0 }); err != nil {
				return err
			}
		}
		if len(r.members) == 0 {
			r.members[0] = stream // the host
		}
		for {
			line, err := receive(stream)
			if err == nil {
				err = send(r.members[0], line)
			}
			if err != nil {
				return err
			}
		}
	}
	s := newScript(t, true, handle)
	host, guest := s.open(1, ""), s.open(2, "")
	joiner, err := s.join(handle)
	if err != nil {
		t.Fatal(err)
	}
	for name, s := range map[string]*script{"the others": s, "the one that joins": joiner} {
		if s.send(guest, "hello"); s.received(host) != "hello" {
			t.Errorf("%s: the host hears %q", name, s.received(host))
		}
	}
}
