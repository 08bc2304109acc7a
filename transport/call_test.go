package transport_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/transport"
)

// wantReply fails the test unless the call succeeded with the given reply.
func wantReply(t *testing.T, want string, r result) {
	t.Helper()
	if r.err != nil || r.reply != want {
		t.Fatalf("call = %q, %v; want %q", r.reply, r.err, want)
	}
}

// wantStatus fails the test unless err has the code and its message contains every string in want.
func wantStatus(t *testing.T, err error, code codes.Code, want ...string) {
	t.Helper()
	missing := func(words string) bool { return !strings.Contains(status.Convert(err).Message(), words) }
	if status.Code(err) != code || slices.ContainsFunc(want, missing) {
		t.Fatalf("got %v, want code %v and a message containing %q", err, code, want)
	}
}

func TestRequestHeaderReportsHeldUpTo(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b", "c")
		conn := c.dial()
		for range 3 {
			reply, err := callEcho(ctx, conn, "hello")
			wantReply(t, "hello from a", result{reply: reply, err: err})
		}
		if s := c.mon.Stats(); s.Calls != 3 || s.Retries != 0 || s.Primary != "a" || s.Session == 0 || s.Epoch != 10 {
			t.Errorf("stats = %+v, want 3 calls and no retries at primary a in epoch 10", s)
		}
		for i, q := range c.received() {
			want := &pb.Header{Session: 1, SeqNum: uint64(i + 1), DestEpoch: 10, HeldUpTo: uint64(i + 1),
				Outstanding: 1, Token: tokenOf(1)}
			if !proto.Equal(q.header, want) { // HeldUpTo starts at 1 and grows with each reply
				t.Errorf("call %d: %v; want %v", i, q.header, want)
			}
		}
	})
}

// All attempts and frames of a call have the same payload and low-water mark.
func TestEveryAttemptCarriesTheSameBytes(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b", "c")
		conn := c.dial()
		if _, err := callEcho(ctx, conn, "first"); err != nil {
			t.Fatal(err)
		}
		tries := 0
		c.set(func() {
			c.answer = func(q *request) *answer {
				if strings.Contains(string(q.payload), "slow") { // keeps seqNum 2 outstanding
					a := defaultAnswer(q)
					a.delay = 100 * time.Millisecond
					return a
				}
				tries++
				if tries < 3 {
					return &answer{err: status.Error(codes.Unavailable, "try again")}
				}
				return nil
			}
		})
		slow := callEchoAsync(ctx, conn, "slow")
		synctest.Wait()
		wantReply(t, "large"+strings.Repeat("x", 1<<20)+" from a",
			<-callEchoAsync(ctx, conn, "large"+strings.Repeat("x", 1<<20)))
		wantReply(t, "slow from a", <-slow)
		time.Sleep(time.Millisecond)

		sent := map[uint64][]byte{}
		marks := map[uint64]uint64{}
		for _, q := range c.received() {
			n := q.header.SeqNum
			if b, ok := sent[n]; ok && (string(b) != string(q.payload) || marks[n] != q.header.Outstanding) {
				t.Errorf("retry of seqNum %d differs from the first attempt: %d bytes, %d outstanding",
					n, len(q.payload), q.header.Outstanding)
			}
			sent[n] = q.payload
			marks[n] = q.header.Outstanding
		}
		if len(c.received()) != 5 || marks[2] != 1 || marks[3] != 2 {
			t.Errorf("got %d attempts with outstanding %v, want 5 with 2:1 and 3:2", len(c.received()), marks)
		}
		for _, name := range []string{"b", "c"} {
			frames := c.stream(name).frames()
			if len(frames) != 3 {
				t.Fatalf("got %d frames at %s, want 3", len(frames), name)
			}
			for i, f := range frames {
				if f.SeqNum != uint64(i+1) || string(f.Message) != string(sent[f.SeqNum]) ||
					f.Outstanding != marks[f.SeqNum] || f.Method != echo || f.Session != 1 || f.Group != groupID {
					t.Errorf("%s: frame %d differs from its RPC: %d bytes, %d outstanding",
						name, f.SeqNum, len(f.Message), f.Outstanding)
				}
			}
		}
		if frames := c.stream("a").frames(); len(frames) != 0 {
			t.Errorf("got %d frames at the primary, want 0", len(frames))
		}
		if s := c.mon.Stats(); s.Retries != 2 {
			t.Errorf("stats = %+v, want 2 retries", s)
		}
	})
}

