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
	stringStreamMethod("Talk", true, true, (*recorder).talk),
	stringStreamMethod("List", false, true, (*recorder).list),
	stringStreamMethod("Count", true, false, (*recorder).count),
	stringStreamMethod("Watch", false, true, (*recorder).watch).ReadOnly(),
	stringStreamMethod("Echo", true, true, (*recorder).echo).ReadOnly(),
	testservice.Streaming[*recorder, *wrapperspb.StringValue, *wrapperspb.Int64Value]("Ticks", true, true,
		(*recorder).ticks).ReadOnly())

const (
	talk       = "/test.Chat/Talk"
	list       = "/test.Chat/List"
	count      = "/test.Chat/Count"
	watch      = "/test.Chat/Watch"
	echoMethod = "/test.Chat/Echo"

	many = 200 // messages of 1 kB, more than a window
)

func stringStreamMethod(name string, client, server bool, do func(*recorder, grpc.ServerStream) error) testservice.Method {
	return testservice.Streaming[*recorder, *wrapperspb.StringValue, *wrapperspb.StringValue](name, client, server, do)
}

func registerChat(s grpc.ServiceRegistrar) replica.Snapshotter {
	j := registerRecorder(s)
	s.RegisterService(&chatDesc, j)
	return j
}

// talk does what each message says, and says so; other words go to the journal.
func (rec *recorder) talk(stream grpc.ServerStream) error {
	ctx := stream.Context()
	understudy.StreamState(ctx, new(wrapperspb.StringValue))
	for {
		line, err := testservice.Receive(stream)
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if err := rec.runCommand(ctx, stream, line); err != nil {
			return err
		}
		if err := testservice.Send(stream, line); err != nil {
			return err
		}
	}
}

func (rec *recorder) runCommand(ctx context.Context, stream grpc.ServerStream, line string) error {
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
			if rec.exits.Load() {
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
		n := len(rec.read())
		return understudy.Wait(ctx, func() bool { return len(rec.read()) > n })
	case "send later":
		go func() {
			<-ctx.Done() // it has returned
			for range 100 {
				_ = testservice.Send(stream, "a straggler")
			}
		}()
		return errors.New("returned")
	default:
		rec.add(line)
	}
	return nil
}

