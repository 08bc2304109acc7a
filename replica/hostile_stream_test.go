package replica_test

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// frame returns a valid request frame for the hostile client's session.
func (env *hostileEnv) frame(seqNum uint64, value string) *pb.Frame {
	b, err := proto.Marshal(wrapperspb.String(value))
	if err != nil {
		env.t.Fatal(err)
	}
	return &pb.Frame{Group: env.group, Session: env.session, SeqNum: seqNum, Outstanding: 1, Method: write, Message: b}
}

func frames(f ...*pb.Frame) *pb.AttachRequest { return &pb.AttachRequest{Frames: f} }

func TestInvalidSessionHandshakeIsRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t)
		hello := func(change func(*pb.Hello)) *pb.AttachRequest {
			h := &pb.Hello{ClientProtocol: wire.ClientProtocol(), Nonce: s.nonce, Session: s.session, Group: s.group}
			change(h)
			return &pb.AttachRequest{Hello: h}
		}
		for i := range 3 {
			for _, tt := range []struct {
				name   string
				first  *pb.AttachRequest
				code   codes.Code
				substr string
			}{
				{"another protocol", hello(func(h *pb.Hello) {
					// the protocol version must be checked before other fields
					h.ClientProtocol = 4
					h.Nonce = nil
				}), codes.FailedPrecondition, "the group's client protocol is 2, but the client supports 3 and 4"},
				{"no protocol", hello(func(h *pb.Hello) {
					h.ClientProtocol = 0
				}), codes.FailedPrecondition, "the client supports 0"},
				{"empty", &pb.AttachRequest{}, codes.InvalidArgument, "must begin with a hello"},
				{"frames first", frames(s.frame(1, "x")), codes.InvalidArgument, "must begin with a hello"},
				{"no nonce", hello(func(h *pb.Hello) { h.Nonce = nil }), codes.InvalidArgument, "a 16-byte nonce"},
				{"a short nonce", hello(func(h *pb.Hello) {
					h.Nonce = h.Nonce[:15]
				}), codes.InvalidArgument, "a 16-byte nonce"},
				{"a long nonce", hello(func(h *pb.Hello) {
					h.Nonce = make([]byte, 1<<20)
				}), codes.InvalidArgument, "a 16-byte nonce"},
				{"another group", hello(func(h *pb.Hello) {
					h.Group++
				}), codes.FailedPrecondition,
					fmt.Sprintf("attached to group %x, but this replica belongs to group %x", s.group+1, s.group)},
				{"other client's session", hello(func(h *pb.Hello) {
					h.Session = 1
				}), codes.PermissionDenied, "session 1 belongs to another client"},
				{"other client's session, unknown nonce", hello(func(h *pb.Hello) {
					h.Session = 1
					h.Nonce = []byte("an unknown nonce")
				}), codes.NotFound, "session 1 is unknown"},
				{"an unknown session", hello(func(h *pb.Hello) {
					h.Session = 2
					h.Nonce = []byte("an unknown nonce")
				}), codes.NotFound, "session 2 is unknown"},
				{"future session, nonce in use", hello(func(h *pb.Hello) {
					h.Session = math.MaxUint64
				}), codes.PermissionDenied, "belongs to another client"},
				{"hello with frames", func() *pb.AttachRequest {
					r := hello(func(*pb.Hello) {})
					r.Frames = frames(s.frame(1, "x")).Frames
					return r
				}(), codes.InvalidArgument, "only a hello"},
			} {
				st := s.open(i)
				sendAttach(t, st, tt.first)
				what := fmt.Sprintf("replica %d, %s", i, tt.name)
				wantStreamError(t, what, st, tt.code, tt.substr)
				refusal := pb.RejectReason_REJECT_REASON_UNSPECIFIED
				switch {
				case strings.Contains(tt.substr, "supports"):
					refusal = pb.RejectReason_REJECT_REASON_PROTOCOL
				case tt.code == codes.NotFound:
					refusal = pb.RejectReason_REJECT_REASON_UNKNOWN_SESSION
				}
				wantRejectReason(t, what, st.Trailer(), refusal)
			}
			st := s.open(i)
			if err := st.CloseSend(); err != nil {
				t.Error(err)
			}
			wantStreamError(t, "closed before hello", st, codes.InvalidArgument, "must begin with a hello")
			s.checkServing()
		}
		for i := range 3 {
			st := s.attachOwn(i)
			sendAttach(t, st, hello(func(*pb.Hello) {}))
			wantStreamError(t, "a second hello", st, codes.InvalidArgument, "duplicate hello")

			first := s.attachOwn(i)
			_ = s.attachOwn(i)
			wantStreamError(t, "superseded stream", first, codes.Aborted, "attached by another stream")
		}
		// A backup keeps the stream of an unknown session open, because its log may be lagging.
		st := s.open(1)
		sendAttach(t, st, hello(func(h *pb.Hello) { h.Session = math.MaxUint64; h.Nonce = []byte("an unknown nonce") }))
		s.checkServing()
		s.c.Kill(1)
		wantStreamError(t, "future session", st, codes.Unavailable)
		s.c.AwaitInSync(2)
		s.c.Start(1)
		s.c.AwaitInSync(3)
		s.checkServing()
	})
}

