package replica_test

import (
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// Serve rejects gRPC limits that would break session streams or leave no stream for calls. The test
// also fails if grpc-go renames the private fields that hold these limits.
func TestServeRejectsTooLowServerLimits(t *testing.T) {
	t.Parallel()
	for substr, option := range map[string]grpc.ServerOption{
		"grpc.MaxConcurrentStreams(1)": grpc.MaxConcurrentStreams(1),
		"grpc.MaxRecvMsgSize(16384)":   grpc.MaxRecvMsgSize(16 << 10),
		"grpc.MaxSendMsgSize(4096)":    grpc.MaxSendMsgSize(4 << 10),
	} {
		synctest.Test(t, func(t *testing.T) {
			l := newServerEnv(t)
			r, lis := l.newReplica("replica0", &ping{})
			s := grpc.NewServer(append(interceptor.ServerOptions(r), option)...)
			testpb.RegisterTestServiceServer(testservice.UnaryOnly(r.Registrar(s)), &ping{})
			wantErrorContains(t, "Serve", r.Serve(t.Context(), s, lis), substr, "at least")
		})
	}
}

// With two HTTP/2 streams, the session stream takes one and the calls share the other.
func TestMaxConcurrentStreamsOfTwoSuffices(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startPings(t, nil, understudytest.ServerOptions(grpc.MaxConcurrentStreams(2)))
		conn := c.Dial("client")
		var values []string
		var calls sync.WaitGroup
		for i := range 16 {
			v := strings.Repeat("v", i+1)
			values = append(values, v)
			calls.Go(func() { mustSend(t, conn, v) })
		}
		calls.Wait()
		c.Kill(c.Primary())
		mustSend(t, conn, "after")
		wantExecutedOnce(t, agreedTurns(t, c, c.Primary()), append(values, "after")...)
	})
}

// As in plain gRPC, a request of exactly the limit succeeds, and a larger one fails with
// ResourceExhausted without being executed.
func TestRequestAboveServerLimitIsRejected(t *testing.T) {
	t.Parallel()
	for _, limit := range []int{1 << 20, 2 << 20} {
		synctest.Test(t, func(t *testing.T) {
			c := startPings(t, nil, understudytest.ServerOptions(grpc.MaxRecvMsgSize(limit)))
			conn := c.Dial("client")
			mustSend(t, conn, "first")
			framing := proto.Size(&testpb.PingRequest{Value: strings.Repeat("m", limit-5)}) - (limit - 5)
			most := strings.Repeat("m", limit-framing)
			_, err := send(t.Context(), conn, most+"x")
			wantStatus(t, "the call", err, codes.ResourceExhausted, "the send limit")
			mustSend(t, conn, most)
			c.AwaitExecuted()
			mustSend(t, conn, "second")
			wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "first", most, "second")
		})
	}
}

func TestClientSizeLimitsExcludeProtocolHeader(t *testing.T) {
	t.Parallel()
	const value, limit = "sixteen bytes...", 18 // the limit includes the field's tag and length
	synctest.Test(t, func(t *testing.T) {
		reply := limit + 2 // the reply also has a counter field
		config := transport.WithServiceConfig(
			`{"methodConfig": [{"name": [{}], "maxRequestMessageBytes": 18, "maxResponseMessageBytes": 20}]}`,
		)
		c := startPings(t, nil)
		configured := startPings(t, nil, understudytest.ClientOptions(config))
		for name, conn := range map[string]*grpc.ClientConn{
			"receive limit":  c.Dial("a", grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(reply))),
			"send limit":     c.Dial("b", grpc.WithDefaultCallOptions(grpc.MaxCallSendMsgSize(limit))),
			"service config": configured.Dial("c"),
		} {
			resp, err := send(t.Context(), conn, value)
			if err != nil || resp.GetValue() != value || proto.Size(resp) != reply {
				t.Errorf("%s: got %v of %d bytes, %v; want success at the limit", name, resp, proto.Size(resp), err)
			}
			if name != "receive limit" {
				_, err = send(t.Context(), conn, value+"x")
				wantStatus(t, "the call", err, codes.ResourceExhausted, "19 bytes", "the send limit is 18")
			}
		}
		if n := countByValue(agreedTurns(t, c, 0, 1, 2)); len(n) != 1 || n[value] != 2 {
			t.Errorf("execution counts = %v, want only the value within the limit, twice", n)
		}
	})
}
