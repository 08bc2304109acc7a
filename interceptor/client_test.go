package interceptor_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestFanOutKeepsThePatentsPathAtABusyPrimary(t *testing.T) {
	t.Parallel()
	for fanOut, opts := range map[bool][]transport.Option{false: nil, true: {transport.WithFanOut()}} {
		synctest.Test(t, func(t *testing.T) {
			monitor := new(transport.Monitor)
			opts = append(opts, transport.WithMonitor(monitor))
			c := understudytest.New(t, 3, func(s grpc.ServiceRegistrar) replica.Snapshotter {
				v := new(visits)
				testpb.RegisterTestServiceServer(testservice.UnaryOnly(s), v)
				return v
			}, understudytest.ClientOptions(opts...), understudytest.Load(fakeload.Busy))
			client := testpb.NewTestServiceClient(c.Dial("client"))
			for range 4 {
				if _, err := client.Ping(t.Context(), &testpb.PingRequest{}); err != nil {
					t.Fatal(err)
				}
				time.Sleep(100 * time.Millisecond)
			}
			c.AwaitExecuted()
			primary := c.Replica(c.Primary()).Status()
			if (primary.Relayed == 0) != fanOut || (primary.Multiplexed == 0) != fanOut {
				t.Errorf("WithFanOut = %v: %d calls were relayed and %d multiplexed, want 0 only if true",
					fanOut, primary.Relayed, primary.Multiplexed)
			}
			if s := monitor.Stats(); s.Relayed != primary.Relayed || s.FannedOut+s.Relayed != 4 {
				t.Errorf("WithFanOut = %v: the client counts %+v, and the primary relayed %d of 4 requests",
					fanOut, s, primary.Relayed)
			}
		})
	}
}
