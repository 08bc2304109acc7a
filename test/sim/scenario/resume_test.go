package scenario

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// slowReceiver delays each message that a server receives on a stream.
type slowReceiver struct{ grpc.ServerStream }

func (s slowReceiver) RecvMsg(m any) error {
	err := s.ServerStream.RecvMsg(m)
	if err == nil {
		time.Sleep(100 * time.Millisecond)
	}
	return err
}

// After a reconnect, a client resends the messages whose acknowledgements it missed. Such a copy
// can reach the primary after another call has already reported the message as acknowledged.
func TestResumedStreamIgnoresLateDuplicate(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		slow := func(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			if strings.HasSuffix(info.FullMethod, "/Talk") {
				ss = slowReceiver{ss}
			}
			return next(srv, ss)
		}
		c := newReflected(t, 1, registerSizes, understudytest.Logger(verbose),
			understudytest.ServerOptions(grpc.ChainStreamInterceptor(slow)))
		conn := c.Dial("client")
		s := openSizesStream(t.Context(), t, conn, "Talk")
		if err := roundTrip(s, 0, 0); err != nil {
			t.Fatal(err)
		}

		replies := simnet.Link{From: "replica0", To: "client"}
		c.Network().Partition(replies)
		if err := testservice.Send(s, "0 0s"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(150 * time.Millisecond) // the primary executes the message
		c.Network().Refuse(replies)
		c.Network().Heal(replies)
		if _, err := testservice.Receive(s); err != nil {
			t.Fatal(err)
		}
		if err := do(t.Context(), conn, 0, 0); err != nil {
			t.Fatal(err)
		}
		if err := roundTrip(s, 0, 0); err != nil {
			t.Errorf("message after the reconnect: %v", err)
		}
	})
}