// The request contains a map, so marshalling it again would produce different bytes.
func TestRequestIsMarshalledOnce(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b")
		tries := 0
		c.answer = func(q *request) *answer {
			tries++
			if tries < 10 {
				return &answer{err: status.Error(codes.Unavailable, "again")}
			}
			return nil
		}
		conn := c.dial()
		fields := map[string]any{}
		for i := range 20 {
			fields[fmt.Sprint(i)] = i
		}
		req, err := structpb.NewStruct(fields)
		if err != nil {
			t.Fatal(err)
		}
		if err := conn.Invoke(ctx, echo, req, new(wrapperspb.StringValue)); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Millisecond)
		want := c.stream("b").frames()[0].Message
		for _, q := range c.received() {
			if string(q.payload) != string(want) {
				t.Fatal("an attempt's payload differs from the frame's")
			}
		}
	})
}

// The client requests the missing entries after 5 ms, and then every 20 ms.
func TestReplyWaitsForEarlierOrderEntries(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b")
		c.answer = func(q *request) *answer {
			return &answer{header: &pb.Header{SourceEpoch: 10, OrderNum: 5, Stable: 1, RequiredSet: 1,
				LeaseRemainingUs: 1e6}}
		}
		conn := c.dial()
		call := callEchoAsync(ctx, conn, "hello")
		time.Sleep(2 * time.Millisecond)
		second := callEchoAsync(ctx, conn, "hello") // waits for the same entries
		asked := func() (n int) {
			for _, msg := range c.stream("a").sent() {
				if w := msg.OrderRequest; w != nil {
					if w.Epoch != 10 || w.HeldUpTo != 1 {
						t.Errorf("order request = %v, want epoch 10 and HeldUpTo 1", w)
					}
					n++
				}
			}
			return n
		}
		for _, step := range []struct {
			after time.Duration
			asked int
		}{{2 * time.Millisecond, 0}, {2 * time.Millisecond, 1}, {18 * time.Millisecond, 1}, {3 * time.Millisecond, 2}} {
			time.Sleep(step.after)
			synctest.Wait()
			if n := asked(); n != step.asked {
				t.Fatalf("got %d order requests, want %d", n, step.asked)
			}
		}
		c.broadcast(&pb.AttachResponse{SourceOrderInfo: []*pb.Run{c.run(2, 4)}})
		synctest.Wait()
		select {
		case r := <-call:
			t.Fatalf("reply was accepted despite a gap in the order: %+v", r)
		default:
		}
		c.broadcast(&pb.AttachResponse{SourceOrderInfo: []*pb.Run{c.run(5, 5)}})
		wantReply(t, "hello from a", <-call)
		wantReply(t, "hello from a", <-second)
	})
}

