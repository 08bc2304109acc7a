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

// chatDesc describes streaming methods on the recorder's state, controlled by client commands.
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

	many = 200 // this many 1 kB messages exceed the flow-control window

	typeOpen    = pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN
	typeMessage = pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE
	typeClose   = pb.StreamMessageType_STREAM_MESSAGE_TYPE_CLOSE
	typeCredit  = pb.StreamMessageType_STREAM_MESSAGE_TYPE_CREDIT
)

func stringStreamMethod(
	name string, client, server bool, do func(*recorder, grpc.ServerStream) error,
) testservice.Method {
	return testservice.Streaming[*recorder, *wrapperspb.StringValue, *wrapperspb.StringValue](name, client, server, do)
}

func registerChat(s grpc.ServiceRegistrar) replica.Snapshotter {
	j := registerRecorder(s)
	s.RegisterService(&chatDesc, j)
	return j
}

// talk runs each message as a command and echoes it. Unknown commands are recorded as values.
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
		return understudy.Wait(ctx, 0, func() bool {
			calls++
			if calls > 1 {
				panic(line)
			}
			return false
		})
	case "wait for an exit":
		return understudy.Wait(ctx, 0, func() bool {
			if rec.exits.Load() {
				runtime.Goexit()
			}
			return false
		})
	case "wait":
		return understudy.Wait(ctx, 0, func() bool { return false })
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
		return understudy.Wait(ctx, 0, func() bool { return len(rec.read()) > n })
	case "send later":
		go func() {
			<-ctx.Done() // the handler has returned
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

// count replies with the number of messages received.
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

// list sends the requested number of 1 kB messages.
func (*recorder) list(stream grpc.ServerStream) error {
	line, err := testservice.Receive(stream)
	if err != nil {
		return err
	}
	n, err := strconv.Atoi(line)
	if n < 0 { // a negative count requests a delay
		n = -n
		time.Sleep(time.Second)
	}
	for i := 0; err == nil && i < n; i++ {
		err = testservice.Send(stream, strings.Repeat("x", 1000))
	}
	return err
}

// watch is a read-only method that runs one command and echoes it.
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

// hostileCall is a streaming call made by the hostile client.
type hostileCall struct {
	env      *hostileEnv
	stream   grpc.ClientStream
	cancel   context.CancelFunc
	seqNum   uint64 // sequence number of the OPEN message
	number   uint64
	accepted uint64
}

// newHostileChatEnv starts the chat service and connects the hostile client to all replicas.
func newHostileChatEnv(t *testing.T, opts ...understudytest.Option) *hostileEnv {
	t.Helper()
	s := newHostileEnvWith(t, registerChat, opts...)
	s.attachToBackups()
	sendAttach(t, s.attached, &pb.AttachRequest{Tick: 1}) // the primary reports its lease relative to this message
	return s
}

// startRPC opens the RPC for a streaming call without sending a message.
func (env *hostileEnv) startRPC(method string, h *pb.Header) *hostileCall {
	env.t.Helper()
	// mark earlier calls as unfinished, as their RPCs may arrive later
	h.Type = typeOpen
	h.Outstanding = h.SeqNum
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

// openCall starts a streaming call and sends its OPEN message.
func (env *hostileEnv) openCall(method, text string) *hostileCall {
	env.t.Helper()
	env.seqNum++
	c := env.startRPC(method, env.header(env.seqNum))
	c.sendInput(env.seqNum, wire.Input{Type: typeOpen, Number: 1}, text)
	c.number = 1
	return c
}

// sendNext sends a correctly numbered message.
func (c *hostileCall) sendNext(part pb.StreamMessageType, text string) {
	c.env.t.Helper()
	c.number++
	c.env.seqNum++
	c.sendInput(c.env.seqNum, wire.Input{Type: part, Stream: orderstate.SeqNum(c.seqNum), Number: c.number,
		Accepted: c.accepted}, text)
}

// sendInput sends a message with an arbitrary sequence number.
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
	c.sendWithHeader(&pb.Header{SeqNum: seqNum, Outstanding: seqNum}, payload)
}

func (c *hostileCall) sendWithHeader(header *pb.Header, payload []byte) {
	c.env.t.Helper()
	h, err := marshalHeader(header)
	if err != nil {
		c.env.t.Fatal(err)
	}
	field := protowire.AppendTag(nil, protowire.MaxValidNumber, protowire.BytesType)
	b := append(protowire.AppendString(field, h), payload...)
	if err := c.stream.SendMsg(b); err != nil && !errors.Is(err, io.EOF) {
		c.env.t.Fatal(err)
	}
}

// recv returns the next application message, skipping progress reports.
func (c *hostileCall) recv() (string, error) {
	for {
		var b []byte
		if err := c.stream.RecvMsg(&b); err != nil {
			return "", err
		}
		header, message, err := wire.SplitHeader(b)
		h := new(pb.Header)
		text := new(wrapperspb.StringValue)
		if err := errors.Join(err, proto.Unmarshal(header, h), proto.Unmarshal(message, text)); err != nil {
			c.env.t.Fatalf("decode stream message: %v", err)
		}
		if h.Number > 0 {
			c.accepted = h.Number
			return text.Value, nil
		}
	}
}

// wantEnd drains the stream and checks its final status.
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

func TestInvalidStreamMessageFailsOnlyItsCall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileChatEnv(t)
		input := func(c *hostileCall, change func(*wire.Input)) {
			s.seqNum++
			in := wire.Input{Type: typeMessage, Stream: orderstate.SeqNum(c.seqNum), Number: 2}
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
			}, codes.InvalidArgument, "skipped a stream message"},
			{"a number repeated", func(c *hostileCall) {
				c.sendNext(typeCredit, "")
				input(c, func(in *wire.Input) { in.Number = 2 })
			}, codes.InvalidArgument, "skipped a stream message"},
			{"maximum number", func(c *hostileCall) {
				input(c, func(in *wire.Input) { in.Number = math.MaxUint64 })
			}, codes.InvalidArgument, "skipped a stream message"},
			{"credit for unsent messages", func(c *hostileCall) {
				input(c, func(in *wire.Input) {
					in.Type = typeCredit
					in.Accepted = 7
				})
			}, codes.InvalidArgument, "acknowledged one that was never sent"},
			{"maximum credit", func(c *hostileCall) {
				input(c, func(in *wire.Input) {
					in.Type = typeCredit
					in.Accepted = math.MaxUint64
				})
			}, codes.InvalidArgument, "acknowledged one that was never sent"},
			{"more than a window", func(c *hostileCall) {
				c.sendNext(typeMessage, "wait")
				for range 3 {
					c.sendNext(typeMessage, strings.Repeat("x", wire.WindowSize/2))
				}
			}, codes.ResourceExhausted, "flow control window"},
			{"a message after the half-close", func(c *hostileCall) {
				c.sendNext(typeMessage, "wait")
				c.sendNext(typeClose, "")
				c.sendNext(typeMessage, "hostile")
			}, codes.InvalidArgument, "unexpected STREAM_MESSAGE_TYPE_MESSAGE"},
			{"message after a half-close with a reused seqNum", func(c *hostileCall) { // would bypass interceptors
				again := wire.Input{Type: typeClose, Stream: orderstate.SeqNum(c.seqNum), Number: 2}
				c.sendInput(c.seqNum, again, "")
				c.sendNext(typeMessage, "hostile")
			}, codes.InvalidArgument, "unexpected STREAM_MESSAGE_TYPE_MESSAGE"},
			{"another call's message", func(c *hostileCall) {
				input(c, func(in *wire.Input) { in.Stream++ })
			}, codes.InvalidArgument, "arrived on the RPC of call"},
			{"a second opening", func(c *hostileCall) {
				input(c, func(in *wire.Input) { *in = wire.Input{Type: typeOpen, Number: 1} })
			}, codes.InvalidArgument, "arrived on the RPC of call"},
			{"LAST on a replicated stream", func(c *hostileCall) {
				input(c, func(in *wire.Input) { in.Type = pb.StreamMessageType_STREAM_MESSAGE_TYPE_LAST })
			}, codes.InvalidArgument, "understudy: "},
			{"server-only message type", func(c *hostileCall) {
				input(c, func(in *wire.Input) { in.Type = pb.StreamMessageType_STREAM_MESSAGE_TYPE_END })
			}, codes.InvalidArgument, "invalid stream input"},
			{"no seqNum", func(c *hostileCall) {
				c.sendInput(0, wire.Input{Type: typeMessage, Stream: orderstate.SeqNum(c.seqNum), Number: 2}, "")
			}, codes.InvalidArgument, "arrived on the RPC of call"},
			{"a stock client's connection", func(c *hostileCall) {
				s.seqNum++
				in := wire.Input{Type: typeClose, Stream: orderstate.SeqNum(c.seqNum), Number: 2}
				c.sendWithHeader(&pb.Header{SeqNum: s.seqNum, Outstanding: s.seqNum, Connection: 1}, in.Wrap(nil))
			}, codes.InvalidArgument, "only a forwarding session"},
			{"no header", func(c *hostileCall) {
				if err := c.stream.SendMsg([]byte("\x0a\x01x")); err != nil {
					t.Error(err)
				}
			}, codes.InvalidArgument, "has no header"},
			{"no stream envelope", func(c *hostileCall) {
				s.seqNum++
				c.sendRaw(s.seqNum, []byte("\x0a\x01x"))
			}, codes.InvalidArgument, "understudy: "},
			{"gRPC half-close", func(c *hostileCall) {
				if err := c.stream.CloseSend(); err != nil {
					t.Error(err)
				}
			}, codes.InvalidArgument, "understudy: "},
			{"malformed payload", func(c *hostileCall) {
				s.seqNum++
				in := wire.Input{Type: typeMessage, Stream: orderstate.SeqNum(c.seqNum), Number: 2}
				c.sendRaw(s.seqNum, in.Wrap([]byte{0xff}))
			}, codes.Internal, "unmarshal request"},
		} {
			c := s.openCall(talk, "")
			tt.act(c)
			c.wantEnd(tt.name, tt.code, tt.substr)
			s.checkServing()
		}
	})
}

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
			{"other client's session", talk, header(func(h *pb.Header) { h.Session = 1 }), codes.PermissionDenied,
				"belongs to another client"},
			{"future session", talk, header(func(h *pb.Header) { h.Session = 1 << 40 }), codes.FailedPrecondition,
				"the session is unknown"},
			{"another epoch", talk, header(func(h *pb.Header) { h.DestEpoch++ }), codes.Unavailable,
				"is not the primary"},
			{"no seqNum", talk, header(func(h *pb.Header) { h.SeqNum = 0 }), codes.InvalidArgument,
				"valid open header"},
			{"seqNum on a read-only stream", watch, header(func(*pb.Header) {}), codes.InvalidArgument,
				"valid open header"},
		} {
			s.startRPC(tt.method, tt.header).wantEnd(tt.name, tt.code, tt.substr)
		}
		for name, prefix := range map[string][]byte{
			"malformed": append(protowire.AppendTag(nil, protowire.MaxValidNumber-1, protowire.BytesType), 0xff),
			"no metadata": protowire.AppendString(protowire.AppendTag(nil, protowire.MaxValidNumber-1,
				protowire.BytesType), "\xff\xff"),
		} {
			c := s.startRPC(talk, s.header(s.seqNum))
			in := wire.Input{Type: typeOpen, Number: 1}
			c.sendRaw(s.seqNum, append(prefix, in.Wrap(nil)...))
			c.wantEnd("a prefix that is "+name, codes.InvalidArgument, "understudy: ")
		}
		huge, err := wire.MetadataPrefix(metadata.Pairs("x", strings.Repeat("y", 1<<20)))
		if err != nil {
			t.Fatal(err)
		}
		c := s.startRPC(talk, s.header(s.seqNum))
		in := wire.Input{Type: typeOpen, Number: 1}
		c.sendRaw(s.seqNum, append(huge, in.Wrap(nil)...))
		c.wantEnd("a prefix of 1 MiB", codes.PermissionDenied, "differs between the request and its RPC")
		s.checkServing()
		s.openCall(talk, "").sendNext(typeMessage, "mine") // rejected opens had no effect
		s.wrote = append(s.wrote, "mine")
		time.Sleep(time.Millisecond)
		s.checkServing()
	})
}

