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
)

const talk = "/a.B/Talk"

// room is a state that streaming calls share: lines, which everybody hears.
type room struct {
	lines   []string
	members map[uint64]grpc.ServerStream
	how     func(r *room, stream grpc.ServerStream) error
}

func (r *room) Snapshot() (func(io.Writer) error, error) {
	lines := strings.Join(r.lines, "\n")
	return func(w io.Writer) error {
		_, err := io.WriteString(w, lines)
		return err
	}, nil
}

func (r *room) Restore(from io.Reader) error {
	b, err := io.ReadAll(from)
	if r.lines = nil; len(b) > 0 {
		r.lines = strings.Split(string(b), "\n")
	}
	return err
}

// script drives a machine as whoever has its order does.
type script struct {
	*Machine
	t      *testing.T
	room   *room
	k      orderstate.OrderNum
	seqNum map[orderstate.Session]orderstate.SeqNum
	number map[orderstate.MessageID]uint64
	taken  map[orderstate.MessageID]uint64

	ordered []Entry // since its sessions were opened
}

// talks returns a machine with sessions 1 and 2, whose method does how.
func talks(t *testing.T, clientStreams bool, how func(*room, grpc.ServerStream) error) *script {
	t.Helper()
	s := &script{t: t, room: &room{members: map[uint64]grpc.ServerStream{}, how: how},
		seqNum: map[orderstate.Session]orderstate.SeqNum{}, number: map[orderstate.MessageID]uint64{},
		taken: map[orderstate.MessageID]uint64{}}
	app := NewApp(s.room, logs.New(nil), clock.Monotonic())
	app.Register(NewStreaming(talk, s.room, &grpc.StreamDesc{ClientStreams: clientStreams, ServerStreams: true,
		Handler: func(srv any, stream grpc.ServerStream) error {
			return srv.(*room).how(srv.(*room), stream)
		}}, nil))
	s.Machine = New(app, budget.New(256<<20))
	s.Begin([]byte("secret"))
	for n := range orderstate.Session(2) {
		s.k++
		s.Own(orderstate.OrderInfo{OrderNum: s.k, Session: n + 1, Kind: orderstate.Open})
	}
	t.Cleanup(s.Unwind)
	return s
}

// gives orders an input of a call; an opening makes one.
func (s *script) gives(id orderstate.MessageID, part pb.Part, text string) orderstate.MessageID {
	s.t.Helper()
	s.seqNum[id.Session]++
	s.k++
	o := orderstate.OrderInfo{OrderNum: s.k, Session: id.Session, SeqNum: s.seqNum[id.Session]}
	if part == pb.Part_PART_OPEN {
		id = o.Message()
	}
	s.number[id]++
	in := wire.Input{Part: part, Number: s.number[id], Accepted: s.taken[id]}
	if part != pb.Part_PART_OPEN {
		in.Stream = id.SeqNum
	}
	message, err := proto.Marshal(wrapperspb.String(text))
	if err != nil {
		s.t.Fatal(err)
	}
	if s.Take(s.t.Context()) != nil {
		s.t.Fatal("no turn")
	}
	defer s.End()
	body := &Body{Payload: in.Wrap(message)}
	if part == pb.Part_PART_OPEN {
		body.Method = talk
	}
	s.ordered = append(s.ordered, Entry{Ordered: orderstate.Ordered{OrderInfo: o},
		Logged: orderstate.Message{MessageID: o.Message(), Body: body}})
	s.Deliver(s.app.Method(talk), o, 0, body)
	return id
}

func (s *script) opens(session orderstate.Session, text string) orderstate.MessageID {
	s.t.Helper()
	return s.gives(orderstate.MessageID{Session: session}, pb.Part_PART_OPEN, text)
}

func (s *script) says(id orderstate.MessageID, text string) {
	s.t.Helper()
	s.gives(id, pb.Part_PART_MESSAGE, text)
}