// At Stable, a reply waits until each required backup has acknowledged it in the reply's epoch or
// has been evicted.
func TestStableRepliesWaitForTheRequiredSet(t *testing.T) {
	t.Parallel()
	for name, opts := range map[string]struct {
		level pb.Level
		conn  []transport.Option
		call  []grpc.CallOption
	}{
		"group":  {level: pb.Level_LEVEL_STABLE},
		"client": {level: pb.Level_LEVEL_REFLECTED, conn: []transport.Option{transport.WithLevel(understudy.Stable)}},
		"call":   {level: pb.Level_LEVEL_DIRECT, call: []grpc.CallOption{transport.CallLevel(understudy.Stable)}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			runInFakeTime(t, func(t *testing.T, ctx context.Context) {
				c := newCluster(t, "a", "b", "c")
				c.level = opts.level
				conn := c.dial(opts.conn...)
				call := callEchoAsync(ctx, conn, "hello", opts.call...)
				wantBlocked := func(reason string) {
					t.Helper()
					synctest.Wait()
					select {
					case r := <-call:
						t.Fatalf("%s: reply was accepted too early: %+v", reason, r)
					default:
					}
				}
				wantBlocked("no acknowledgements")
				level := c.received()[0].header.Level
				if (level == pb.Level_LEVEL_STABLE) != (opts.level != pb.Level_LEVEL_STABLE) {
					t.Errorf("header level = %v for a group at %v, want it set only above the group's level",
						level, opts.level)
				}
				if f := c.stream("b").frames(); len(f) != 1 || f[0].Level != c.received()[0].header.Level {
					t.Errorf("frames at b = %v, want one without delay, at the call's level", f)
				}
				ack := func(name string, epoch, k uint64) {
					c.stream(name).send(&pb.AttachResponse{Acknowledgement: &pb.Acknowledgement{Epoch: epoch,
						OrderNum: k}})
				}
				ack("b", 10, 2)
				wantBlocked("c is missing")
				ack("c", 9, 2)
				wantBlocked("c has acknowledged in another epoch")
				ack("c", 10, 1)
				wantBlocked("c has acknowledged an earlier entry")
				c.set(func() {
					c.number = 2
					c.required = c.required[:1]
				}) // c is evicted
				c.broadcast(&pb.AttachResponse{RequiredSet: c.requiredSet()})
				wantReply(t, "hello from a", <-call)
			})
		})
	}
}

// The call is retried at the new primary with the same seqNum.
func TestRepliesOfOlderEpochsAreDropped(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b", "c")
		c.answer = func(q *request) *answer {
			if q.replica.member.Name == "a" { // replies only after the client has canceled the attempt
				a := defaultAnswer(q)
				<-q.ctx.Done()
				return a
			}
			return nil
		}
		conn := c.dial()
		first := callEchoAsync(ctx, conn, "first")
		second := callEchoAsync(ctx, conn, "second")
		synctest.Wait()
		c.elect("b", 2)
		c.startServing()
		wantReply(t, "first from b", <-first)
		wantReply(t, "second from b", <-second)
		seqNums := map[string]map[uint64]bool{"a": {}, "b": {}}
		for _, q := range c.received() {
			seqNums[q.replica.member.Name][q.header.SeqNum] = true
			if b := q.replica.member.Name == "b"; b && q.header.DestEpoch != 20 {
				t.Errorf("retry has epoch %d, want 20", q.header.DestEpoch)
			}
		}
		if fmt.Sprint(seqNums["a"]) != fmt.Sprint(seqNums["b"]) {
			t.Errorf("seqNums were %v at a and %v at b, want the same", seqNums["a"], seqNums["b"])
		}
		if s := c.mon.Stats(); s.Failovers != 1 || s.Primary != "b" || s.Retries != 2 {
			t.Errorf("stats = %+v, want 1 failover to b and 2 retries", s)
		}
	})
}