// count says how many messages came.
func (*recorder) count(stream grpc.ServerStream) error {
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
func (*recorder) list(stream grpc.ServerStream) error {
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
func (rec *recorder) watch(stream grpc.ServerStream) error {
	line, err := testservice.Receive(stream)
	if err != nil {
		return err
	}
	if err := rec.runCommand(stream.Context(), stream, line); err != nil {
		return err
	}
	return testservice.Send(stream, line)
}

// chat is a streaming call of the hostile client's.
type hostileCall struct {
	env      *hostileEnv
	stream   grpc.ClientStream
	cancel   context.CancelFunc
	seqNum   uint64 // of its opening
	number   uint64
	accepted uint64
}

// besiegeChat is besiege with streams; the backups hear the hostile client.
func newHostileChatEnv(t *testing.T, opts ...understudytest.Option) *hostileEnv {
	t.Helper()
	s := newHostileEnvWith(t, registerChat, opts...)
	s.attachToBackups()
	sendAttach(t, s.attached, &pb.AttachRequest{Tick: 1}) // what it is sent counts from there (S11)
	return s
}

// streams begins an RPC for a streaming call, and says nothing on it.
func (env *hostileEnv) startRPC(method string, h *pb.Header) *hostileCall {
	env.t.Helper()
	h.Type, h.Outstanding = pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, h.SeqNum // they may overtake each other
	v, err := marshalHeader(h)
	if err != nil {
		env.t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(env.t.Context(), time.Minute)
	env.t.Cleanup(cancel)
	st, err := env.conns[0].NewStream(metadata.AppendToOutgoingContext(ctx, wire.HeaderKey, v),
		&grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method, grpc.ForceCodec(bytesCodec{}))
	if err != nil {
		env.t.Fatal(err)
	}
	return &hostileCall{env: env, stream: st, cancel: cancel, seqNum: h.SeqNum}
}

// opens begins a streaming call.
func (env *hostileEnv) openCall(method, text string) *hostileCall {
	env.t.Helper()
	env.seqNum++
	c := env.startRPC(method, env.header(env.seqNum))
	c.sendInput(env.seqNum, wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, Number: 1}, text)
	c.number = 1
	return c
}

// says sends the next message, as a good client would.
func (c *hostileCall) sendNext(part pb.StreamMessageType, text string) {
	c.env.t.Helper()
	c.number++
	c.env.seqNum++
	c.sendInput(c.env.seqNum, wire.Input{Type: part, Stream: orderstate.SeqNum(c.seqNum), Number: c.number,
		Accepted: c.accepted}, text)
}

// sends sends an input under whatever seqNum.
func (c *hostileCall) sendInput(seqNum uint64, in wire.Input, text string) {
	c.env.t.Helper()
	b, err := proto.Marshal(wrapperspb.String(text))
	if err != nil {
		c.env.t.Fatal(err)
	}
	c.sendRaw(seqNum, in.Wrap(b))
}

func (c *hostileCall) sendRaw(seqNum uint64, payload []byte) {
	c.env.t.Helper()
	h, err := marshalHeader(&pb.Header{SeqNum: seqNum, Outstanding: seqNum})
	if err != nil {
		c.env.t.Fatal(err)
	}
	field := protowire.AppendTag(nil, protowire.MaxValidNumber, protowire.BytesType)
	b := append(protowire.AppendString(field, h), payload...)
	if err := c.stream.SendMsg(b); err != nil && !errors.Is(err, io.EOF) {
		c.env.t.Fatal(err)
	}
}

// hears returns the next message; progress isn't one.
func (c *hostileCall) recv() (string, error) {
	for {
		var b []byte
		if err := c.stream.RecvMsg(&b); err != nil {
			return "", err
		}
		header, message, err := wire.SplitHeader(b)
		h, text := new(pb.Header), new(wrapperspb.StringValue)
		if err := errors.Join(err, proto.Unmarshal(header, h), proto.Unmarshal(message, text)); err != nil {
			c.env.t.Fatalf("an output can't be read: %v", err)
		}
		if h.Number > 0 {
			c.accepted = h.Number
			return text.Value, nil
		}
	}
}

// ends checks how the call ends, after whatever it still says.
func (c *hostileCall) wantEnd(what string, code codes.Code, substr ...string) {
	c.env.t.Helper()
	for {
		if _, err := c.recv(); err != nil {
			if errors.Is(err, io.EOF) {
				err = nil
			}
			wantStatus(c.env.t, what, err, code, substr...)
			return
		}
	}
}

// TestHostileStreamsEndAlone: what a streaming call can't bring ends it, and says why. Nobody else
// notices.
func TestInvalidStreamMessageFailsOnlyItsCall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileChatEnv(t)
		input := func(c *hostileCall, change func(*wire.Input)) {
			s.seqNum++
			in := wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, Stream: orderstate.SeqNum(c.seqNum), Number: 2}
			change(&in)
			c.sendInput(s.seqNum, in, "hostile")
		}
		for _, tt := range []struct {
			name   string
			act    func(*hostileCall)
			code   codes.Code
			substr string
		}{
			{"a number skipped", func(c *hostileCall) {
				input(c, func(in *wire.Input) { in.Number = 3 })
			}, codes.InvalidArgument, "left out a message"},
			{"a number repeated", func(c *hostileCall) {
				c.sendNext(pb.StreamMessageType_STREAM_MESSAGE_TYPE_CREDIT, "")
				input(c, func(in *wire.Input) { in.Number = 2 })
			}, codes.InvalidArgument, "left out a message"},
			{"the last number", func(c *hostileCall) {
				input(c, func(in *wire.Input) { in.Number = math.MaxUint64 })
			}, codes.InvalidArgument, "left out a message"},
			{"credit for what was never sent", func(c *hostileCall) {
				input(c, func(in *wire.Input) { in.Type, in.Accepted = pb.StreamMessageType_STREAM_MESSAGE_TYPE_CREDIT, 7 })
			}, codes.InvalidArgument, "takes what was never sent"},
			{"all credit there is", func(c *hostileCall) {
				input(c, func(in *wire.Input) {
					in.Type, in.Accepted = pb.StreamMessageType_STREAM_MESSAGE_TYPE_CREDIT, math.MaxUint64
				})
			}, codes.InvalidArgument, "takes what was never sent"},
			{"more than a window", func(c *hostileCall) {
				c.sendNext(pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, "wait")
				for range 3 {
					c.sendNext(pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, strings.Repeat("x", wire.Window/2))
				}
			}, codes.ResourceExhausted, "sends more than its window"},
			{"a message after the half-close", func(c *hostileCall) {
				c.sendNext(pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, "wait")
				c.sendNext(pb.StreamMessageType_STREAM_MESSAGE_TYPE_CLOSE, "")
				c.sendNext(pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, "hostile")
			}, codes.InvalidArgument, "after its last"},
			{"a message after a half-close that was none", func(c *hostileCall) { // the interceptors would not see it
				again := wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_CLOSE, Stream: orderstate.SeqNum(c.seqNum), Number: 2}
				c.sendInput(c.seqNum, again, "")
				c.sendNext(pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, "hostile")
			}, codes.InvalidArgument, "after its last"},
			{"another call's message", func(c *hostileCall) {
				input(c, func(in *wire.Input) { in.Stream++ })
			}, codes.InvalidArgument, "comes on the stream of call"},
			{"a second opening", func(c *hostileCall) {
				input(c, func(in *wire.Input) { *in = wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, Number: 1} })
			}, codes.InvalidArgument, "comes on the stream of call"},
			{"the last message, which only reads have", func(c *hostileCall) {
				input(c, func(in *wire.Input) { in.Type = pb.StreamMessageType_STREAM_MESSAGE_TYPE_LAST })
			}, codes.InvalidArgument, "understudy: "},
			{"an output", func(c *hostileCall) {
				input(c, func(in *wire.Input) { in.Type = pb.StreamMessageType_STREAM_MESSAGE_TYPE_END })
			}, codes.InvalidArgument, "has no message that is"},
			{"no seqNum", func(c *hostileCall) {
				c.sendInput(0, wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, Stream: orderstate.SeqNum(c.seqNum), Number: 2}, "")
			}, codes.InvalidArgument, "comes on the stream of call"},
			{"no header", func(c *hostileCall) {
				if err := c.stream.SendMsg([]byte("\x0a\x01x")); err != nil {
					t.Error(err)
				}
			}, codes.InvalidArgument, "has no header"},
			{"no input", func(c *hostileCall) {
				s.seqNum++
				c.sendRaw(s.seqNum, []byte("\x0a\x01x"))
			}, codes.InvalidArgument, "understudy: "},
			{"the end of the RPC's own stream", func(c *hostileCall) {
				if err := c.stream.CloseSend(); err != nil {
					t.Error(err)
				}
			}, codes.InvalidArgument, "understudy: "},
			{"no message", func(c *hostileCall) {
				s.seqNum++
				in := wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, Stream: orderstate.SeqNum(c.seqNum), Number: 2}
				c.sendRaw(s.seqNum, in.Wrap([]byte{0xff}))
			}, codes.Internal, "can't be unmarshalled"},
		} {
			c := s.openCall(talk, "")
			tt.act(c)
			c.wantEnd(tt.name, tt.code, tt.substr)
			s.checkServing()
		}
	})
}

