package replica_test

import (
	"context"
	"errors"
	"io"
	"math"
	"runtime"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// chatDesc is a service of the same journal, with streams that do what they are told.
var chatDesc = testservice.Describe("test.Chat",
	chats("Talk", true, true, (*journal).talk),
	chats("List", false, true, (*journal).list),
	chats("Count", true, false, (*journal).count),
	chats("Watch", false, true, (*journal).watch).ReadOnly(),
	chats("Echo", true, true, (*journal).echo).ReadOnly(),
	testservice.Streaming[*journal, *wrapperspb.StringValue, *wrapperspb.Int64Value]("Ticks", true, true,
		(*journal).ticks).ReadOnly())

const (
	talk  = "/test.Chat/Talk"
	list  = "/test.Chat/List"
	count = "/test.Chat/Count"
	watch = "/test.Chat/Watch"
	back  = "/test.Chat/Echo"

	many = 200 // messages of 1 kB, more than a window
)

func chats(name string, client, server bool, do func(*journal, grpc.ServerStream) error) testservice.Method {
	return testservice.Streaming[*journal, *wrapperspb.StringValue, *wrapperspb.StringValue](name, client, server, do)
}

func registerChat(s grpc.ServiceRegistrar) replica.Snapshotter {
	j := registerJournal(s)
	s.RegisterService(&chatDesc, j)
	return j
}

// talk does what each message says, and says so; other words go to the journal.
func (j *journal) talk(stream grpc.ServerStream) error {
	ctx := stream.Context()
	understudy.Local(ctx, new(wrapperspb.StringValue))
	for {
		line, err := testservice.Receive(stream)
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if err := j.does(ctx, stream, line); err != nil {
			return err
		}
		if err := testservice.Send(stream, line); err != nil {
			return err
		}
	}
}

func (j *journal) does(ctx context.Context, stream grpc.ServerStream, line string) error {
	switch line {
	case "panic":
		panic(line)
	case "exit":
		runtime.Goexit()
	case "wait for a panic":
		calls := 0
		return understudy.Wait(ctx, func() bool {
			if calls++; calls > 1 {
				panic(line)
			}
			return false
		})
	case "wait for an exit":
		return understudy.Wait(ctx, func() bool {
			if j.exits.Load() {
				runtime.Goexit()
			}
			return false
		})
	case "wait":
		return understudy.Wait(ctx, func() bool { return false })
	case "sleep":
		<-ctx.Done()
	case "many":
		for range many {
			if err := testservice.Send(stream, strings.Repeat("x", 1000)); err != nil {
				return err
			}
		}
	case "flood":
		for ctx.Err() == nil {
			_ = testservice.Send(stream, strings.Repeat("x", 1000))
		}
	case "wait for a write":
		n := len(j.read())
		return understudy.Wait(ctx, func() bool { return len(j.read()) > n })
	case "send later":
		go func() {
			<-ctx.Done() // it has returned
			for range 100 {
				_ = testservice.Send(stream, "a straggler")
			}
		}()
		return errors.New("returned")
	default:
		j.add(line)
	}
	return nil
}

// count says how many messages came.
func (*journal) count(stream grpc.ServerStream) error {
	for n := 0; ; n++ {
		_, err := testservice.Receive(stream)
		if errors.Is(err, io.EOF) {
			return testservice.Send(stream, strconv.Itoa(n))
		}
		if err != nil {
			return err
		}
	}
}

// list says as many messages of 1 kB as it is told.
func (*journal) list(stream grpc.ServerStream) error {
	line, err := testservice.Receive(stream)
	if err != nil {
		return err
	}
	n, err := strconv.Atoi(line)
	if n < 0 { // and takes its time
		n = -n
		time.Sleep(time.Second)
	}
	for i := 0; err == nil && i < n; i++ {
		err = testservice.Send(stream, strings.Repeat("x", 1000))
	}
	return err
}

// watch does what it is told, beside the turns.
func (j *journal) watch(stream grpc.ServerStream) error {
	line, err := testservice.Receive(stream)
	if err != nil {
		return err
	}
	if err := j.does(stream.Context(), stream, line); err != nil {
		return err
	}
	return testservice.Send(stream, line)
}

// chat is a streaming call of the hostile client's.
type chat struct {
	s        *siege
	stream   grpc.ClientStream
	cancel   context.CancelFunc
	seqNum   uint64 // of its opening
	number   uint64
	accepted uint64
}

// besiegeChat is besiege with streams; the backups hear the hostile client.
func besiegeChat(t *testing.T, opts ...understudytest.Option) *siege {
	t.Helper()
	s := besiegeService(t, registerChat, opts...)
	s.attacks()
	say(t, s.attached, &pb.AttachRequest{Tick: 1}) // what it is sent counts from there (S11)
	return s
}

// streams begins an RPC for a streaming call, and says nothing on it.
func (s *siege) streams(method string, h *pb.Header) *chat {
	s.t.Helper()
	h.Part, h.Outstanding = pb.Part_PART_OPEN, h.SeqNum // they may overtake each other
	v, err := marshalHeader(h)
	if err != nil {
		s.t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(s.t.Context(), time.Minute)
	s.t.Cleanup(cancel)
	st, err := s.conns[0].NewStream(metadata.AppendToOutgoingContext(ctx, wire.HeaderKey, v),
		&grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method, grpc.ForceCodec(bytesCodec{}))
	if err != nil {
		s.t.Fatal(err)
	}
	return &chat{s: s, stream: st, cancel: cancel, seqNum: h.SeqNum}
}

// opens begins a streaming call.
func (s *siege) opens(method, text string) *chat {
	s.t.Helper()
	s.seqNum++
	c := s.streams(method, s.header(s.seqNum))
	c.sends(s.seqNum, wire.Input{Part: pb.Part_PART_OPEN, Number: 1}, text)
	c.number = 1
	return c
}

// says sends the next message, as a good client would.
func (c *chat) says(part pb.Part, text string) {
	c.s.t.Helper()
	c.number++
	c.s.seqNum++
	c.sends(c.s.seqNum, wire.Input{Part: part, Stream: orderstate.SeqNum(c.seqNum), Number: c.number,
		Accepted: c.accepted}, text)
}

// sends sends an input under whatever seqNum.
func (c *chat) sends(seqNum uint64, in wire.Input, text string) {
	c.s.t.Helper()
	b, err := proto.Marshal(wrapperspb.String(text))
	if err != nil {
		c.s.t.Fatal(err)
	}
	c.sendsRaw(seqNum, in.Wrap(b))
}

func (c *chat) sendsRaw(seqNum uint64, payload []byte) {
	c.s.t.Helper()
	h, err := marshalHeader(&pb.Header{SeqNum: seqNum, Outstanding: seqNum})
	if err != nil {
		c.s.t.Fatal(err)
	}
	field := protowire.AppendTag(nil, protowire.MaxValidNumber, protowire.BytesType)
	b := append(protowire.AppendString(field, h), payload...)
	if err := c.stream.SendMsg(b); err != nil && !errors.Is(err, io.EOF) {
		c.s.t.Fatal(err)
	}
}

// hears returns the next message; progress isn't one.
func (c *chat) hears() (string, error) {
	for {
		var b []byte
		if err := c.stream.RecvMsg(&b); err != nil {
			return "", err
		}
		header, message, err := wire.CutHeader(b)
		h, text := new(pb.Header), new(wrapperspb.StringValue)
		if err := errors.Join(err, proto.Unmarshal(header, h), proto.Unmarshal(message, text)); err != nil {
			c.s.t.Fatalf("an output can't be read: %v", err)
		}
		if h.Number > 0 {
			c.accepted = h.Number
			return text.Value, nil
		}
	}
}

// ends checks how the call ends, after whatever it still says.
func (c *chat) ends(what string, code codes.Code, words ...string) {
	c.s.t.Helper()
	for {
		if _, err := c.hears(); err != nil {
			if errors.Is(err, io.EOF) {
				err = nil
			}
			wants(c.s.t, what, err, code, words...)
			return
		}
	}
}

// TestHostileStreamsEndAlone: what a streaming call can't bring ends it, and says why. Nobody else
// notices.
func TestHostileStreamsEndAlone(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := besiegeChat(t)
		input := func(c *chat, change func(*wire.Input)) {
			s.seqNum++
			in := wire.Input{Part: pb.Part_PART_MESSAGE, Stream: orderstate.SeqNum(c.seqNum), Number: 2}
			change(&in)
			c.sends(s.seqNum, in, "hostile")
		}
		for _, tt := range []struct {
			name  string
			does  func(*chat)
			code  codes.Code
			words string
		}{
			{"a number skipped", func(c *chat) {
				input(c, func(in *wire.Input) { in.Number = 3 })
			}, codes.InvalidArgument, "left out a message"},
			{"a number repeated", func(c *chat) {
				c.says(pb.Part_PART_CREDIT, "")
				input(c, func(in *wire.Input) { in.Number = 2 })
			}, codes.InvalidArgument, "left out a message"},
			{"the last number", func(c *chat) {
				input(c, func(in *wire.Input) { in.Number = math.MaxUint64 })
			}, codes.InvalidArgument, "left out a message"},
			{"credit for what was never sent", func(c *chat) {
				input(c, func(in *wire.Input) { in.Part, in.Accepted = pb.Part_PART_CREDIT, 7 })
			}, codes.InvalidArgument, "takes what was never sent"},
			{"all credit there is", func(c *chat) {
				input(c, func(in *wire.Input) { in.Part, in.Accepted = pb.Part_PART_CREDIT, math.MaxUint64 })
			}, codes.InvalidArgument, "takes what was never sent"},
			{"more than a window", func(c *chat) {
				c.says(pb.Part_PART_MESSAGE, "wait")
				for range 3 {
					c.says(pb.Part_PART_MESSAGE, strings.Repeat("x", wire.Window/2))
				}
			}, codes.ResourceExhausted, "sends more than its window"},
			{"a message after the half-close", func(c *chat) {
				c.says(pb.Part_PART_MESSAGE, "wait")
				c.says(pb.Part_PART_CLOSE, "")
				c.says(pb.Part_PART_MESSAGE, "hostile")
			}, codes.InvalidArgument, "after its last"},
			{"a message after a half-close that was none", func(c *chat) { // the interceptors would not see it
				again := wire.Input{Part: pb.Part_PART_CLOSE, Stream: orderstate.SeqNum(c.seqNum), Number: 2}
				c.sends(c.seqNum, again, "")
				c.says(pb.Part_PART_MESSAGE, "hostile")
			}, codes.InvalidArgument, "after its last"},
			{"another call's message", func(c *chat) {
				input(c, func(in *wire.Input) { in.Stream++ })
			}, codes.InvalidArgument, "comes on the stream of call"},
			{"a second opening", func(c *chat) {
				input(c, func(in *wire.Input) { *in = wire.Input{Part: pb.Part_PART_OPEN, Number: 1} })
			}, codes.InvalidArgument, "comes on the stream of call"},
			{"the last message, which only reads have", func(c *chat) {
				input(c, func(in *wire.Input) { in.Part = pb.Part_PART_LAST })
			}, codes.InvalidArgument, "understudy: "},
			{"an output", func(c *chat) {
				input(c, func(in *wire.Input) { in.Part = pb.Part_PART_END })
			}, codes.InvalidArgument, "has no message that is"},
			{"no seqNum", func(c *chat) {
				c.sends(0, wire.Input{Part: pb.Part_PART_MESSAGE, Stream: orderstate.SeqNum(c.seqNum), Number: 2}, "")
			}, codes.InvalidArgument, "comes on the stream of call"},
			{"no header", func(c *chat) {
				if err := c.stream.SendMsg([]byte("\x0a\x01x")); err != nil {
					t.Error(err)
				}
			}, codes.InvalidArgument, "has no header"},
			{"no input", func(c *chat) {
				s.seqNum++
				c.sendsRaw(s.seqNum, []byte("\x0a\x01x"))
			}, codes.InvalidArgument, "understudy: "},
			{"the end of the RPC's own stream", func(c *chat) {
				if err := c.stream.CloseSend(); err != nil {
					t.Error(err)
				}
			}, codes.InvalidArgument, "understudy: "},
			{"no message", func(c *chat) {
				s.seqNum++
				in := wire.Input{Part: pb.Part_PART_MESSAGE, Stream: orderstate.SeqNum(c.seqNum), Number: 2}
				c.sendsRaw(s.seqNum, in.Wrap([]byte{0xff}))
			}, codes.Internal, "can't be unmarshalled"},
		} {
			c := s.opens(talk, "")
			tt.does(c)
			c.ends(tt.name, tt.code, tt.words)
			s.serves()
		}
	})
}