// A client must not bypass a method's interceptors by sending its messages on another method's RPC.
func TestStreamMessageOnOtherMethodsRPCIsRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileChatEnv(t)
		c := s.openCall(talk, "")
		c.sendNext(typeMessage, "wait")
		time.Sleep(10 * time.Millisecond)
		other := s.startRPC(count, s.header(c.seqNum))
		other.number = c.number
		other.sendNext(typeMessage, "smuggled")
		other.wantEnd("a message of another method's call", codes.InvalidArgument,
			"does not belong to method /test.Chat/Count")
		s.checkServing()
	})
}

func TestRPCForOtherMethodsCallFreesItsMemory(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileChatEnv(t)
		c := s.openCall(talk, "")
		time.Sleep(time.Second)
		before := s.c.Replica(0).Status().Memory

		s.startRPC(count, s.header(c.seqNum)).wantEnd("an RPC for another method's call", codes.InvalidArgument,
			"does not belong to method /test.Chat/Count")
		synctest.Wait()
		if after := s.c.Replica(0).Status().Memory; after.Used() > before.Used() {
			t.Errorf("memory grew from %+v to %+v", before, after)
		}
	})
}

// The message arrives before its call exists, and waits for the opening on another method's RPC.
func TestStreamMessageCannotAwaitOtherMethodsCall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileChatEnv(t)
		other := s.startRPC(count, s.header(1))
		message, _ := proto.Marshal(wrapperspb.String("smuggled"))
		in := wire.Input{Type: typeMessage, Stream: 1, Number: 2}
		other.sendWithHeader(&pb.Header{SeqNum: 2, Outstanding: 2, After: 1}, in.Wrap(message))
		time.Sleep(10 * time.Millisecond)
		s.openCall(talk, "")
		other.wantEnd("a message of another method's call", codes.InvalidArgument, "understudy: ")
		s.checkServing()
	})
}

