package replica_test

import (
	"fmt"
	"math"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// Both the primary and the backups reject invalid protocol headers with a specific error, without
// executing the call or changing roles.
func TestInvalidHeadersAreRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t)
		good, err := marshalHeader(s.header(1))
		if err != nil {
			t.Fatal(err)
		}
		payload, err := proto.Marshal(wrapperspb.String("hostile"))
		if err != nil {
			t.Fatal(err)
		}
		marshal := func(change func(*pb.Header)) string {
			h := s.header(1)
			change(h)
			v, err := marshalHeader(h)
			if err != nil {
				t.Fatal(err)
			}
			return v
		}
		type hostile struct {
			name    string
			headers []string
			code    codes.Code
			substr  string
			refusal pb.RejectReason
		}
		malformed := []hostile{
			{"garbage", []string{"\xff\xff\xff"}, codes.InvalidArgument, "malformed header", 0},
			{"empty", []string{""}, codes.InvalidArgument, "needs a session", 0},
			{"length exceeds header", []string{good + "\x3a\xff\xff\xff\xff\x0f"}, codes.InvalidArgument, "malformed",
				0},
			{"oversized", []string{good + marshal(func(h *pb.Header) {
				h.SourceOrderInfo = []*pb.Run{{Sealed: make([]byte, 9<<10)}}
			})}, codes.InvalidArgument, "exceeds the limit of 8192", 0},
			{"two headers", []string{good, good}, codes.InvalidArgument, "got 2 values", 0},
			{"no session", []string{marshal(func(h *pb.Header) {
				h.Session = 0
			})}, codes.InvalidArgument, "needs a session", 0},
			{"no seqNum", []string{marshal(func(h *pb.Header) {
				h.SeqNum = 0
			})}, codes.InvalidArgument, "seqNum 0 cannot have 1 outstanding", 0},
			{"write marked read-only", []string{marshal(func(h *pb.Header) {
				h.SeqNum = 0
				h.Outstanding = 0
			})}, codes.InvalidArgument, "is not read-only", 0},
			{"zero outstanding", []string{marshal(func(h *pb.Header) {
				h.Outstanding = 0
			})}, codes.InvalidArgument, "cannot have 0 outstanding", 0},
			{"outstanding above seqNum", []string{marshal(func(h *pb.Header) {
				h.Outstanding = 2
			})}, codes.InvalidArgument, "cannot have 2 outstanding", 0},
			{"maximum outstanding", []string{marshal(func(h *pb.Header) {
				h.Outstanding = math.MaxUint64
			})}, codes.InvalidArgument, "outstanding", 0},
			{"an unknown level", []string{marshal(func(h *pb.Header) {
				h.Level = 99
			})}, codes.InvalidArgument, "unknown level 99", 0},
			{"a stock client's connection", []string{marshal(func(h *pb.Header) {
				h.Connection = 1
			})}, codes.InvalidArgument, "only a forwarding session", 0},
			{"a level below 0", []string{marshal(func(h *pb.Header) {
				h.Level = -1
			})}, codes.InvalidArgument, "unknown level -1", 0},
		}
		tokenless := marshal(func(h *pb.Header) { h.Token = 0 })
		for n := range len(good) {
			if n == len(tokenless) {
				continue // this truncation is a valid header
			}
			malformed = append(malformed,
				hostile{fmt.Sprint("truncated at ", n), []string{good[:n]}, codes.InvalidArgument, "understudy: ", 0})
		}
		const notPrimary, unknown = pb.RejectReason_REJECT_REASON_NOT_PRIMARY,
			pb.RejectReason_REJECT_REASON_UNKNOWN_SESSION
		atPrimary := []hostile{
			{"no epoch", []string{marshal(func(h *pb.Header) {
				h.DestEpoch = 0
			})}, codes.Unavailable, "is not the primary", notPrimary},
			{"an older epoch", []string{marshal(func(h *pb.Header) {
				h.DestEpoch--
			})}, codes.Unavailable, "is not the primary", notPrimary},
			{"a newer epoch", []string{marshal(func(h *pb.Header) {
				h.DestEpoch++
			})}, codes.Unavailable, "is not the primary", notPrimary},
			{"maximum epoch", []string{marshal(func(h *pb.Header) {
				h.DestEpoch = math.MaxUint64
			})}, codes.Unavailable, "is not the primary", notPrimary},
			{"future session", []string{marshal(func(h *pb.Header) {
				h.Session = 1000
			})}, codes.FailedPrecondition, "the session is unknown", unknown},
			{"maximum session", []string{marshal(func(h *pb.Header) {
				h.Session = math.MaxUint64
			})}, codes.FailedPrecondition, "the session is unknown", unknown},
			{"session ID of a request entry", []string{marshal(func(h *pb.Header) {
				h.Session = 2
			})}, codes.FailedPrecondition, "the session is unknown", unknown},
			{"no token", []string{tokenless}, codes.PermissionDenied, "belongs to another client", unknown},
			{"empty run", []string{marshal(func(h *pb.Header) {
				h.DestOrderInfo = []*pb.Run{{}}
			})}, codes.InvalidArgument, "has a zero field", 0},
			{"a run from 0", []string{marshal(func(h *pb.Header) {
				h.DestOrderInfo = []*pb.Run{{Epoch: 1, EpochFirst: 1, Count: 1}}
			})}, codes.InvalidArgument, "has a zero field", 0},
			{"a run too long", []string{marshal(func(h *pb.Header) {
				h.DestOrderInfo = []*pb.Run{{Epoch: 1, EpochFirst: 1, First: 1, Count: math.MaxUint32}}
			})}, codes.InvalidArgument, "more than 65536 entries", 0},
			{"a run that overflows", []string{marshal(func(h *pb.Header) {
				h.DestOrderInfo = []*pb.Run{{Epoch: 1, EpochFirst: 1, First: math.MaxUint64, Count: 2}}
			})}, codes.InvalidArgument, "overflows", 0},
		}
		for i, tests := range [][]hostile{append(malformed, atPrimary...), malformed, malformed} {
			for _, tt := range tests {
				what := fmt.Sprintf("replica %d, %s", i, tt.name)
				h, err := s.callRaw(i, payload, tt.headers...)
				wantStatus(t, what, err, tt.code, tt.substr, "understudy: ")
				if h.GetRejectReason() != tt.refusal || h.GetOrderNum() != 0 {
					t.Errorf("%s: reply header = %v, want reject reason %v", what, h, tt.refusal)
				}
			}
			s.checkServing()
		}
		h, err := s.callRaw(1, payload, good)
		wantStatus(t, "a good header at a backup", err, codes.Unavailable, "is not the primary")
		if h.GetRejectReason() != notPrimary || h.GetSourceEpoch() != s.epoch {
			t.Errorf("backup's reply header = %v, want NOT_PRIMARY and the current epoch", h)
		}
		h, err = s.callRaw(0, []byte{0xff}, good)
		wantStatus(t, "malformed request", err, codes.Internal, "unmarshal request")
		if h != nil {
			t.Errorf("reply to a malformed request has header %v, want none", h)
		}
		if st := s.c.Replica(0).Status(); st.Role != replica.RolePrimary || st.Epoch != s.epoch {
			t.Errorf("primary changed its role or epoch: %+v", st)
		}
		s.checkServing()
		s.mustWrite(1, "mine") // the rejected calls did not consume sequence number 1
		s.checkServing()
	})
}

