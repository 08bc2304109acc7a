package understudytest_test

import (
	"context"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestClusterSwitchesModesByDefault(t *testing.T) {
	t.Parallel()
	if fakeload.Selected != nil {
		t.Skip("UNDERSTUDY_LOAD replaces the default")
	}
	desc := testservice.Describe("test.Modes", testservice.Unary("Call",
		func(_ struct{}, _ context.Context, m *emptypb.Empty) (*emptypb.Empty, error) { return m, nil }))
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, func(s grpc.ServiceRegistrar) replica.Snapshotter {
			s.RegisterService(&desc, struct{}{})
			return nil
		}, understudytest.Stateless())
		const calls = 20
		conn := c.Dial("client")
		for range calls {
			if err := conn.Invoke(t.Context(), "/test.Modes/Call", nil, new(emptypb.Empty)); err != nil {
				t.Fatal(err)
			}
		}
		if n := c.Replica(0).Status().Multiplexed; n < 3 || n > calls-3 {
			t.Errorf("%d of %d calls were multiplexed, want several of each kind", n, calls)
		}
	})
}