// A stream message has no unary reply, so a call that reuses its sequence number must not wait for
// one.
func TestUnaryCallReusingStreamSeqNumFailsFast(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileChatEnv(t)
		c := s.openCall(talk, "")
		c.sendNext(typeMessage, "wait")
		time.Sleep(10 * time.Millisecond)
		start := time.Now()
		_, err := s.call(0, s.header(s.seqNum), "hostile")
		wantStatus(t, "a call with a message's number", err, codes.FailedPrecondition, "reply")
		if took := time.Since(start); took > time.Second {
			t.Errorf("call failed after %v, want at most 1s", took)
		}
		s.checkServing()
	})
}

func TestStreamHandlerPanicFailsOnlyItsCall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileChatEnv(t)
		for line, substr := range map[string]string{
			"panic": "panicked", "exit": "called runtime.Goexit", "wait for a panic": "panicked",
		} {
			c := s.openCall(talk, "")
			c.sendNext(typeMessage, line)
			s.checkServing() // another call makes the Wait condition run again
			c.wantEnd(line, codes.Internal, substr)
			s.checkServing()
		}
		c := s.openCall(talk, "")
		c.sendNext(typeMessage, "send later")
		c.wantEnd("send later", codes.Unknown, "returned")
		s.checkServing()
	})
}