// Valid but extreme header values may break the sender's session, but no other.
func TestExtremeHeaderValuesDoNotAffectOtherClients(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t)
		s.mustWrite(1, "first")
		h := s.header(2)
		h.HeldUpTo = math.MaxUint64 // claims to hold all present and future order entries
		if h, err := s.call(0, h, "holds all"); err != nil || len(h.GetSourceOrderInfo()) > 0 {
			t.Errorf("call with maximum HeldUpTo = %v, %v; want a reply without order entries", h, err)
		}
		s.wrote = append(s.wrote, "holds all")
		h = s.header(3)
		for i := range 100 { // entries and epochs that do not exist
			h.DestOrderInfo = append(h.DestOrderInfo,
				&pb.Run{Epoch: s.epoch, EpochFirst: 1, First: uint64(1 + 1000*i), Count: 1000},
				&pb.Run{Epoch: s.epoch + 7, EpochFirst: 1, First: 1, Count: 1})
		}
		if _, err := s.call(0, h, "reflects all"); err != nil {
			t.Error(err)
		}
		s.wrote = append(s.wrote, "reflects all")
		s.checkServing()
		h = s.header(1 << 40)
		h.Outstanding = 1 << 39
		if _, err := s.call(0, h, "leaps"); err != nil {
			t.Error(err)
		}
		s.wrote = append(s.wrote, "leaps")
		s.checkServing()
		h = s.header(4)
		reply, err := s.call(0, h, "too late")
		wantStatus(t, "too late", err, codes.FailedPrecondition, "low-water mark")
		if reply.GetRejectReason() != pb.RejectReason_REJECT_REASON_ANSWERED {
			t.Errorf("reply header = %v, want reject reason ANSWERED", reply)
		}
		s.mustWrite(math.MaxUint64, "maximum seqNum")
		s.checkServing()
		s.c.Kill(0)
		n := len(s.wrote)
		s.c.AwaitInSync(2)
		s.c.Start(0)
		s.c.AwaitInSync(3)
		s.checkServing()
		if len(s.wrote) != n+1 {
			t.Error("a write was lost")
		}
	})
}

// A request that reuses a sequence number gets the original reply, even if its payload differs.
func TestDuplicateRequestGetsOriginalReply(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t)
		first := s.mustWrite(1, "once")
		for _, v := range []string{"once", "something else", strings.Repeat("long", 1000)} {
			h, err := s.call(0, s.header(1), v)
			if err != nil || h.GetOrderNum() != first.GetOrderNum() {
				t.Errorf("got %v, %v, want the reply of %v", h, err, first)
			}
		}
		if d := s.c.Replica(0).Status().Duplicates; d != 3 {
			t.Errorf("Duplicates = %d, want 3", d)
		}
		s.checkServing()
	})
}

// Even without a gRPC size limit, the primary rejects a request that is too large to send to the
// backups, because it could never be committed.
func TestRequestTooLargeToReplicateIsRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t, understudytest.ServerOptions(grpc.MaxRecvMsgSize(math.MaxInt32)))
		h, err := s.call(0, s.header(1), strings.Repeat("x", wire.MaxMessage))
		wantStatus(t, "the request", err, codes.ResourceExhausted, "the request has", "the limit is 67108864")
		if h.GetSourceEpoch() != s.epoch || h.GetOrderNum() != 0 {
			t.Errorf("reply header = %v, want the current epoch and no order number", h)
		}
		s.checkServing()
		s.c.AwaitExecuted()
	})
}