// TestHostileOpeningsAreRefused: RPCs of streaming calls that can't begin.
func TestInvalidStreamOpenIsRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileChatEnv(t)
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
			substr string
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
			s.startRPC(tt.method, tt.header).wantEnd(tt.name, tt.code, tt.substr)
		}
		for name, prefix := range map[string][]byte{
			"malformed": append(protowire.AppendTag(nil, protowire.MaxValidNumber-1, protowire.BytesType), 0xff),
			"no metadata": protowire.AppendString(protowire.AppendTag(nil, protowire.MaxValidNumber-1,
				protowire.BytesType), "\xff\xff"),
		} {
			c := s.startRPC(talk, s.header(s.seqNum))
			in := wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, Number: 1}
			c.sendRaw(s.seqNum, append(prefix, in.Wrap(nil)...))
			c.wantEnd("a prefix that is "+name, codes.InvalidArgument, "understudy: ")
		}
		huge, err := wire.MetadataPrefix(metadata.Pairs("x", strings.Repeat("y", 1<<20)))
		if err != nil {
			t.Fatal(err)
		}
		c := s.startRPC(talk, s.header(s.seqNum))
		in := wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, Number: 1}
		c.sendRaw(s.seqNum, append(huge, in.Wrap(nil)...))
		c.wantEnd("a prefix of 1 MiB", codes.PermissionDenied, "other metadata")
		s.checkServing()
		s.openCall(talk, "").sendNext(pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, "mine") // after all that nothing has begun
		s.wrote = append(s.wrote, "mine")
		time.Sleep(time.Millisecond) // fake
		s.checkServing()
	})
}