// Another client makes a call, which re-evaluates a handler's understudy.Wait condition. The
// condition calls runtime.Goexit. Only the waiting call may fail.
func TestGoexitInWaitConditionFailsItsCall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileChatEnv(t)
		c := s.openCall(talk, "")
		c.sendNext(typeMessage, "wait for an exit")
		time.Sleep(100 * time.Millisecond) // let the handler reach Wait
		for i := range 3 {
			s.c.State(i).(*recorder).exits.Store(true)
		}
		mustWrite(t, s.c.Dial("new"), "x")
		s.wrote = append(s.wrote, "x")
		c.wantEnd("waiting call", codes.Internal, "called runtime.Goexit")
		s.checkServing()
	})
}

func TestReadOnlyHandlerPanicFailsOnlyItsCall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileChatEnv(t)
		for line, substr := range map[string]string{
			"panic": "panicked", "exit": "called runtime.Goexit",
			"wait":       "Wait is not available in a read-only handler",
			"send later": "returned",
		} {
			c := s.startRPC(watch, s.header(0))
			c.sendInput(0, wire.Input{Type: typeOpen, Number: 1}, line)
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
			t.Errorf("epoch changed to %d, want no failover", n)
		}
	})
}

// A client stops reading, so gRPC flow control blocks the primary's sends. The RPCs must still end
// when the primary is deposed.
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
		for range 20 { // extend the flow-control window without reading any replies
			time.Sleep(time.Millisecond)
			c.accepted += 60
			c.sendNext(typeCredit, "")
		}
		s.startRPC(watch, s.header(0)).sendInput(0, wire.Input{Type: typeOpen, Number: 1}, "flood")
		time.Sleep(time.Second)
		s.checkServing()
		if n := run.Load(); n != 2 {
			t.Fatalf("%d RPCs are running, want 2", n)
		}
		s.c.Link(0).Partition()
		for _, peer := range []string{"replica1", "replica2"} {
			s.c.Network().Partition(simnet.Link{From: "replica0", To: peer})
			s.c.Network().Partition(simnet.Link{From: peer, To: "replica0"})
		}
		time.Sleep(5 * time.Second) // wait for the failover
		s.c.Link(0).Heal()
		for _, peer := range []string{"replica1", "replica2"} {
			s.c.Network().Heal(simnet.Link{From: "replica0", To: peer})
			s.c.Network().Heal(simnet.Link{From: peer, To: "replica0"})
		}
		time.Sleep(time.Second)
		if n := run.Load(); n != 0 || s.c.Replica(0).Status().Role == replica.RolePrimary {
			t.Errorf("%d RPCs are running, want 0 on a deposed primary; status: %+v", n, s.c.Replica(0).Status())
		}
		s.c.AwaitInSync(3)
		s.checkServing()
	})
}