// A new epoch drops the old epoch's replies, whether they await delivery or arrive later.
func TestNewEpochDropsUndeliveredReplies(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b", "c")
		c.answer = func(q *request) *answer {
			if q.replica.member.Name == "a" {
				// The client cannot deliver this reply, because it lacks earlier order entries.
				return &answer{header: &pb.Header{SourceEpoch: 10, OrderNum: 9, LeaseRemainingUs: 60e6}}
			}
			c.mu.Lock()
			again := q.header.SeqNum == 1 && len(c.calls) < 4
			c.mu.Unlock()
			if again { // send a reply that is valid except that it has the old epoch
				h := &pb.Header{SourceEpoch: 10, OrderNum: 2, LeaseRemainingUs: 60e6, Stable: 9}
				return &answer{header: h}
			}
			return nil
		}
		conn := c.dial()
		call := callEchoAsync(ctx, conn, "hello")
		time.Sleep(time.Millisecond)
		elected := time.Now()
		c.elect("b", 2)
		c.startServing()
		wantReply(t, "hello from b", <-call)
		if at := c.received()[1].at; at != elected {
			t.Errorf("retried %v after the new epoch, want no delay", at.Sub(elected))
		}
		if n := len(c.received()); n != 4 {
			t.Errorf("got %d attempts, want 4", n)
		}
		if s := c.mon.Stats(); s.Fenced != 3 {
			t.Errorf("Fenced = %d, want 3: one held reply and two late ones", s.Fenced)
		}
	})
}

// The lease expires before a reply arrives, or while it waits for order entries. Those entries are
// then not enough: the client keeps the reply until the primary confirms that it is stable.
func TestLateReplyWaitsUntilItIsStable(t *testing.T) {
	t.Parallel()
	for _, delay := range []time.Duration{50 * time.Millisecond, 30 * time.Millisecond} {
		runInFakeTime(t, func(t *testing.T, ctx context.Context) {
			c := newCluster(t, "a", "b")
			c.answer = func(q *request) *answer {
				a := defaultAnswer(q)
				a.header.LeaseRemainingUs = 50_000
				a.header.SourceOrderInfo = nil
				a.delay = delay
				return a
			}
			call := callEchoAsync(ctx, c.dial(), "hello")
			time.Sleep(60 * time.Millisecond)
			c.broadcast(&pb.AttachResponse{SourceOrderInfo: []*pb.Run{c.run(1, 2)}})
			select {
			case r := <-call:
				t.Fatalf("a late reply was accepted without a confirmation: %+v", r)
			case <-time.After(100 * time.Millisecond):
			}

			sent := c.stream("a").sent()
			if last := sent[len(sent)-1]; !last.GetOrderRequest().GetStable() {
				t.Errorf("the last message is %v, want a request for the stable point", last)
			}
			c.broadcast(&pb.AttachResponse{StableEpoch: 10, Stable: 2})
			wantReply(t, "hello from a", <-call)
			if s := c.mon.Stats(); s.Expired != 1 || s.Retries != 0 {
				t.Errorf("stats = %+v, want 1 expired reply and no retry", s)
			}
		})
	}
}

func TestRejectedCallIsRetriedAtNextPrimary(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b")
		conn := c.dial()
		if _, err := callEcho(ctx, conn, "hello"); err != nil {
			t.Fatal(err)
		}
		c.crash("a")
		call := callEchoAsync(ctx, conn, "again")
		time.Sleep(400 * time.Millisecond)
		synctest.Wait()
		c.elect("b", 3)
		c.startServing()
		r := <-call
		wantReply(t, "again from b", r)
		if r.took > 401*time.Millisecond { // the new epoch ends the backoff early
			t.Errorf("call took %v, want at most 401ms", r.took)
		}
	})
}

// crashBeforeTrailer serves a unary call, but crashes between the response message and the trailer.
func (r *replica) crashBeforeTrailer(_ any, ss grpc.ServerStream) error {
	message := new(emptypb.Empty)
	if err := ss.RecvMsg(message); err != nil {
		return err
	}
	header := metadata.ValueFromIncomingContext(ss.Context(), wire.HeaderKey)[0]
	q := &request{replica: r, ctx: ss.Context(), header: new(pb.Header)}
	if err := proto.Unmarshal([]byte(header), q.header); err != nil {
		return err
	}
	r.c.set(func() { r.c.calls = append(r.c.calls, q) })
	signed, err := proto.Marshal(r.defaultAnswer(q).header)
	if err != nil {
		return err
	}
	ss.SetTrailer(metadata.Pairs(wire.HeaderKey, string(signed)))
	if err := ss.SendMsg(message); err != nil || len(r.c.received()) > 1 {
		return err
	}
	synctest.Wait()
	go r.srv.Stop()
	<-ss.Context().Done()
	return ss.Context().Err()
}