// TestMessagesPassTheirMethodsInterceptors: another method's RPC can't bring them.
func TestStreamMessageOnOtherMethodsRPCIsRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileChatEnv(t)
		c := s.openCall(talk, "")
		c.sendNext(pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, "wait")
		time.Sleep(10 * time.Millisecond) // fake
		other := s.startRPC(count, s.header(c.seqNum))
		other.number = c.number
		other.sendNext(pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, "smuggled")
		other.wantEnd("a message of another method's call", codes.InvalidArgument, "is none of /test.Chat/Count")
		s.checkServing()
	})
}

// TestNobodyWaitsForWhatHasNoReply: a call that has a message's number is told so at once.
func TestUnaryCallReusingStreamSeqNumFailsFast(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileChatEnv(t)
		c := s.openCall(talk, "")
		c.sendNext(pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, "wait")
		time.Sleep(10 * time.Millisecond) // fake
		start := time.Now()
		_, err := s.call(0, s.header(s.seqNum), "hostile")
		wantStatus(t, "a call with a message's number", err, codes.FailedPrecondition, "reply")
		if took := time.Since(start); took > time.Second {
			t.Errorf("it has taken %v", took)
		}
		s.checkServing()
	})
}

// TestHandlersThatBreakEndTheirCallAlone: on every replica alike.
func TestStreamHandlerPanicFailsOnlyItsCall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileChatEnv(t)
		for line, substr := range map[string]string{
			"panic": "panicked", "exit": "ended its goroutine", "wait for a panic": "panicked",
		} {
			c := s.openCall(talk, "")
			c.sendNext(pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, line)
			s.checkServing() // in another turn
			c.wantEnd(line, codes.Internal, substr)
			s.checkServing()
		}
		c := s.openCall(talk, "")
		c.sendNext(pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, "send later")
		c.wantEnd("send later", codes.Unknown, "returned")
		s.checkServing()
	})
}

// TestConditionsThatExitEndTheirCall: a new client comes, and the turn of its session's opening is
// where the condition ends the goroutine.
func TestGoexitInWaitConditionFailsItsCall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileChatEnv(t)
		c := s.openCall(talk, "")
		c.sendNext(pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, "wait for an exit")
		time.Sleep(100 * time.Millisecond) // fake: until it waits
		for i := range 3 {
			s.c.State(i).(*recorder).exits.Store(true)
		}
		mustWrite(t, s.c.Dial("new"), "x")
		s.wrote = append(s.wrote, "x")
		c.wantEnd("its call", codes.Internal, "ended its goroutine")
		s.checkServing()
	})
}

// TestReadOnlyHandlersThatBreakEndTheirCallAlone: the primary lives.
func TestReadOnlyHandlerPanicFailsOnlyItsCall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileChatEnv(t)
		for line, substr := range map[string]string{
			"panic": "panicked", "exit": "ended its goroutine", "wait": "waits as any Go code does",
			"send later": "returned",
		} {
			c := s.startRPC(watch, s.header(0))
			c.sendInput(0, wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, Number: 1}, line)
			code := codes.Internal
			switch line {
			case "wait":
				code = codes.FailedPrecondition
			case "send later":
				code = codes.Unknown
			}
			c.wantEnd(line, code, substr)
			s.checkServing()
		}
		if n := s.c.Replica(0).Status().Epoch; n != s.epoch {
			t.Errorf("epoch %d has begun", n)
		}
	})
}