func TestInvalidFrameClosesSessionStream(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t)
		change := func(c func(*pb.Frame)) *pb.AttachRequest {
			f := s.frame(1, "hostile")
			c(f)
			return frames(f)
		}
		chunk := func(n, more int) *pb.Frame {
			return &pb.Frame{Message: make([]byte, n), RemainingBytes: uint32(more)}
		}
		first := func(more uint32) *pb.Frame {
			f := s.frame(1, "hostile")
			f.RemainingBytes = more
			return f
		}
		for i := range 3 {
			for _, tt := range []struct {
				name string
				req  *pb.AttachRequest
				word string
			}{
				{"wrong group", change(func(f *pb.Frame) { f.Group++ }), "frame is for group"},
				{"no group", change(func(f *pb.Frame) { f.Group = 0 }), "frame is for group"},
				{"wrong session", change(func(f *pb.Frame) {
					f.Session = 1
				}), "a frame of session 1 on the stream of session"},
				{"no session", change(func(f *pb.Frame) { f.Session = 0 }), "needs a session and a seqNum"},
				{"seqNum 0", change(func(f *pb.Frame) { f.SeqNum = 0 }), "needs a session and a seqNum"},
				{"zero outstanding", change(func(f *pb.Frame) { f.Outstanding = 0 }), "cannot have 0 outstanding"},
				{"outstanding above seqNum", change(func(f *pb.Frame) { f.Outstanding = 2 }),
					"cannot have 2 outstanding"},
				{"no method", change(func(f *pb.Frame) { f.Method = "" }), "without a method"},
				{"a long method", change(func(f *pb.Frame) {
					f.Method = strings.Repeat("m", 1<<11)
				}), "method name of 2048 bytes"},
				{"4 GiB", frames(first(math.MaxUint32)), "exceeds the limit of 67108864"},
				{"just over 64 MiB", frames(first(64 << 20)), "exceeds the limit of 67108864"},
				{"chunks of two frames", frames(first(10), s.frame(2, "x")), "does not continue"},
				{"oversized chunk", frames(first(10), chunk(11, 0)), "does not continue"},
				{"remaining bytes too low", frames(first(10), chunk(5, 4)), "does not continue"},
				{"remaining bytes too high", frames(first(10), chunk(5, math.MaxUint32)),
					"does not continue"},
				{"empty chunk", frames(first(10), chunk(0, 10)), "does not continue"},
				{"chunk without a frame", frames(chunk(10, 0)), "needs a session and a seqNum"},
			} {
				refused := s.c.Replica(i).Status().Rejected
				st := s.attachOwn(i)
				sendAttach(t, st, tt.req)
				wantStreamError(t, fmt.Sprintf("replica %d, %s", i, tt.name), st, codes.InvalidArgument, tt.word)
				if s.c.Replica(i).Status().Rejected != refused+1 {
					t.Errorf("replica %d, %s: Rejected did not increase by 1", i, tt.name)
				}
			}
			s.checkServing()
		}
		// Frames sent before the handshake completes are rejected too.
		st := s.open(1)
		sendAttach(t, st,
			&pb.AttachRequest{Hello: &pb.Hello{ClientProtocol: wire.ClientProtocol(),
				Nonce: []byte("a second session")}})
		sendAttach(t, st, frames(s.frame(1, "x")))
		wantStreamError(t, "frames before the welcome", st, codes.InvalidArgument, "before the session was established")
		s.checkServing()
	})
}