// The connection's Unavailable error must not reach the caller, because it would claim that the
// call was not executed.
func TestTruncatedReplyHasUnknownOutcome(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b", "c")
		conn := c.dial()
		ctx, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		err := conn.Invoke(ctx, "/test.Echo/Half", wrapperspb.String("once"), new(wrapperspb.StringValue))
		wantStatus(t, err, codes.DeadlineExceeded, "the outcome is unknown") // no backup takes over
		if n := len(c.received()); n != 1 {
			t.Errorf("got %d attempts, want 1", n)
		}
	})
}

// The code is gRPC's. Its usual meaning is that the call was not executed, so the message corrects
// that.
func TestOversizedReplyReportsExecution(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b", "c")
		conn := c.dial()
		err := conn.Invoke(ctx, "/test.Echo/Call", wrapperspb.String(strings.Repeat("x", 20_000)),
			new(wrapperspb.StringValue), grpc.MaxCallRecvMsgSize(10_000))
		wantStatus(t, err, codes.ResourceExhausted, "the call was executed")
	})
}

// A proxy that is built on gRPC reports a reply that exceeds its own limits without the trailer of
// the replica. Only the size in the text distinguishes that from a rejected request.
func TestSizeErrorOfProxyIsRejectionOnlyForRequest(t *testing.T) {
	t.Parallel()
	for text, code := range map[string]codes.Code{ // the request has 7 bytes
		"grpc: received message larger than max (7 vs. 6)":             codes.ResourceExhausted,
		"grpc: received message after decompression larger than max 6": codes.ResourceExhausted,
		"trying to send message larger than max (7 vs. 6)":             codes.ResourceExhausted,
		"grpc: received message larger than max (77 vs. 6)":            codes.Internal,
		"grpc: received message after decompression larger than max 7": codes.Internal,
		"trying to send message larger than max (77 vs. 6)":            codes.Internal,
	} {
		t.Run(text, func(t *testing.T) {
			t.Parallel()
			runInFakeTime(t, func(t *testing.T, ctx context.Context) {
				c := newCluster(t, "a", "b")
				c.answer = func(*request) *answer {
					return &answer{err: status.Error(codes.ResourceExhausted, text), trailersOnly: true}
				}
				_, err := callEcho(ctx, c.dial(), "hello")
				wantStatus(t, err, code, text)
			})
		})
	}
}