// ends orders an entry of the group's own.
func (s *script) ends(id orderstate.MessageID, kind orderstate.Kind) {
	s.t.Helper()
	s.k++
	if s.Take(s.t.Context()) != nil {
		s.t.Fatal("no turn")
	}
	defer s.End()
	o := orderstate.OrderInfo{OrderNum: s.k, Session: id.Session, SeqNum: id.SeqNum, Kind: kind}
	s.ordered = append(s.ordered, Entry{Ordered: orderstate.Ordered{OrderInfo: o}})
	s.Own(o)
	s.Settle(kind == orderstate.Mark)
}

// reader is who sends what a call says.
type reader struct{ woken int }

func (r *reader) Wake() { r.woken++ }

// outputs are what a call has said that its caller hasn't taken.
func (s *script) outputs(id orderstate.MessageID) (outs []Output) {
	st, r := s.Stream(id), new(reader)
	st.Attach(r, 1)
	defer st.Detach(r)
	for after := s.taken[id]; ; {
		o, _ := st.Next(r, after)
		if o.Part == pb.Part_PART_PROGRESS {
			return outs
		}
		outs, after = append(outs, o), o.Number
	}
}

// hears is what a call has said that its caller hasn't taken, and how it has ended.
func (s *script) hears(id orderstate.MessageID) string {
	s.t.Helper()
	if s.Stream(id) == nil {
		return "nothing is known"
	}
	var said []string
	for _, o := range s.outputs(id) {
		var line wrapperspb.StringValue
		switch {
		case o.End != nil:
			said = append(said, status.Code(o.End.Err()).String())
		case proto.Unmarshal(o.Message, &line) != nil:
			s.t.Errorf("%v has said what is no text", id)
		default:
			said = append(said, line.Value)
		}
	}
	return strings.Join(said, " ")
}

func send(stream grpc.ServerStream, text string) error {
	return stream.SendMsg(wrapperspb.String(text))
}

func receive(stream grpc.ServerStream) (string, error) {
	var m wrapperspb.StringValue
	err := stream.RecvMsg(&m)
	return m.Value, err
}