// TestHostileOpeningsAreRefused: RPCs of streaming calls that can't begin.
func TestHostileOpeningsAreRefused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := besiegeChat(t)
		s.seqNum++
		header := func(change func(*pb.Header)) *pb.Header {
			h := s.header(s.seqNum)
			change(h)
			return h
		}
		for _, tt := range []struct {
			name   string
			method string
			header *pb.Header
			code   codes.Code
			words  string
		}{
			{"another's session", talk, header(func(h *pb.Header) { h.Session = 1 }), codes.PermissionDenied,
				"belongs to another source"},
			{"a session to come", talk, header(func(h *pb.Header) { h.Session = 1 << 40 }), codes.FailedPrecondition,
				"the session is unknown"},
			{"another epoch", talk, header(func(h *pb.Header) { h.DestEpoch++ }), codes.Unavailable,
				"isn't the primary"},
			{"no seqNum", talk, header(func(h *pb.Header) { h.SeqNum = 0 }), codes.InvalidArgument,
				"without its opening"},
			{"a seqNum for what only reads", watch, header(func(*pb.Header) {}), codes.InvalidArgument,
				"without its opening"},
		} {
			s.streams(tt.method, tt.header).ends(tt.name, tt.code, tt.words)
		}
		for name, prefix := range map[string][]byte{
			"malformed": append(protowire.AppendTag(nil, protowire.MaxValidNumber-1, protowire.BytesType), 0xff),
			"no metadata": protowire.AppendString(protowire.AppendTag(nil, protowire.MaxValidNumber-1,
				protowire.BytesType), "\xff\xff"),
		} {
			c := s.streams(talk, s.header(s.seqNum))
			in := wire.Input{Part: pb.Part_PART_OPEN, Number: 1}
			c.sendsRaw(s.seqNum, append(prefix, in.Wrap(nil)...))
			c.ends("a prefix that is "+name, codes.InvalidArgument, "understudy: ")
		}
		huge, err := wire.PutMetadata(metadata.Pairs("x", strings.Repeat("y", 1<<20)))
		if err != nil {
			t.Fatal(err)
		}
		c := s.streams(talk, s.header(s.seqNum))
		in := wire.Input{Part: pb.Part_PART_OPEN, Number: 1}
		c.sendsRaw(s.seqNum, append(huge, in.Wrap(nil)...))
		c.ends("a prefix of 1 MiB", codes.PermissionDenied, "other metadata")
		s.serves()
		s.opens(talk, "").says(pb.Part_PART_MESSAGE, "mine") // after all that nothing has begun
		s.wrote = append(s.wrote, "mine")
		time.Sleep(time.Millisecond) // fake
		s.serves()
	})
}