func TestFinalErrorsAreNotRetried(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name   string
		answer answer
		code   codes.Code
		want   string
		tries  int
	}{
		{"unavailable", answer{header: &pb.Header{SourceEpoch: 10}, err: status.Error(codes.Unavailable, "not now")},
			codes.Unavailable, "not now", 1},
		{"exhausted", answer{header: &pb.Header{SourceEpoch: 10}, err: status.Error(codes.ResourceExhausted, "full")},
			codes.ResourceExhausted, "full", 1},
		{"inner interceptor",
			answer{header: &pb.Header{SourceEpoch: 10}, err: status.Error(codes.PermissionDenied, "no")},
			codes.PermissionDenied, "no", 1},
		{"outer interceptor", answer{err: status.Error(codes.Unauthenticated, "no token")}, codes.Unauthenticated,
			"no token", 1},
		{"exhausted without header", answer{err: status.Error(codes.ResourceExhausted, "too large")}, codes.Internal,
			"too large", 1},
		{"answered", answer{header: &pb.Header{SourceEpoch: 10, RejectReason: pb.RejectReason_REJECT_REASON_ANSWERED},
			err: status.Error(codes.FailedPrecondition, "")}, codes.Internal, "seqNum 1 of session 1", 1},
		{"no header", answer{}, codes.Internal, "without a valid header", 1},
		{"malformed header", answer{raw: "\xff"}, codes.Internal, "without a valid header", 1},
		{"malformed run", answer{header: &pb.Header{SourceEpoch: 10, OrderNum: 2, LeaseRemainingUs: 1e6,
			SourceOrderInfo: []*pb.Run{{Epoch: 10}}}}, codes.Internal, "without a valid header", 1},
		{"conflicting epoch start", answer{header: &pb.Header{SourceEpoch: 10, OrderNum: 2, LeaseRemainingUs: 1e6,
			SourceOrderInfo: []*pb.Run{{Epoch: 10, EpochFirst: 2, First: 2, Count: 1}}}}, codes.Internal,
			"without a valid header", 1},
		{"by the handler", answer{header: &pb.Header{SourceEpoch: 10, OrderNum: 2, Stable: 2, LeaseRemainingUs: 1e6,
			Code: uint32(codes.Unavailable)}, err: status.Error(codes.Unavailable, "handler error")}, codes.Unavailable,
			"handler error", 1},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			runInFakeTime(t, func(t *testing.T, ctx context.Context) {
				c := newCluster(t, "a", "b")
				c.answer = func(*request) *answer { return &tt.answer }
				_, err := callEcho(ctx, c.dial(), "hello")
				wantStatus(t, err, tt.code, tt.want)
				if n := len(c.received()); n != tt.tries {
					t.Errorf("got %d attempts, want %d", n, tt.tries)
				}
			})
		})
	}
}

// The code is Canceled, DeadlineExceeded or, after the default timeout, Unknown. The next request's
// low-water mark covers the abandoned call.
func TestCanceledCallReportsUnknownOutcome(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name string
		ctx  func(context.Context) (context.Context, context.CancelFunc)
		code codes.Code
		took time.Duration
	}{
		{"deadline", func(ctx context.Context) (context.Context, context.CancelFunc) {
			return context.WithTimeout(ctx, 3*time.Second)
		}, codes.DeadlineExceeded, 3 * time.Second},
		{"cancel", func(ctx context.Context) (context.Context, context.CancelFunc) {
			ctx, cancel := context.WithCancel(ctx)
			time.AfterFunc(2*time.Second, cancel)
			return ctx, cancel
		}, codes.Canceled, 2 * time.Second},
		{"default timeout", func(context.Context) (context.Context, context.CancelFunc) {
			return context.Background(), func() {}
		}, codes.Unknown, 30 * time.Second},
	} {
		for _, where := range []string{"in flight", "held", "retrying"} {
			t.Run(tt.name+" "+where, func(t *testing.T) {
				t.Parallel()
				runInFakeTime(t, func(t *testing.T, ctx context.Context) {
					c := newCluster(t, "a", "b")
					c.answer = func(q *request) *answer {
						switch {
						case q.header.SeqNum > 1:
							return nil
						case where == "in flight":
							<-q.ctx.Done()
							return &answer{err: q.ctx.Err()}
						case where == "held":
							return &answer{header: &pb.Header{SourceEpoch: 10, OrderNum: 99, LeaseRemainingUs: 60e6}}
						default:
							return &answer{err: status.Error(codes.Unavailable, "no")}
						}
					}
					conn := c.dial()
					one, cancel := tt.ctx(ctx)
					defer cancel()
					r := <-callEchoAsync(one, conn, "hello")
					wantStatus(t, r.err, tt.code, "the outcome is unknown")
					if r.took < tt.took || r.took > tt.took+time.Millisecond {
						t.Errorf("call took %v, want %v", r.took, tt.took)
					}
					if _, err := callEcho(ctx, conn, "next"); err != nil {
						t.Fatal(err)
					}
					all := c.received()
					if h := all[len(all)-1].header; h.SeqNum != 2 || h.Outstanding != 1 {
						t.Errorf("next header = %v, want seqNum 2 with 1 outstanding", h)
					}
				})
			})
		}
	}
}

