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

func TestFanOutDisablesRelay(t *testing.T) {
	t.Parallel()
	for fanOut, opts := range map[bool][]transport.Option{false: nil, true: {transport.WithFanOut()}} {
		synctest.Test(t, func(t *testing.T) {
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
				time.Sleep(time.Second)
			}
			c.AwaitExecuted()
			if relayed := c.Replica(c.Primary()).Status().Relayed; (relayed == 0) != fanOut {
				t.Errorf("WithFanOut = %v: the primary relayed %d requests, want 0 only if true", fanOut, relayed)
			}
		})
	}
}