// TestMessagesPassTheirMethodsInterceptors: another method's RPC can't bring them.
func TestMessagesPassTheirMethodsInterceptors(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := besiegeChat(t)
		c := s.opens(talk, "")
		c.says(pb.Part_PART_MESSAGE, "wait")
		time.Sleep(10 * time.Millisecond) // fake
		other := s.streams(count, s.header(c.seqNum))
		other.number = c.number
		other.says(pb.Part_PART_MESSAGE, "smuggled")
		other.ends("a message of another method's call", codes.InvalidArgument, "is none of /test.Chat/Count")
		s.serves()
	})
}

// TestNobodyWaitsForWhatHasNoReply: a call that has a message's number is told so at once.
func TestNobodyWaitsForWhatHasNoReply(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := besiegeChat(t)
		c := s.opens(talk, "")
		c.says(pb.Part_PART_MESSAGE, "wait")
		time.Sleep(10 * time.Millisecond) // fake
		began := time.Now()
		_, err := s.call(0, s.header(s.seqNum), "hostile")
		wants(t, "a call with a message's number", err, codes.FailedPrecondition, "reply")
		if took := time.Since(began); took > time.Second {
			t.Errorf("it has taken %v", took)
		}
		s.serves()
	})
}

// TestHandlersThatBreakEndTheirCallAlone: on every replica alike.
func TestHandlersThatBreakEndTheirCallAlone(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := besiegeChat(t)
		for line, words := range map[string]string{
			"panic": "panicked", "exit": "ended its goroutine", "wait for a panic": "panicked",
		} {
			c := s.opens(talk, "")
			c.says(pb.Part_PART_MESSAGE, line)
			s.serves() // in another turn
			c.ends(line, codes.Internal, words)
			s.serves()
		}
		c := s.opens(talk, "")
		c.says(pb.Part_PART_MESSAGE, "send later")
		c.ends("send later", codes.Unknown, "returned")
		s.serves()
	})
}