// Each session has a limit on the RPCs of its streaming calls, including idle RPCs.
func TestStreamsPerSessionAreLimited(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileChatEnv(t)
		const most = 2 * wire.MaxStreams // the server allows slack, as clients report closed streams lazily
		fill := func(what, refused string, startCall func() *hostileCall) {
			var open []*hostileCall
			for i := range most {
				open = append(open, startCall())
				if i%100 == 0 { // avoid overflowing the execution queue
					time.Sleep(time.Millisecond)
				}
			}
			time.Sleep(time.Second)
			startCall().wantEnd(what, codes.ResourceExhausted, refused)
			s.checkServing()
			for _, c := range open {
				c.cancel()
			}
			time.Sleep(time.Second)
		}
		const rpcs = "the session has too many streaming RPCs" // retried by the client
		fill("too many idle RPCs", rpcs, func() *hostileCall {
			s.seqNum++
			return s.startRPC(talk, s.header(s.seqNum))
		})
		fill("too many read-only RPCs", rpcs, func() *hostileCall {
			c := s.startRPC(watch, s.header(0))
			c.sendInput(0, wire.Input{Type: typeOpen, Number: 1}, "sleep")
			return c
		})
		fill("too many open calls", rpcs, func() *hostileCall { return s.openCall(talk, "") })
	})
}

// RPCs left on half-open connections must not prevent the same calls from resuming on a new one.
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
			time.Sleep(10 * time.Second)
			s.c.Network().HalfOpen("client", "replica0")
		}
		time.Sleep(10 * time.Second)
		if line, err := testservice.Receive(startCall("hi")); line != "hi" {
			t.Errorf("new watch received %q, %v; want hi", line, err)
		}
		if n := ended.Load(); n > 0 {
			t.Errorf("%d of %d watch streams ended, want all to resume", n, watches)
		}
	})
}