// echo sends back what it receives.
func echo(_ *room, stream grpc.ServerStream) error {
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

// A handler goes on with each message, and says its outputs in that turn.
func TestTurnEndsWhereAHandlerWaits(t *testing.T) {
	t.Parallel()
	s := talks(t, true, echo)
	a, b := s.opens(1, ""), s.opens(2, "")
	s.says(a, "one")
	s.says(b, "two")
	s.says(a, "three")
	s.gives(a, pb.Part_PART_CLOSE, "")
	if got := s.hears(a); got != "one! three! bye OK" {
		t.Errorf("a hears %q", got)
	}
	if got := s.hears(b); got != "two!" {
		t.Errorf("b hears %q", got)
	}
	s.taken[a] = 2
	if got := s.hears(a); got != "bye OK" {
		t.Errorf("after two were taken a hears %q", got)
	}
	if s.Executed() != s.k {
		t.Errorf("%d turns are executed of %d", s.Executed(), s.k)
	}
}

// A method without a client's stream has its only message with the opening.
func TestRequestComesWithTheOpening(t *testing.T) {
	t.Parallel()
	s := talks(t, false, func(_ *room, stream grpc.ServerStream) error {
		line, err := receive(stream)
		for i := 0; err == nil && i < 3; i++ {
			err = send(stream, fmt.Sprint(line, i))
		}
		return err
	})
	if got := s.hears(s.opens(1, "a")); got != "a0 a1 a2 OK" {
		t.Errorf("it hears %q", got)
	}
}

// A message has its place when it comes, and waits there for its handler (S2).
func TestInputsWaitForTheirHandler(t *testing.T) {
	t.Parallel()
	s := talks(t, true, func(r *room, stream grpc.ServerStream) error {
		if err := understudy.Wait(stream.Context(), func() bool { return len(r.lines) > 0 }); err != nil {
			return err
		}
		return echo(r, stream)
	})
	a := s.opens(1, "")
	s.says(a, "one")
	s.says(a, "two")
	if got := s.hears(a); got != "" {
		t.Errorf("a hears %q of a handler that waits for something else", got)
	}
	s.room.lines = append(s.room.lines, "now")
	s.says(a, "three")
	if got := s.hears(a); got != "one! two! three!" {
		t.Errorf("a hears %q", got)
	}
}

// Whoever carries the call next has all that its caller hasn't taken, however often it was sent
// (S5).
func TestOutputsAreKeptUntilTheyAreTaken(t *testing.T) {
	t.Parallel()
	s := talks(t, true, echo)
	a := s.opens(1, "")
	for _, line := range []string{"one", "two", "three"} {
		s.says(a, line)
	}
	for range 3 {
		if got := s.hears(a); got != "one! two! three!" {
			t.Errorf("a hears %q", got)
		}
	}
	s.taken[a] = 2
	s.gives(a, pb.Part_PART_CREDIT, "")
	if got := s.hears(a); got != "three!" {
		t.Errorf("after two were taken a hears %q", got)
	}
}

// When a life is over its handlers have ended, whatever they waited for (S16).
func TestFormerHandlersHaveEnded(t *testing.T) {
	t.Parallel()
	for name, waits := range map[string]func(grpc.ServerStream) error{
		"for a message": func(stream grpc.ServerStream) error {
			_, err := receive(stream)
			return err
		},
		"for a condition": func(stream grpc.ServerStream) error {
			return understudy.Wait(stream.Context(), func() bool { return false })
		},
		"for its client": func(stream grpc.ServerStream) (err error) {
			for err == nil {
				err = send(stream, strings.Repeat("x", wire.Window/2))
			}
			return err
		},
	} {
		var told error
		s := talks(t, true, func(_ *room, stream grpc.ServerStream) error {
			told = waits(stream)
			return told
		})
		s.opens(1, "")
		if told != nil {
			t.Fatalf("one that waits %s was told %v", name, told)
		}
		if s.Unwind(); status.Code(told) != codes.Canceled {
			t.Errorf("one that waits %s was told %v", name, told)
		}
	}
}

// A source's word for which calls it has says nothing of those that it has begun since: it comes on
// another stream, and may overtake them, or be overtaken.
func TestWordOfCallsIsOfThoseBeforeIt(t *testing.T) {
	t.Parallel()
	s := talks(t, true, echo)
	a, b, c := s.opens(1, ""), s.opens(1, ""), s.opens(1, "")
	if gone := s.Keep(1, b.SeqNum, []uint64{uint64(a.SeqNum)}); !slices.Equal(gone, []orderstate.SeqNum{b.SeqNum}) {
		t.Errorf("%v are to be broken, and not %v", gone, b.SeqNum)
	}
	s.ends(b, orderstate.Break)
	s.ends(c, orderstate.Break)
	gone := s.Keep(1, b.SeqNum, []uint64{uint64(a.SeqNum)})
	if len(gone) > 0 || s.Stream(b) != nil || s.Stream(c) == nil {
		t.Errorf("%v are to be broken; kept are %v and %v", gone, s.Stream(b), s.Stream(c))
	}
}

// Conditions are looked at in the order in which they began to wait, after each that goes on.
func TestWaitersGoOnInOrder(t *testing.T) {
	t.Parallel()
	s := talks(t, true, func(r *room, stream grpc.ServerStream) error {
		me := understudy.StreamID(stream.Context())
		for {
			line, err := receive(stream)
			if err != nil {
				return err
			}
			if line == "wait" {
				want := len(r.lines) + 1
				if err := understudy.Wait(stream.Context(), func() bool { return len(r.lines) >= want }); err != nil {
					return err
				}
			}
			r.lines = append(r.lines, fmt.Sprint(line, me))
		}
	})
	a, b, c := s.opens(1, ""), s.opens(2, ""), s.opens(1, "")
	s.says(b, "wait")
	s.says(a, "wait")
	s.says(c, "go")
	if got := strings.Join(s.room.lines, " "); got != "go5 wait4 wait3" {
		t.Errorf("they went on as %q", got)
	}
}

// What a handler begins with Go runs in its turns, and its end is waited for there.
func TestGoRunsInTurns(t *testing.T) {
	t.Parallel()
	s := talks(t, true, func(r *room, stream grpc.ServerStream) error {
		ctx, queue, done := stream.Context(), []string{}, false
		wait := understudy.Go(ctx, func(ctx context.Context) {
			for !done || len(queue) > 0 {
				if err := understudy.Wait(ctx, func() bool { return done || len(queue) > 0 }); err != nil {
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
	a := s.opens(1, "")
	s.says(a, "one")
	s.says(a, "two")
	s.gives(a, pb.Part_PART_CLOSE, "")
	if got := s.hears(a); got != "sent one sent two all OK" {
		t.Errorf("it hears %q", got)
	}
}

// A client that doesn't read stops its own handler, until it has taken something; what others send
// it ends the call (S8).
func TestSlowReaderStopsItselfOnly(t *testing.T) {
	t.Parallel()
	half := strings.Repeat("x", wire.Window/2)
	s := talks(t, true, func(r *room, stream grpc.ServerStream) error {
		r.members[understudy.StreamID(stream.Context())] = stream
		for {
			line, err := receive(stream)
			switch {
			case err != nil:
				return err
			case line == "all":
				for _, id := range []uint64{3, 4} {
					if err := send(r.members[id], half); err != nil && id == 3 {
						return err
					}
				}
			default:
				for i := range 3 {
					if err := send(stream, half); err != nil {
						return err
					}
					r.lines = append(r.lines, fmt.Sprint(line, i))
				}
			}
		}
	})
	a, b := s.opens(1, ""), s.opens(2, "")
	s.says(a, "a")
	if got := strings.Join(s.room.lines, " "); got != "a0" {
		t.Fatalf("without room it has gone on to %q", got)
	}
	s.says(b, "b")
	s.taken[a] = 1
	s.gives(a, pb.Part_PART_CREDIT, "")
	if got := strings.Join(s.room.lines, " "); got != "a0 b0 a1" {
		t.Errorf("they have gone on to %q", got)
	}
	s.taken[a] = 2
	s.gives(a, pb.Part_PART_CREDIT, "")
	s.taken[a] = 3
	s.says(a, "all") // and b has taken nothing
	if got := s.hears(b); !strings.HasSuffix(got, "ResourceExhausted") {
		t.Errorf("b, which doesn't read, hears … %q", got[max(0, len(got)-40):])
	}
	if got := s.hears(a); len(got) != len(half) {
		t.Errorf("a hears %d bytes", len(got))
	}
}

// However a call ends, its handler is told in that turn, and its caller as the replicas have it.
func TestCallsEndInTurns(t *testing.T) {
	t.Parallel()
	var told []error
	s := talks(t, true, func(r *room, stream grpc.ServerStream) error {
		for {
			line, err := receive(stream)
			if err != nil {
				told = append(told, err, stream.Context().Err())
				return nil // it hides it
			}
			if line == "panic" {
				panic("no line today")
			}
		}
	})
	for _, tt := range []struct {
		how  string
		ends func(orderstate.MessageID)
		want string
	}{
		{"a panic", func(id orderstate.MessageID) { s.says(id, "panic") }, "Internal"},
		{"a break", func(id orderstate.MessageID) { s.ends(id, orderstate.Break) }, "Canceled"},
		{"a message too many", func(id orderstate.MessageID) {
			s.gives(id, pb.Part_PART_CLOSE, "")
			s.says(id, "more")
		}, "OK"},
		{"a number that was left out", func(id orderstate.MessageID) { s.number[id]++; s.says(id, "") },
			"InvalidArgument"},
		{"what was never sent", func(id orderstate.MessageID) { s.taken[id] = 7; s.says(id, ""); s.taken[id] = 0 },
			"InvalidArgument"},
		{"the session's end", func(id orderstate.MessageID) {
			s.ends(orderstate.MessageID{Session: 1}, orderstate.Expire)
		}, "nothing is known"},
	} {
		told = nil
		id := s.opens(1, "")
		tt.ends(id)
		if got := s.hears(id); got != tt.want {
			t.Errorf("%s: its caller hears %q, not %q", tt.how, got, tt.want)
		}
		if tt.how != "a panic" && tt.want != "OK" && (len(told) != 2 || told[0] == nil || told[1] == nil) {
			t.Errorf("%s: its handler was told %v", tt.how, told)
		}
	}
}

// Calls that are broken in one turn are told one after the other, each at its own place, as where
// the entries are replayed.
func TestBreaksOfOneTurnHaveTheirOwnPlaces(t *testing.T) {
	t.Parallel()
	s := talks(t, true, func(r *room, stream grpc.ServerStream) error {
		_, err := receive(stream)
		r.lines = append(r.lines, fmt.Sprint(turn.FromContext(stream.Context()).OrderNum()))
		return err
	})
	a, b := s.opens(1, ""), s.opens(2, "")
	for _, id := range []orderstate.MessageID{a, b} {
		s.k++
		s.Own(orderstate.OrderInfo{OrderNum: s.k, Session: id.Session, SeqNum: id.SeqNum, Kind: orderstate.Break})
	}
	s.Settle(false)
	if got := strings.Join(s.room.lines, " "); got != "5 6" {
		t.Errorf("they were told at %s", got)
	}
}

// A handler that waits for a condition goes on in the turn of a unary call that makes it true, and
// draws what that one hasn't drawn.
func TestUnaryCallsWakeWaiters(t *testing.T) {
	t.Parallel()
	draw := func(ctx context.Context) string {
		of := turn.FromContext(ctx)
		return fmt.Sprint(of.OrderNum(), " ", of.Rand().Uint64())
	}
	s := talks(t, true, func(r *room, stream grpc.ServerStream) error {
		err := understudy.Wait(stream.Context(), func() bool { return len(r.lines) > 0 })
		r.lines = append(r.lines, draw(stream.Context()))
		return err
	})
	s.opens(1, "")
	s.k++
	s.Execute(&Invocation{Method: &Method{Name: "/a.B/Say",
		inTurn: func(ctx context.Context, _ any, _ *grpc.UnaryServerInfo, _ grpc.UnaryHandler) (any, error) {
			s.room.lines = append(s.room.lines, draw(ctx))
			return nil, nil
		}}}, orderstate.OrderInfo{OrderNum: s.k, Session: 2, SeqNum: 1}, 0, new(Reply))
	if got := s.room.lines; len(got) != 2 || got[0][:2] != "4 " || got[1][:2] != "4 " || got[0] == got[1] {
		t.Errorf("drawn was %q", got)
	}
}

// Nobody's message overtakes one for which a handler waits that it can be sent: the client that
// others can't tell is one that doesn't read.
func TestNoMessageOvertakesOneThatWaits(t *testing.T) {
	t.Parallel()
	s := talks(t, true, func(r *room, stream grpc.ServerStream) error {
		r.members[understudy.StreamID(stream.Context())] = stream
		for {
			line, err := receive(stream)
			if err != nil {
				return err
			}
			for _, size := range []int{2, 3} { // thirds of a window: the second one waits
				if line == "a" {
					err = errors.Join(err, send(stream, strings.Repeat("a", size*wire.Window/6)))
				}
			}
			if line == "b" {
				err = send(r.members[3], line)
			}
			if err != nil {
				return err
			}
		}
	})
	a, b := s.opens(1, ""), s.opens(2, "")
	s.says(a, "a")
	s.says(a, "a")
	s.says(b, "b")
	if got := s.hears(a); strings.Contains(got, "b") {
		t.Errorf("it hears … %q", got[max(0, len(got)-30):])
	}
}

// Header metadata comes first, the trailer with the end; both as any replica has them.
func TestMetadataOfStreams(t *testing.T) {
	t.Parallel()
	s := talks(t, true, func(_ *room, stream grpc.ServerStream) error {
		if err := stream.SetHeader(metadata.Pairs("a", "1", "b", "2")); err != nil {
			return err
		}
		stream.SetTrailer(metadata.Pairs("c", "3"))
		if err := send(stream, "x"); err != nil {
			return err
		}
		if stream.SetHeader(metadata.Pairs("d", "4")) == nil {
			return errors.New("the header can be set after a message")
		}
		return nil
	})
	outs := s.outputs(s.opens(1, ""))
	if len(outs) != 3 || outs[0].Part != pb.Part_PART_HEADER || outs[2].End == nil || outs[2].End.Err() != nil ||
		outs[2].End.Trailer.Get("c")[0] != "3" {
		t.Fatalf("it says %+v", outs)
	}
	var md pb.Metadata
	if err := proto.Unmarshal(outs[0].Message, &md); err != nil || len(md.Entries) != 2 || md.Entries[0].Key != "a" {
		t.Errorf("the header is %v, %v", &md, err)
	}
}

// A unary handler can't send on streams, nor can what it has begun with understudy.Go: it is told.
func TestUnaryHandlersSendNothingOnStreams(t *testing.T) {
	t.Parallel()
	s := talks(t, true, func(r *room, stream grpc.ServerStream) error {
		r.members[1] = stream
		return understudy.Wait(stream.Context(), func() bool { return false })
	})
	a := s.opens(1, "")
	for _, begins := range []bool{false, true} {
		var err error
		says := func(context.Context) { err = send(s.room.members[1], "x") }
		said := new(Reply)
		s.k++
		s.seqNum[2]++
		s.Execute(&Invocation{Method: &Method{Name: "/a.B/Say",
			inTurn: func(ctx context.Context, _ any, _ *grpc.UnaryServerInfo, _ grpc.UnaryHandler) (any, error) {
				if begins {
					understudy.Go(ctx, says)()
				} else {
					says(ctx)
				}
				return wrapperspb.String(""), nil
			}}}, orderstate.OrderInfo{OrderNum: s.k, Session: 2, SeqNum: s.seqNum[2]}, 0, said)
		if status.Code(err) != codes.FailedPrecondition || said.Err() != nil {
			t.Errorf("begun with Go: %v: %v, and the call has ended with %v", begins, err, said.Err())
		}
	}
	if got := s.hears(a); got != "" {
		t.Errorf("it hears %q", got)
	}
}

// What a handler has begun with understudy.Go, and has ended, is forgotten while the call goes on.
func TestGoroutinesThatHaveEndedAreForgotten(t *testing.T) {
	t.Parallel()
	s := talks(t, true, func(_ *room, stream grpc.ServerStream) error {
		for {
			if _, err := receive(stream); err != nil {
				return err
			}
			understudy.Go(stream.Context(), func(context.Context) {})
		}
	})
	a := s.opens(1, "")
	for range 1000 {
		s.says(a, "x")
	}
	if n := len(s.Stream(a).threads); n > 10 {
		t.Errorf("%d goroutines are kept", n)
	}
}

// A condition that ends the goroutine, as a test's FailNow does, ends its own call. Whoever had the
// turn has only looked; those who wait behind it go on in the next one.
func TestConditionsThatExit(t *testing.T) {
	t.Parallel()
	s := talks(t, true, func(r *room, stream grpc.ServerStream) error {
		exits := understudy.StreamID(stream.Context()) == 3
		if err := understudy.Wait(stream.Context(), func() bool {
			if exits && len(r.lines) > 0 {
				runtime.Goexit()
			}
			return len(r.lines) > 0
		}); err != nil {
			return err
		}
		return send(stream, "woken")
	})
	a, b := s.opens(1, ""), s.opens(2, "")
	s.room.lines = []string{"x"}
	for range 2 {
		looked := make(chan struct{})
		go func() {
			defer close(looked)
			s.ends(orderstate.MessageID{Session: 2, SeqNum: 99}, orderstate.Break) // of nobody
		}()
		<-looked
	}
	if got, other := s.hears(a), s.hears(b); !strings.HasPrefix(got, "Internal") || other != "woken OK" {
		t.Errorf("the one whose condition exits hears %q, the other one %q", got, other)
	}
}

// A handler with a goroutine that it hasn't begun with understudy.Go, as ordinary gRPC code has,
// costs its own call only: no turn waits for it, and no other handler runs beside a turn.
func TestOrdinaryGoroutinesCostTheirCallOnly(t *testing.T) {
	t.Parallel()
	lines := func(stream grpc.ServerStream) (<-chan string, <-chan error) {
		lines, errs := make(chan string), make(chan error, 1)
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
					time.Sleep(time.Millisecond) // fake: the goroutine waits for more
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
			return understudy.Wait(stream.Context(), func() bool {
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
		for _, end := range []orderstate.Kind{orderstate.Request, orderstate.Break, orderstate.Expire} {
			synctest.Test(t, func(t *testing.T) {
				s := talks(t, true, func(r *room, stream grpc.ServerStream) error {
					if understudy.StreamID(stream.Context()) == 3 {
						return ordinary(stream)
					}
					return echo(r, stream)
				})
				a, b := s.opens(1, ""), s.opens(2, "")
				time.Sleep(time.Second) // fake
				for i := range 5 {
					s.says(b, "y")
					time.Sleep(time.Second) // fake
					if s.says(a, "x"); i == 2 && end != orderstate.Request {
						s.ends(a, end)
					}
				}
				if got := s.hears(b); got != "y! y! y! y! y!" {
					t.Errorf("beside one that %s another call hears %q", name, got)
				}
				if got := s.hears(a); end == orderstate.Break && got == "" {
					t.Errorf("of one that %s nobody hears the end", name)
				}
			})
		}
	}
}

// BenchmarkStreamTurn is a turn of a streaming call: a message, and its answer.
func BenchmarkStreamTurn(b *testing.B) {
	s := &script{room: &room{how: echo}}
	app := NewApp(s.room, logs.New(nil), clock.Monotonic())
	app.Register(NewStreaming(talk, s.room, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true,
		Handler: func(srv any, stream grpc.ServerStream) error { return srv.(*room).how(srv.(*room), stream) }}, nil))
	m := New(app, budget.New(256<<20))
	m.Own(orderstate.OrderInfo{OrderNum: 1, Session: 1, Kind: orderstate.Open})
	message, _ := proto.Marshal(wrapperspb.String(strings.Repeat("x", 100)))
	method := app.Method(talk)
	open := wire.Input{Part: pb.Part_PART_OPEN, Number: 1}
	m.Deliver(method, orderstate.OrderInfo{OrderNum: 2, Session: 1, SeqNum: 1}, 0,
		&Body{Method: talk, Payload: open.Wrap(nil)})
	b.ReportAllocs()
	var buf []byte
	for i := range uint64(b.N) {
		in := wire.Input{Part: pb.Part_PART_MESSAGE, Stream: 1, Number: i + 2, Accepted: i}
		buf = in.Wrap(message)
		m.Deliver(method, orderstate.OrderInfo{OrderNum: orderstate.OrderNum(i + 3), Session: 1,
			SeqNum: orderstate.SeqNum(i + 2)}, orderstate.SeqNum(i+1), &Body{Payload: buf})
	}
	b.StopTimer()
	m.Unwind()
}