// TestConditionsThatExitEndTheirCall: a new client comes, and the turn of its session's opening is
// where the condition ends the goroutine.
func TestConditionsThatExitEndTheirCall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := besiegeChat(t)
		c := s.opens(talk, "")
		c.says(pb.Part_PART_MESSAGE, "wait for an exit")
		time.Sleep(100 * time.Millisecond) // fake: until it waits
		for i := range 3 {
			s.c.State(i).(*journal).exits.Store(true)
		}
		mustWrite(t, s.c.Dial("new"), "x")
		s.wrote = append(s.wrote, "x")
		c.ends("its call", codes.Internal, "ended its goroutine")
		s.serves()
	})
}

// TestReadOnlyHandlersThatBreakEndTheirCallAlone: the primary lives.
func TestReadOnlyHandlersThatBreakEndTheirCallAlone(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := besiegeChat(t)
		for line, words := range map[string]string{
			"panic": "panicked", "exit": "ended its goroutine", "wait": "waits as any Go code does",
			"send later": "returned",
		} {
			c := s.streams(watch, s.header(0))
			c.sends(0, wire.Input{Part: pb.Part_PART_OPEN, Number: 1}, line)
			code := codes.Internal
			switch line {
			case "wait":
				code = codes.FailedPrecondition
			case "send later":
				code = codes.Unknown
			}
			c.ends(line, code, words)
			s.serves()
		}
		if n := s.c.Replica(0).Status().Epoch; n != s.epoch {
			t.Errorf("epoch %d has begun", n)
		}
	})
}

