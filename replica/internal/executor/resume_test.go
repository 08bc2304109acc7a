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
func (s *script) joins(how func(*room, grpc.ServerStream) error) (*script, error) {
	s.t.Helper()
	snapshot, err := s.Machine.Snapshot(Past{Executed: s.k})
	if err != nil {
		return nil, err
	}
	other := talks(s.t, s.app.Method(talk).ClientStreams, how)
	return other, other.restores(s, snapshot)
}

// restores makes s go on with another one's snapshot.
func (s *script) restores(other *script, snapshot *Snapshot) error {
	s.t.Helper()
	given := written(s.t, snapshot)
	_, replies, err := ReadHistory(given.History)
	if err != nil {
		s.t.Fatal(err)
	}
	s.k = other.k
	s.seqNum, s.number, s.taken = maps.Clone(other.seqNum), maps.Clone(other.number), maps.Clone(other.taken)
	return s.Restore([]byte("secret"), other.k, replies, given.State())
}

// written is a snapshot as another replica receives it.
func written(t *testing.T, s *Snapshot) *checkpoint.Cut {
	t.Helper()
	spool := checkpoint.NewSpool("", 1<<20, nil)
	if err := s.Write(spool); err != nil {
		t.Fatal(err)
	}
	given, err := spool.Cut()
	if err != nil {
		t.Fatal(err)
	}
	return given
}

