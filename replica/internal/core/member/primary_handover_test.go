package member

import (
	"math"
	"testing"
	"testing/synctest"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

// The client may have lost the epoch's start with its previous stream, and retries no call without
// it. The model checker assumes this behaviour.
func TestAbortedHandoverSendsEpochStartToReconnectedClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newSessionTest(t)
		pr := m.primary()
		pr.served = true
		pr.lease.Confirm(math.MaxInt64 / 2)

		previous, err := m.open("host")
		if err != nil {
			t.Fatal(err)
		}
		if _, err := pr.Handover.Offer(t.Context(), false); err != nil {
			t.Fatal(err)
		}
		previous.Detach()

		hello := &pb.Hello{Nonce: previous.nonce[:], Session: uint64(previous.session)}
		cs, err := m.NewSessionStream(hello, admission.User{Name: "host"}, 0, func(error) {})
		if err != nil {
			t.Fatal(err)
		}
		defer cs.Detach()

		attached := make(chan error, 1)
		go func() { attached <- cs.Attach(t.Context()) }()
		synctest.Wait()
		if out := cs.Next(); out != nil {
			t.Fatalf("got %v during the handover, want no message", out)
		}

		pr.Handover.Abort()
		if err := <-attached; err != nil {
			t.Fatal(err)
		}
		if out := cs.Next(); out.GetWelcome().GetEpochStart().GetEpoch() != uint64(pr.Epoch) {
			t.Errorf("got %v, want a Welcome with the start of epoch %d", out, pr.Epoch)
		}
	})
}

func TestHandoverKeepsOnlyStreamsWhoseFramesAreResent(t *testing.T) {
	for name, tc := range map[string]struct {
		acknowledged orderstate.Epoch
		sendsFrame   bool // after the offer, as when the successor's announcement arrives first
		isKept       bool
	}{
		"follows the epoch":    {acknowledged: 1, isKept: true},
		"knows an older epoch": {acknowledged: 0},
		"has resent":           {acknowledged: 2},
		"has begun to resend":  {acknowledged: 1, sendsFrame: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			m := newSessionTest(t)
			pr := m.primary()
			pr.served = true
			pr.lease.Confirm(math.MaxInt64 / 2)
			cs, err := m.open("host")
			if err != nil {
				t.Fatal(err)
			}
			defer cs.Detach()

			isKept := true
			cs.out.cancel = func(error) { isKept = false }
			if _, err := pr.Handover.Offer(t.Context(), false); err != nil {
				t.Fatal(err)
			}

			req := &pb.AttachRequest{AcknowledgedEpoch: uint64(tc.acknowledged)}
			if tc.sendsFrame {
				req.Frames = []*pb.Frame{
					{Group: m.group, Session: uint64(cs.session), SeqNum: 1, Outstanding: 1, Method: "/a/b"},
				}
			}
			if err := cs.Receive(req); err != nil {
				t.Fatal(err)
			}

			pr.Handover.StepDown()
			if isKept != tc.isKept {
				t.Errorf("%s: the stream was kept: %v, want %v", name, isKept, tc.isKept)
			}
		})
	}
}
