package replica_test

import (
	"context"
	"fmt"
	"math"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
)

const read = "/test.Reader/Read"

// readerDesc describes a read-only method on the recorder's state.
var readerDesc = testservice.Describe("test.Reader", testservice.Unary("Read",
	func(j *recorder, _ context.Context, _ *wrapperspb.StringValue) (*wrapperspb.Int64Value, error) {
		return wrapperspb.Int64(int64(len(j.read()))), nil
	}).ReadOnly())

func registerReader(s grpc.ServiceRegistrar) replica.Snapshotter {
	j := registerRecorder(s)
	s.RegisterService(&readerDesc, j)
	return j
}

// Session IDs are easy to guess. Requests that use another client's session without its token are
// rejected and have no effect on that session.
func TestRequestWithWrongSessionTokenIsRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnvWith(t, registerReader)
		for i := 1; i < 3; i++ {
			sendAttach(t, s.attachOwn(i), &pb.AttachRequest{AcknowledgedEpoch: s.epoch})
		}
		for s.c.Replica(0).Status().Detached > 0 { // reads require connections to all backups
			time.Sleep(time.Millisecond)
		}
		const victim = 1 // the well-behaved client opened the first session
		if s.session == victim {
			t.Fatal("the hostile client has the victim's session ID")
		}
		tokens := map[string]uint64{
			"none": 0, "attacker's": s.token, "the smallest": 1, "the largest": math.MaxUint64,
			"attacker's, high bit set": s.token | 1<<63, "attacker's, low bit flipped": s.token ^ 1,
		}
		for what, token := range tokens {
			next := uint64(len(s.wrote) + 1) // the victim's next sequence number
			for name, change := range map[string]func(*pb.Header){
				"next seqNum":    func(h *pb.Header) { h.SeqNum = next },
				"used seqNum":    func(h *pb.Header) { h.SeqNum = next - 1 },
				"distant seqNum": func(h *pb.Header) { h.SeqNum = 1 << 40 },
				"maximum seqNum": func(h *pb.Header) { h.SeqNum = math.MaxUint64 },
				"maximum HeldUpTo": func(h *pb.Header) {
					h.SeqNum = next
					h.HeldUpTo = math.MaxUint64
				},
				"read, maximum HeldUpTo": func(h *pb.Header) {
					h.SeqNum = 0
					h.Outstanding = 0
					h.HeldUpTo = math.MaxUint64
				},
			} {
				h := s.header(0)
				h.Session = victim
				h.Token = token
				change(h)
				s.method = write
				if h.SeqNum == 0 {
					s.method = read
				}
				what := fmt.Sprintf("%s, with the token: %s", name, what)
				got, err := s.call(0, h, "hostile")
				wantStatus(t, what, err, codes.PermissionDenied, "session 1 belongs to another client")
				if got.GetRejectReason() != pb.RejectReason_REJECT_REASON_UNKNOWN_SESSION || got.GetOrderNum() != 0 ||
					got.GetSourceEpoch() != s.epoch || len(got.GetSourceOrderInfo()) > 0 {
					t.Errorf("%s: reply header = %v, want only UNKNOWN_SESSION and the current epoch", what, got)
				}
			}
			s.checkServing()
		}
		s.method = read
		h := s.header(0)
		h.Outstanding = 0
		if _, err := s.call(0, h, ""); err != nil {
			t.Errorf("read in the client's own session: %v", err)
		}
		s.method = write
		s.mustWrite(1, "mine")
		s.checkServing()
	})
}

// A session has the same token on the primary, on backups, on replicas restored from a snapshot,
// and after failovers.
func TestSessionTokenIsSameOnAllReplicas(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t)
		s.mustWrite(1, "in the first epoch")
		for i := range 3 {
			s.attachOwn(i) // fails the test if the token differs
		}
		seqNum := uint64(1)
		for range 4 { // until the primary's copy of the session has passed through two snapshots
			dead := s.c.Primary()
			s.c.Kill(dead)
			s.c.AwaitInSync(2)
			s.c.Start(dead)
			s.c.AwaitInSync(3)
			s.checkServing()
			for i := range 3 {
				s.attachOwn(i)
			}
			p := s.c.Primary()
			s.epoch = s.c.Replica(p).Status().Epoch
			seqNum++
			h := s.header(seqNum)
			h.Token ^= 2
			_, err := s.call(p, h, "hostile")
			wantStatus(t, "another token", err, codes.PermissionDenied, "belongs to another client")
			value := fmt.Sprint("in epoch ", s.epoch)
			if got, err := s.call(p, s.header(seqNum), value); err != nil || got.GetOrderNum() == 0 {
				t.Fatalf("call with the valid token in epoch %d = %v, %v; want it executed", s.epoch, got, err)
			}
			s.wrote = append(s.wrote, value)
			s.checkServing()
		}
	})
}