// counts sends back how many lines it has had, and which is kept in Local.
func counts(r *room, stream grpc.ServerStream) error {
	at := new(wrapperspb.Int64Value)
	if !understudy.Local(stream.Context(), at) {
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
func TestJoinersEnterHandlersAgain(t *testing.T) {
	t.Parallel()
	for join := range 6 {
		s := talks(t, true, counts)
		a, b := s.opens(1, ""), s.opens(2, "")
		other := s
		for i := range 5 {
			if i == join {
				var err error
				if other, err = s.joins(counts); err != nil {
					t.Fatalf("joining after %d: %v", join, err)
				}
				*s = *other
			}
			s.says([]orderstate.MessageID{a, b}[i%2], "x")
		}
		if got := s.hears(a); got != "x1 x1 x2 x2 x3" {
			t.Errorf("joined after %d, a hears %q", join, got)
		}
		if got := strings.Join(s.room.lines, " "); got != "came came" {
			t.Errorf("joined after %d, the room has %q", join, got)
		}
	}
}

// A machine takes one state after the other. The handlers that knew the one before have ended by
// then (S16), and the calls go on as on the other replica.
func TestStatesFollowEachOther(t *testing.T) {
	t.Parallel()
	s := talks(t, true, counts)
	a, b := s.opens(1, ""), s.opens(2, "")
	ended := 0
	other, err := s.joins(func(r *room, stream grpc.ServerStream) error {
		defer func() { ended++ }()
		return counts(r, stream)
	})
	for n := range 3 {
		if err != nil || ended != 2*n {
			t.Fatalf("the state %d: %v; %d handlers have ended", n, err, ended)
		}
		s.says(a, "x")
		s.says(b, "x")
		snapshot, err := s.Machine.Snapshot(Past{Executed: s.k})
		if err != nil {
			t.Fatal(err)
		}
		if err := other.restores(s, snapshot); err != nil {
			t.Fatal(err)
		}
	}
	s.says(a, "x")
	other.says(a, "x")
	if got, want := other.hears(a), s.hears(a); got != want || want != "x1 x1 x2 x2 x3 x3 x4" {
		t.Errorf("a hears %q, and of the other replica %q", want, got)
	}
}

// statement sends as many messages of half a window as its request is long; Local has how many are
// still to come.
func statement(_ *room, stream grpc.ServerStream) error {
	request, err := receive(stream)
	rest := new(wrapperspb.Int64Value)
	if !understudy.Local(stream.Context(), rest) {
		rest.Value = int64(len(request))
	}
	for ; err == nil && rest.Value > 0; rest.Value-- {
		err = send(stream, fmt.Sprint(request, rest.Value, strings.Repeat(" ", wire.Window/2)))
	}
	return err
}

// A handler that has only a request receives it again on a replica that joins.
func TestJoinersReceiveTheRequestAgain(t *testing.T) {
	t.Parallel()
	for join := range 3 {
		s := talks(t, false, statement)
		a := s.opens(1, "abc")
		heard := ""
		for i := range 3 {
			if i == join {
				other, err := s.joins(statement)
				if err != nil {
					t.Fatalf("joining after %d: %v", join, err)
				}
				*s = *other
			}
			heard += s.hears(a)
			s.taken[a]++
			s.gives(a, pb.Part_PART_CREDIT, "")
		}
		if got := strings.Join(strings.Fields(heard), " "); got != "abc3 abc2 abc1 OK" {
			t.Errorf("joined after %d, it hears %q", join, got)
		}
	}
}

// watch sends the room's lines as they come; Local has how many it has sent.
func watch(r *room, stream grpc.ServerStream) error {
	ctx, sent := stream.Context(), new(wrapperspb.Int64Value)
	understudy.Local(ctx, sent)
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
func TestJoinersPassConditionsThatHold(t *testing.T) {
	t.Parallel()
	s := talks(t, true, watch)
	a := s.opens(1, "")
	for i := range 3 {
		s.room.lines = append(s.room.lines, fmt.Sprint(i, strings.Repeat("x", wire.Window/2)))
	}
	s.gives(a, pb.Part_PART_CREDIT, "")
	other, err := s.joins(watch)
	if err != nil {
		t.Fatal(err)
	}
	for range 2 {
		other.taken[a]++
		other.gives(a, pb.Part_PART_CREDIT, "")
	}
	if got := other.hears(a); !strings.HasPrefix(got, "2x") {
		t.Errorf("at last it hears %.10q", got)
	}
}

// Who waits for what only one can have, goes on in the same order on a replica that joins.
func TestJoinersKeepTheOrderOfWaiters(t *testing.T) {
	t.Parallel()
	takes := func(r *room, stream grpc.ServerStream) error {
		ctx, begun := stream.Context(), new(wrapperspb.BoolValue)
		understudy.Local(ctx, begun)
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
	s := talks(t, true, takes)
	a, b := s.opens(1, ""), s.opens(2, "")
	s.says(b, "I want it")
	s.says(a, "so do I")
	other, err := s.joins(takes)
	if err != nil {
		t.Fatal(err)
	}
	for name, s := range map[string]*script{"the others": s, "the one that joins": other} {
		s.room.lines = []string{"it"}
		s.ends(orderstate.MessageID{Session: 2, SeqNum: 99}, orderstate.Break) // of nobody
		if got := s.hears(b); got != "it OK" {
			t.Errorf("%s: a hears %q, b %q", name, s.hears(a), got)
		}
	}
}

// A handler that does more than to go where it waited, or that can't be entered again, fails the
// join by name.
func TestHandlersThatCantBeEnteredAgain(t *testing.T) {
	t.Parallel()
	s := talks(t, true, echo)
	s.opens(1, "")
	if _, err := s.joins(echo); err == nil || !strings.Contains(err.Error(), talk) {
		t.Errorf("without Local: %v", err)
	}
	local := func(then func(*room, grpc.ServerStream) error) func(*room, grpc.ServerStream) error {
		return func(r *room, stream grpc.ServerStream) error {
			if understudy.Local(stream.Context(), new(wrapperspb.Int64Value)) {
				return then(r, stream)
			}
			return echo(r, stream)
		}
	}
	for name, then := range map[string]func(*room, grpc.ServerStream) error{
		"returns": func(*room, grpc.ServerStream) error { return nil },
		"sends":   func(_ *room, stream grpc.ServerStream) error { return send(stream, "again") },
		"waits": func(_ *room, stream grpc.ServerStream) error {
			return understudy.Wait(stream.Context(), func() bool { return false })
		},
	} {
		s := talks(t, true, local(then))
		s.opens(1, "")
		if _, err := s.joins(local(then)); err == nil || !strings.Contains(err.Error(), talk) {
			t.Errorf("one that %s: %v", name, err)
		}
	}
}

// A message in Local that is of another type on the replica that joins fails the join. One that is
// too large, or can't be marshalled, is as good as none: the join would wait for ever.
func TestLocalThatCantMove(t *testing.T) {
	t.Parallel()
	keeps := func(m proto.Message) func(*room, grpc.ServerStream) error {
		return func(r *room, stream grpc.ServerStream) error {
			understudy.Local(stream.Context(), m)
			return echo(r, stream)
		}
	}
	s := talks(t, true, keeps(wrapperspb.String("text")))
	s.opens(1, "")
	if _, calls := s.Stays(); len(calls) > 0 {
		t.Errorf("%v can't move", calls)
	}
	if _, err := s.joins(keeps(wrapperspb.Bytes(nil))); err == nil ||
		!strings.Contains(err.Error(), "google.protobuf.BytesValue") {
		t.Errorf("of another type: %v", err)
	}
	for name, m := range map[string]proto.Message{
		"too large": wrapperspb.String(strings.Repeat("x", 1<<20)), "no UTF-8": wrapperspb.String("\xff"),
	} {
		s := talks(t, true, keeps(m))
		id := s.opens(1, "")
		if method, calls := s.Stays(); method != talk || !slices.Equal(calls, []orderstate.MessageID{id}) {
			t.Errorf("%s: %v of %s can't move", name, calls, method)
		}
		if _, err := s.joins(keeps(m)); err == nil || !strings.Contains(err.Error(), talk) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// Two goroutines of one handler wait for its client to read. They go on in the same order on a
// replica that joins, whichever was begun first.
func TestJoinersKeepTheOrderOfWriters(t *testing.T) {
	t.Parallel()
	half := strings.Repeat(" ", wire.Window/2+100)
	tells := func(r *room, stream grpc.ServerStream) error {
		ctx, told := stream.Context(), new(wrapperspb.StringValue) // how many lines each has told
		understudy.Local(ctx, told)
		var counts [2]int
		_, _ = fmt.Sscan(told.Value, &counts[0], &counts[1])
		tell := func(who, late int) error {
			for {
				if err := understudy.Wait(ctx, func() bool { return len(r.lines) > counts[who]+late }); err != nil {
					return err
				}
				if err := send(stream, fmt.Sprint(who, "tells", counts[who], half)); err != nil {
					return err
				}
				counts[who]++
				told.Value = fmt.Sprint(counts[0], counts[1])
			}
		}
		understudy.Go(ctx, func(context.Context) { _ = tell(1, 0) })
		return tell(0, 2)
	}
	s := talks(t, true, tells)
	a := s.opens(1, "")
	for range 3 { // the second one says a line, waits with the next; the first one waits behind that
		s.room.lines = append(s.room.lines, "x")
		s.ends(orderstate.MessageID{Session: 2, SeqNum: 99}, orderstate.Break) // of nobody
	}
	other, err := s.joins(tells)
	if err != nil {
		t.Fatal(err)
	}
	var heard [2]string
	for i, s := range []*script{s, other} {
		for range 4 {
			heard[i] += s.hears(a) + " "
			s.taken[a]++
			s.gives(a, pb.Part_PART_CREDIT, "")
		}
		heard[i] = strings.Join(strings.Fields(heard[i]), " ")
	}
	if heard[0] != heard[1] || heard[0] != "1tells0 1tells1 1tells2 0tells0" {
		t.Errorf("the others say %q, the one that joins %q", heard[0], heard[1])
	}
}

// What a handler has set of metadata before it waited, it sets again when it is entered again. It
// is there once.
func TestJoinersHaveMetadataOnce(t *testing.T) {
	t.Parallel()
	for _, sent := range []bool{false, true} {
		sets := func(r *room, stream grpc.ServerStream) error {
			understudy.Local(stream.Context(), new(wrapperspb.Int64Value))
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
		s := talks(t, true, sets)
		a := s.opens(1, "")
		other, err := s.joins(sets)
		if err != nil {
			t.Fatalf("sent: %v: %v", sent, err)
		}
		var said [2]string
		for i, s := range []*script{s, other} {
			s.says(a, "x")
			s.gives(a, pb.Part_PART_CLOSE, "")
			for _, o := range s.outputs(a) {
				if o.End != nil {
					said[i] += fmt.Sprint(o.End.Err(), map[string][]string(o.End.Trailer))
				}
				said[i] += fmt.Sprintf("%v %q, ", o.Part, o.Message)
			}
		}
		if said[0] != said[1] || !strings.Contains(said[0], "<nil> map[b:[2]]") {
			t.Errorf("sent: %v: the others say %s, the one that joins %s", sent, said[0], said[1])
		}
	}
}

// What a handler waits for may be up to who else is there, which each says when it is entered: so
// all are, before any condition is looked at.
func TestJoinersEnterAllBeforeTheyLook(t *testing.T) {
	t.Parallel()
	hosts := func(r *room, stream grpc.ServerStream) error {
		ctx := stream.Context()
		understudy.Local(ctx, new(wrapperspb.BoolValue))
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
	s := talks(t, true, hosts)
	host, guest := s.opens(1, ""), s.opens(2, "")
	s.room.lines = []string{"it has begun"}
	s.ends(orderstate.MessageID{Session: 2, SeqNum: 99}, orderstate.Break) // of nobody
	other, err := s.joins(hosts)
	if err != nil {
		t.Fatal(err)
	}
	for name, s := range map[string]*script{"the others": s, "the one that joins": other} {
		before := s.hears(host)
		s.says(guest, "goodbye")
		if after := s.hears(host); before != "" || after != "all have left OK" {
			t.Errorf("%s: the host hears %q, and then %q", name, before, after)
		}
	}
}

// Handlers that wait for their callers are entered in the order of their calls, whatever conditions
// they have passed.
func TestJoinersEnterInOrder(t *testing.T) {
	t.Parallel()
	guests := func(r *room, stream grpc.ServerStream) error {
		ctx, waited := stream.Context(), new(wrapperspb.BoolValue)
		if !understudy.Local(ctx, waited) {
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
	s := talks(t, true, guests)
	host, guest := s.opens(1, ""), s.opens(2, "")
	other, err := s.joins(guests)
	if err != nil {
		t.Fatal(err)
	}
	for name, s := range map[string]*script{"the others": s, "the one that joins": other} {
		if s.says(guest, "hello"); s.hears(host) != "hello" {
			t.Errorf("%s: the host hears %q", name, s.hears(host))
		}
	}
}