// TestUnreadStreamsEndWithTheirPrimary: a client that lets streams run, and reads nothing, so that
// gRPC has no room for more. When the primary is deposed, its RPCs end all the same.
func TestBlockedStreamsEndWhenPrimaryIsDeposed(t *testing.T) {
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
		s := newHostileChatEnv(t, understudytest.ServerOptions(grpc.StreamInterceptor(counts)))
		c := s.openCall(list, "100000")
		for range 20 { // what it has said by now
			time.Sleep(time.Millisecond) // fake
			c.accepted += 60
			c.sendNext(pb.StreamMessageType_STREAM_MESSAGE_TYPE_CREDIT, "")
		}
		s.startRPC(watch, s.header(0)).sendInput(0, wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, Number: 1}, "flood")
		time.Sleep(time.Second)
		s.checkServing()
		if n := run.Load(); n != 2 {
			t.Fatalf("%d RPCs run", n)
		}
		s.c.Link(0).Partition()
		for _, peer := range []string{"replica1", "replica2"} {
			s.c.Network().Partition(simnet.Link{From: "replica0", To: peer})
			s.c.Network().Partition(simnet.Link{From: peer, To: "replica0"})
		}
		time.Sleep(5 * time.Second) // until another leads
		s.c.Link(0).Heal()
		for _, peer := range []string{"replica1", "replica2"} {
			s.c.Network().Heal(simnet.Link{From: "replica0", To: peer})
			s.c.Network().Heal(simnet.Link{From: peer, To: "replica0"})
		}
		time.Sleep(time.Second)
		if n := run.Load(); n != 0 || s.c.Replica(0).Status().Role == replica.RolePrimary {
			t.Errorf("%d RPCs run at %+v", n, s.c.Replica(0).Status())
		}
		s.c.AwaitInSync(3)
		s.checkServing()
	})
}

// TestOpeningsWithoutEndAreRefused: a session has a bound for its streaming calls, and for the RPCs
// that carry some, or none.
func TestStreamsPerSessionAreLimited(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileChatEnv(t)
		const most = 2 * wire.MaxStreams // as those that have ended are told now and then
		fill := func(what, refused string, startCall func() *hostileCall) {
			var open []*hostileCall
			for i := range most {
				open = append(open, startCall())
				if i%100 == 0 { // or too many wait for their turns
					time.Sleep(time.Millisecond) // fake
				}
			}
			time.Sleep(time.Second) // fake
			startCall().wantEnd(what, codes.ResourceExhausted, refused)
			s.checkServing()
			for _, c := range open {
				c.cancel()
			}
			time.Sleep(time.Second)
		}
		const rpcs = "the session has too many RPCs of streaming calls" // their source tries again
		const calls = "the session has 2000 streaming calls"
		fill("an RPC beside those that say nothing", rpcs, func() *hostileCall {
			s.seqNum++
			return s.startRPC(talk, s.header(s.seqNum))
		})
		fill("an RPC beside those that only read", rpcs, func() *hostileCall {
			c := s.startRPC(watch, s.header(0))
			c.sendInput(0, wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, Number: 1}, "sleep")
			return c
		})
		fill("an RPC beside those of calls", calls, func() *hostileCall { return s.openCall(talk, "") })
		s.openCall(talk, "").wantEnd("a call beside those that nobody has ended", codes.ResourceExhausted, calls)
		s.checkServing()
	})
}

// TestStreamsMakeRoomForTheirSuccessors: what is left at the primary of connections that are gone,
// which nobody tells it, isn't in the way of the same calls on a new one.
func TestHalfOpenStreamsDoNotExhaustStreamLimit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileChatEnv(t)
		conn := s.c.Dial("client")
		startCall := func(line string) grpc.ClientStream {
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
			stream := startCall("sleep")
			go func() {
				if _, err := testservice.Receive(stream); t.Context().Err() == nil {
					t.Logf("a watch has ended: %v", err)
					ended.Add(1)
				}
			}()
		}
		for range 2 {
			time.Sleep(10 * time.Second) // fake
			s.c.Network().HalfOpen("client", "replica0")
		}
		time.Sleep(10 * time.Second) // fake
		if line, err := testservice.Receive(startCall("hi")); line != "hi" {
			t.Errorf("another watch: %q, %v", line, err)
		}
		if n := ended.Load(); n > 0 {
			t.Errorf("%d of %d watches have ended", n, watches)
		}
	})
}