// Order entries without the primary's valid MAC are rejected by backups, by the primary, and during
// a takeover.
func TestForgedOrderEntriesAreRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t)
		for i := range 2 { // connect to the backups, or the reply would wait for them and carry no order entries
			sendAttach(t, s.attachOwn(1+i), &pb.AttachRequest{AcknowledgedEpoch: s.epoch})
		}
		time.Sleep(10 * time.Millisecond)
		genuine := s.mustWrite(1, "mine").GetSourceOrderInfo()[0]
		s.checkServing()
		with := func(change func(*pb.Run)) *pb.Run {
			r := proto.Clone(genuine).(*pb.Run)
			change(r)
			return r
		}
		foreign := wire.NewSeal([]byte(strings.Repeat("another's secret", 2))).Close(orderstate.Run{
			Envelope: orderstate.Envelope{Epoch: orderstate.Epoch(s.epoch), EpochFirst: 1,
				First: orderstate.OrderNum(genuine.First), Count: 1},
			Entries: []orderstate.OrderInfo{{OrderNum: orderstate.OrderNum(genuine.First), Kind: orderstate.Expire,
				Session: 1, First: orderstate.Epoch(s.epoch)}},
		})
		forged := map[string]*pb.Run{
			"an altered seal":            with(func(r *pb.Run) { r.Sealed[len(r.Sealed)-1] ^= 1 }),
			"altered entries":            with(func(r *pb.Run) { r.Sealed[0] ^= 1 }),
			"another epoch":              with(func(r *pb.Run) { r.Epoch++ }),
			"another start of the epoch": with(func(r *pb.Run) { r.EpochFirst++ }),
			"shifted by 1":               with(func(r *pb.Run) { r.First++ }),
			"shifted by 100":             with(func(r *pb.Run) { r.First += 100 }),
			"another count":              with(func(r *pb.Run) { r.Count++ }),
			"the largest count":          with(func(r *pb.Run) { r.Count = wire.MaxRun }),
			"no seal":                    with(func(r *pb.Run) { r.Sealed = nil }),
			"a short seal":               with(func(r *pb.Run) { r.Sealed = r.Sealed[:15] }),
			"another group's secret":     wire.RunToProto(foreign, false),
		}
		malformed := map[string]*pb.Run{
			"empty":          {},
			"from 0":         with(func(r *pb.Run) { r.First = 0 }),
			"epoch 0":        with(func(r *pb.Run) { r.Epoch = 0 }),
			"no entries":     with(func(r *pb.Run) { r.Count = 0 }),
			"too many":       with(func(r *pb.Run) { r.Count = wire.MaxRun + 1 }),
			"far too many":   with(func(r *pb.Run) { r.Count = math.MaxUint32 }),
			"overflow":       with(func(r *pb.Run) { r.First = math.MaxUint64; r.Count = 2 }),
			"a start of 0":   with(func(r *pb.Run) { r.EpochFirst = 0 }),
			"all of it zero": with(func(r *pb.Run) { proto.Reset(r) }),
		}
		for i := range 3 {
			for name, r := range forged {
				st := s.attachOwn(i)
				before := s.c.Replica(i).Status().AuthFailures
				sendAttach(t, st, &pb.AttachRequest{DestOrderInfo: []*pb.Run{r}})
				time.Sleep(10 * time.Millisecond)
				if n := s.c.Replica(i).Status().AuthFailures - before; n != 1 {
					t.Errorf("replica %d, %s: AuthFailures increased by %d, want 1", i, name, n)
				}
				wantStreamError(t, fmt.Sprintf("replica %d, %s", i, name), st, codes.InvalidArgument, "invalid seals")
			}
			st := s.attachOwn(i)
			for range 3 { // genuine entries may be resent any number of times
				before := s.c.Replica(i).Status().AuthFailures
				sendAttach(t, st, &pb.AttachRequest{DestOrderInfo: []*pb.Run{genuine}})
				time.Sleep(10 * time.Millisecond)
				if s.c.Replica(i).Status().AuthFailures != before {
					t.Errorf("replica %d counted genuine order entries as an auth failure", i)
				}
			}
			s.checkServing()
			for name, r := range malformed {
				st := s.attachOwn(i)
				sendAttach(t, st, &pb.AttachRequest{DestOrderInfo: []*pb.Run{r}})
				wantStreamError(t, fmt.Sprintf("replica %d, %s", i, name), st, codes.InvalidArgument, "wire: run")
			}
			s.checkServing()
		}

		// Send forged entries while the new primary collects entries from the clients.
		streams := []stream{s.attachOwn(1), s.attachOwn(2)}
		s.c.Kill(0)
		for i, st := range streams {
			for _, r := range forged {
				sendAttach(t, st, &pb.AttachRequest{DestOrderInfo: []*pb.Run{r}})
				st = s.attachOwn(1 + i)
			}
			sendAttach(t, st, &pb.AttachRequest{DestOrderInfo: []*pb.Run{genuine}, AcknowledgedEpoch: math.MaxUint64})
		}
		s.c.AwaitInSync(2)
		s.c.Start(0)
		s.c.AwaitInSync(3)
		s.checkServing()

		// Entries from the previous epoch are now ignored.
		sendAttach(t, streams[1], &pb.AttachRequest{DestOrderInfo: []*pb.Run{genuine}})
		sendAttach(t, streams[0], &pb.AttachRequest{DestOrderInfo: []*pb.Run{genuine}})
		s.checkServing()
	})
}

