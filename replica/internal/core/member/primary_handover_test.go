package member

import (
	"math"
	"testing"
	"testing/synctest"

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