// TestUnreadStreamsEndWithTheirPrimary: a client that lets streams run, and reads nothing, so that
// gRPC has no room for more. When the primary is deposed, its RPCs end all the same.
func TestUnreadStreamsEndWithTheirPrimary(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var run atomic.Int32
		counts := func(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
			if strings.HasPrefix(info.FullMethod, "/test.Chat/") {
				run.Add(1)
				defer run.Add(-1)
			}
			return handler(srv, ss)
		}
		s := besiegeChat(t, understudytest.ServerOptions(grpc.StreamInterceptor(counts)))
		c := s.opens(list, "100000")
		for range 20 { // what it has said by now
			time.Sleep(time.Millisecond) // fake
			c.accepted += 60
			c.says(pb.Part_PART_CREDIT, "")
		}
		s.streams(watch, s.header(0)).sends(0, wire.Input{Part: pb.Part_PART_OPEN, Number: 1}, "flood")
		time.Sleep(time.Second)
		s.serves()
		if n := run.Load(); n != 2 {
			t.Fatalf("%d RPCs run", n)
		}
		s.c.Link(0).Cut()
		for _, peer := range []string{"replica1", "replica2"} {
			s.c.Network().Cut(simnet.Link{From: "replica0", To: peer})
			s.c.Network().Cut(simnet.Link{From: peer, To: "replica0"})
		}
		time.Sleep(5 * time.Second) // until another leads
		s.c.Link(0).Mend()
		for _, peer := range []string{"replica1", "replica2"} {
			s.c.Network().Mend(simnet.Link{From: "replica0", To: peer})
			s.c.Network().Mend(simnet.Link{From: peer, To: "replica0"})
		}
		time.Sleep(time.Second)
		if n := run.Load(); n != 0 || s.c.Replica(0).Status().Role == replica.Leading {
			t.Errorf("%d RPCs run at %+v", n, s.c.Replica(0).Status())
		}
		s.c.AwaitInSync(3)
		s.serves()
	})
}