// Header, Trailer and Peer describe the attempt whose reply was accepted.
func TestCallOptionsSurviveFailover(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, callOptions)
}

func callOptions(t *testing.T, ctx context.Context) {
	c := newCluster(t, "a", "b")
	c.answer = func(q *request) *answer {
		if q.replica.member.Name == "a" {
			a := defaultAnswer(q)
			<-q.ctx.Done()
			return a
		}
		return nil
	}
	conn := c.dial()
	var header, trailer metadata.MD
	var from peer.Peer
	ctx = metadata.AppendToOutgoingContext(ctx, "mine", "kept")
	opts := []grpc.CallOption{grpc.Header(&header), grpc.Trailer(&trailer), grpc.Peer(&from), grpc.WaitForReady(true),
		grpc.UseCompressor(gzip.Name)}
	call := callEchoAsync(ctx, conn, "hello", opts...)
	synctest.Wait()
	c.elect("b", 2)
	c.startServing()
	wantReply(t, "hello from b", <-call)
	if v := header.Get("from"); len(v) != 1 || v[0] != "b" {
		t.Errorf("header = %v, want the one from b", header)
	}
	if values := trailer.Get(wire.HeaderKey); len(values) != 0 {
		t.Errorf("trailer = %v, want no protocol header", trailer)
	}
	if from.Addr == nil {
		t.Error("grpc.Peer was not filled in")
	}
	for _, q := range c.received() {
		if v := metadata.ValueFromIncomingContext(q.ctx, "mine"); len(v) != 1 || v[0] != "kept" {
			t.Errorf("request metadata = %v, want [kept]", v)
		}
	}
}

// Outer interceptors see a call once. An inner one must not replace the request, because the RPC
// would then differ from the frames sent to the backups.
func TestInnerInterceptorsSeeEachAttempt(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b")
		c.answer = func(q *request) *answer {
			c.mu.Lock()
			defer c.mu.Unlock()
			if len(c.calls) == 1 {
				return &answer{err: status.Error(codes.Unavailable, "again")}
			}
			return nil
		}
		outer := 0
		inner := 0
		conn := c.dialWith([]grpc.DialOption{
			grpc.WithUnaryInterceptor(func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn,
				invoker grpc.UnaryInvoker, opts ...grpc.CallOption) error {
				outer++
				return invoker(ctx, method, req, reply, cc, opts...)
			}),
			grpc.WithChainUnaryInterceptor(func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn,
				invoker grpc.UnaryInvoker, opts ...grpc.CallOption) error {
				inner++
				if inner == 3 {
					req = wrapperspb.String("another")
				}
				return invoker(ctx, method, req, reply, cc, opts...)
			}),
		})
		reply, err := callEcho(ctx, conn, "hello")
		wantReply(t, "hello from a", result{reply: reply, err: err})
		if outer != 1 || inner != 2 {
			t.Errorf("outer interceptor ran %d times and inner %d, want 1 and 2", outer, inner)
		}
		_, err = callEcho(ctx, conn, "hello")
		wantStatus(t, err, codes.Internal, "must come before")
	})
}