// A client sends different requests to the primary and the backups under one sequence number. All
// replicas must execute the primary's version.
func TestBackupsIgnoreRequestsThatDifferFromPrimary(t *testing.T) {
	t.Parallel()
	for _, level := range []understudy.Level{understudy.Reflected, understudy.Direct, understudy.Stable} {
		t.Run(level.String(), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				s := newHostileEnv(t, understudytest.Level(level))
				backups := []stream{s.attachOwn(1), s.attachOwn(2)}
				sendToBackups := func(f *pb.Frame) {
					for _, st := range backups {
						sendAttach(t, st, frames(f))
					}
					time.Sleep(5 * time.Millisecond) // let the frames arrive
				}
				sendToBackups(s.frame(1, "a lie"))
				s.mustWrite(1, "the truth")
				s.checkServing()

				s.mustWrite(2, "the truth first")
				sendToBackups(s.frame(2, "and then a lie"))
				s.checkServing()

				f := s.frame(3, "another method")
				f.Method = "/test.Journal/Nothing"
				sendToBackups(f)
				s.mustWrite(3, "another method")
				s.checkServing()

				f = s.frame(4, "another outstanding count")
				f.Outstanding = 4
				sendToBackups(f)
				s.mustWrite(4, "another outstanding count")
				s.checkServing()

				f = s.frame(5, "no request")
				f.Message = []byte{0xff}
				sendToBackups(f)
				s.mustWrite(5, "no request")
				s.checkServing()

				// Send a different request to each backup, and none to the primary.
				sendAttach(t, backups[0], frames(s.frame(6, "for one")))
				sendAttach(t, backups[1], frames(s.frame(6, "for the other")))
				s.checkServing()
				s.c.Kill(0)
				s.c.AwaitInSync(2)
				s.c.Start(0)
				s.c.AwaitInSync(3)
				s.checkServing()
				if slices.Contains(s.c.State(s.c.Primary()).(*recorder).read(), "for one") {
					t.Error("executed a request that the primary never ordered")
				}
			})
		})
	}
}

// A client that acknowledges future epochs counts as having responded to the next takeover, which
// therefore does not wait for it.
func TestFutureEpochAckDoesNotDelayFailover(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t)
		for i := range 3 {
			st, w := s.attach(i, &pb.Hello{ClientProtocol: wire.ClientProtocol(), Nonce: s.nonce, Session: s.session})
			if w.Primary.Epoch != s.epoch {
				t.Errorf("replica %d reports unexpected epoch %d", i, w.Primary.Epoch)
			}
			sendAttach(t, st, &pb.AttachRequest{AcknowledgedEpoch: s.epoch + 1})
			sendAttach(t, st, &pb.AttachRequest{AcknowledgedEpoch: math.MaxUint64})
		}
		s.checkServing()
		if st := s.c.Replica(0).Status(); st.Epoch != s.epoch || st.Role != replica.RolePrimary {
			t.Errorf("primary changed its role or epoch: %+v", st)
		}
		start := time.Now()
		s.c.Kill(0)
		s.checkServingOn(1, 2)
		if took := time.Since(start); took > time.Second {
			t.Errorf("failover took %v, want at most 1s", took)
		}
	})
}

// A client floods the replicas with valid and invalid requests for order entries, and never reads
// the responses. The group must keep serving.
func TestOrderRequestFloodDoesNotBlockGroup(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t)
		s.mustWrite(1, "mine")
		for i := range 3 {
			st := s.attachOwn(i)
			for n := range 2000 {
				q := &pb.OrderRequest{Epoch: s.epoch, HeldUpTo: uint64(n % 4)}
				switch n % 5 {
				case 1:
					q.Epoch = math.MaxUint64
				case 2:
					q.Epoch = 0
				case 3:
					q.HeldUpTo = math.MaxUint64
				}
				sendAttach(t, st, &pb.AttachRequest{OrderRequest: q})
			}
			s.checkServing()
		}
	})
}

// Requests sent only to backups are buffered, but are never executed and do not block failovers.
func TestUnorderedFramesAreNeverExecuted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t)
		for _, st := range []stream{s.attachOwn(1), s.attachOwn(2)} {
			for n := range uint64(4000) {
				f := s.frame(1+n, fmt.Sprint("unordered ", n))
				if n%2 == 0 {
					f.SeqNum += 1 << 40
				}
				if n%3 == 0 {
					f.Outstanding = f.SeqNum
				}
				sendAttach(t, st, frames(f))
			}
		}
		s.checkServing()
		s.c.SetMinInSync(1)
		s.c.Kill(0)
		s.checkServingOn(1, 2)
		s.c.Kill(s.c.Primary())
		s.c.AwaitInSync(1)
		s.checkServingOn(s.c.Primary())
	})
}