// TestOpeningsWithoutEndAreRefused: a session has a bound for its streaming calls, and for the RPCs
// that carry some, or none.
func TestOpeningsWithoutEndAreRefused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := besiegeChat(t)
		const most = 2 * wire.MaxStreams // as those that have ended are told now and then
		fills := func(what, refused string, begins func() *chat) {
			var open []*chat
			for i := range most {
				open = append(open, begins())
				if i%100 == 0 { // or too many wait for their turns
					time.Sleep(time.Millisecond) // fake
				}
			}
			time.Sleep(time.Second) // fake
			begins().ends(what, codes.ResourceExhausted, refused)
			s.serves()
			for _, c := range open {
				c.cancel()
			}
			time.Sleep(time.Second)
		}
		const rpcs = "the session has too many RPCs of streaming calls" // their source tries again
		const calls = "the session has 2000 streaming calls"
		fills("an RPC beside those that say nothing", rpcs, func() *chat {
			s.seqNum++
			return s.streams(talk, s.header(s.seqNum))
		})
		fills("an RPC beside those that only read", rpcs, func() *chat {
			c := s.streams(watch, s.header(0))
			c.sends(0, wire.Input{Part: pb.Part_PART_OPEN, Number: 1}, "sleep")
			return c
		})
		fills("an RPC beside those of calls", calls, func() *chat { return s.opens(talk, "") })
		s.opens(talk, "").ends("a call beside those that nobody has ended", codes.ResourceExhausted, calls)
		s.serves()
	})
}

// TestStreamsMakeRoomForTheirSuccessors: what is left at the primary of connections that are gone,
// which nobody tells it, isn't in the way of the same calls on a new one.
func TestStreamsMakeRoomForTheirSuccessors(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := besiegeChat(t)
		conn := s.c.Dial("client")
		begins := func(line string) grpc.ClientStream {
			stream, err := conn.NewStream(t.Context(), &grpc.StreamDesc{ServerStreams: true}, watch)
			if err == nil {
				err = errors.Join(testservice.Send(stream, line), stream.CloseSend())
			}
			if err != nil {
				t.Fatal(err)
			}
			return stream
		}
		var ended atomic.Int32
		const watches = 900
		for range watches {
			stream := begins("sleep")
			go func() {
				if _, err := testservice.Receive(stream); t.Context().Err() == nil {
					t.Logf("a watch has ended: %v", err)
					ended.Add(1)
				}
			}()
		}
		for range 2 {
			time.Sleep(10 * time.Second) // fake
			s.c.Network().Strand("client", "replica0")
		}
		time.Sleep(10 * time.Second) // fake
		if line, err := testservice.Receive(begins("hi")); line != "hi" {
			t.Errorf("another watch: %q, %v", line, err)
		}
		if n := ended.Load(); n > 0 {
			t.Errorf("%d of %d watches have ended", n, watches)
		}
	})
}