func TestInvalidRequestsAreNotSent(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a")
		conn := c.dial()
		reply := new(wrapperspb.StringValue)
		wantStatus(t, conn.Invoke(ctx, echo, "not a message", reply), codes.Internal, "marshal")
		_, err := callEcho(ctx, conn, "hello", grpc.CallContentSubtype("json"))
		wantStatus(t, err, codes.Unimplemented, "custom codecs are not supported")
		_, err = callEcho(ctx, conn, strings.Repeat("x", wire.MaxMessage))
		wantStatus(t, err, codes.ResourceExhausted, "the send limit")
		_, err = conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true}, "/test.Echo/Many",
			grpc.CallContentSubtype("json"))
		wantStatus(t, err, codes.Unimplemented, "custom codecs are not supported")
		_, err = pb.NewConnectionClient(conn).Attach(ctx)
		wantStatus(t, err, codes.Unimplemented, "reserved for internal use")
		if n := len(c.received()); n != 0 {
			t.Errorf("%d calls arrived, want 0", n)
		}
		// Empty and nil requests are valid.
		wantReply(t, " from a", <-callEchoAsync(ctx, conn, ""))
		if err := conn.Invoke(ctx, echo, nil, reply); err != nil || reply.Value != " from a" {
			t.Errorf("Invoke with a nil request = %v, %v; want success", reply, err)
		}
	})
}

// The protocol header must stay small, because metadata is the most expensive part of a call.
func TestHeadersAreSmall(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b")
		const big = 1<<49 - 1000
		c.epoch = big
		c.first = big - 5000
		c.order = big - 10
		c.stable = big - 10
		conn := c.dial()
		calls := make([]<-chan result, 100)
		for i := range calls {
			calls[i] = callEchoAsync(ctx, conn, "hello")
		}
		for _, call := range calls {
			wantReply(t, "hello from a", <-call)
		}
		for _, q := range c.received() {
			if len(q.raw) > 48 {
				t.Errorf("header has %d bytes, want at most 48: %v", len(q.raw), q.header)
			}
		}
	})
}

// Calls fail as they do in plain gRPC. synctest and goleak detect leaked goroutines.
func TestCloseEndsCallsAndGoroutines(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b")
		c.answer = func(q *request) *answer {
			switch q.header.SeqNum {
			case 1:
				// The client cannot deliver this reply, because it lacks earlier order entries.
				return &answer{header: &pb.Header{SourceEpoch: 10, OrderNum: 99, LeaseRemainingUs: 60e6}}
			default:
				<-q.ctx.Done()
				return &answer{err: errors.New("late")}
			}
		}
		conn := c.dial()
		held := callEchoAsync(ctx, conn, "held")
		synctest.Wait()
		inFlight := callEchoAsync(ctx, conn, "flying")
		synctest.Wait()
		if err := conn.Close(); err != nil {
			t.Fatal(err)
		}
		wantStatus(t, (<-held).err, codes.Canceled, "closing")
		wantStatus(t, (<-inFlight).err, codes.Canceled, "closing")
		_, err := callEcho(ctx, conn, "late")
		wantStatus(t, err, codes.Canceled, "closing")
	})
	runInFakeTime(t, func(t *testing.T, ctx context.Context) { // close a connection that was never used
		c := newCluster(t, "a")
		conn := c.dial()
		_ = conn.Close()
		_, err := callEcho(ctx, conn, "late")
		wantStatus(t, err, codes.Canceled, "closing")
	})
	runInFakeTime(t, func(t *testing.T, ctx context.Context) { // connected, and never called
		c := newCluster(t, "a")
		conn := c.dial()
		conn.Connect()
		synctest.Wait()
	})
}

func TestUnaryRPCHasPlainPayloadAndOrderInMetadata(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b")
		conn := c.dial()
		for i, size := range []int{0, 1, wire.MaxInMessage + 1} {
			text := strings.Repeat("x", size)
			if reply, err := callEcho(ctx, conn, text); err != nil || reply != text+" from a" {
				t.Fatalf("%d bytes: reply %.20q, %v", size, reply, err)
			}
			q := c.received()[i]
			if want, _ := proto.Marshal(wrapperspb.String(text)); string(q.payload) != string(want) {
				t.Errorf("%d bytes: payload = %.20q, want %.20q", size, q.payload, want)
			}
			if q.header.GetSeqNum() != uint64(i+1) || q.header.GetSession() == 0 {
				t.Errorf("%d bytes: header in metadata = %v, want a session and seqNum %d", size, q.header, i+1)
			}
		}
	})
}
